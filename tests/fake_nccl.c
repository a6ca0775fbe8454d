// Fake NCCL for the software GPU (fake_cuda/). Operations run in stream order, through Unix sockets between all pairs
// of ranks. It is as strict as real NCCL where callers could otherwise go wrong:
// - A communicator's operations are serialized even across streams.
// - Only one thread may be in a communicator's calls, and that includes the abort.
// - On a non-blocking communicator, an operation outside a group is enqueued only once its state has been polled. With
//   version 2.26, never.
// - On a blocking one, the first small and the first large operation of each kind allocate GPU memory, and block the
//   caller until the peers have made the same call.
// - Ranks must agree on each operation's size and type, and on whether it is captured in a CUDA graph.
// - After a mismatch, or without its peer, an operation blocks its stream until the communicator is aborted.
// - An abort returns only after the CUDA graphs have been destroyed, if one has captured an operation.
// - The exit handler waits for the operations that are running, as CUDA's may.
//
// Environment variables, besides the faults that fake_cuda/README.md lists for `nccl`:
//   FAKE_NCCL_VERSION=N  the version code (default 22809)
//   FAKE_NCCL_HANG=CALL  `init` or `connect` (the first operation) never returns
//   FAKE_NCCL_SAME_GPU=1 the ranks are refused because they share a GPU
//   FAKE_NCCL_LOG=FILE   append a line to FILE for each operation that a rank 0 enqueues
#define _GNU_SOURCE
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

enum { SUCCESS, CUDA_ERROR, SYSTEM_ERROR, INVALID = 4, INVALID_USAGE = 5, IN_PROGRESS = 7 };
enum { BYTES = 0, U32 = 3, F16 = 6, F32 = 7, BF16 = 9 };
enum { MAX_RANKS = 16 };
enum kind { SEND, RECEIVE, SUM, GATHER, BROADCAST, SCATTER, KINDS };
enum { LARGE = 64 << 10, CONNECTION_BYTES = 512 << 10 };
typedef struct { char bytes[128]; } id;

// What the ranks of an operation must agree on. It precedes the data.
struct header { uint64_t count; uint32_t type; uint16_t collective, is_captured; };
struct operation {
    struct comm *comm;
    enum kind kind;
    struct header header;
    void *at, *stream;
    int peer;
    void *own; // this rank's part in an all-gather or a reduce-scatter
    unsigned ticket;
};
struct comm {
    id name;
    int ranks, rank, is_blocking, was_captured;
    pthread_t connecting;
    int listener, sockets[MAX_RANKS]; // -1: not open
    _Atomic int connected, aborted, error, callers;
    char has_connection[KINDS][2]; // for small and large operations
    unsigned enqueued, done; // operations outside graphs
    struct operation pending;
    int polls_left; // until `pending` is enqueued
};

// The fake driver's functions. Null without it, and operations then fail.
int software_call(void *stream, void (*what)(const void *), const void *arguments, size_t bytes) __attribute__((weak));
int software_settle(void) __attribute__((weak));
int software_is_capturing(void *stream) __attribute__((weak));
int software_graphs(void) __attribute__((weak));
int software_fault(const char *name) __attribute__((weak));
int cuMemAlloc_v2(uint64_t *address, size_t bytes) __attribute__((weak));

static __thread int group_depth;
static _Atomic int running; // operations on streams

__attribute__((destructor)) static void wait_for_operations(void) {
    while (running) usleep(200);
}

static int version(void) { return atoi(getenv("FAKE_NCCL_VERSION") ?: "22809"); }
int ncclGetVersion(int *code) { return *code = version(), SUCCESS; }

static void hang_in(const char *call) {
    while (!strcmp(getenv("FAKE_NCCL_HANG") ?: "", call)) sleep(1000);
}

static void enter(struct comm *comm) {
    if (comm->aborted) fprintf(stderr, "fake NCCL: a communicator was used after its abort\n"), abort();
    if (comm->callers++) fprintf(stderr, "fake NCCL: two threads use a communicator\n"), abort();
}
static int leave(struct comm *comm, int result) { return comm->callers--, result; }

static struct sockaddr_un socket_address(const id *name, int rank) {
    struct sockaddr_un at = {AF_UNIX};
    for (int i = 0; i < 16; i++) // an abstract socket name without zero bytes
        at.sun_path[1 + 2 * i] = 'a' + (name->bytes[i] & 15), at.sun_path[2 + 2 * i] = 'a' + (name->bytes[i] >> 4 & 15);
    at.sun_path[33] = 'a' + rank;
    return at;
}

int ncclGetUniqueId(id *name) {
    memset(name, 0, sizeof *name);
    return getrandom(name->bytes, 16, 0) == 16 ? SUCCESS : SYSTEM_ERROR;
}

static void add_peer(struct comm *comm, int peer, int socket) {
    const int bytes = 4096; // a send blocks until the peer receives, except for a few KiB
    setsockopt(socket, SOL_SOCKET, SO_SNDBUF, &bytes, sizeof bytes);
    comm->sockets[peer] = socket, comm->connected++;
}

// Connects to the lower ranks and accepts the higher ones, as far as they have begun to join.
static void connect_peers(struct comm *comm) {
    for (int peer = 0; peer < comm->rank; peer++) {
        if (comm->sockets[peer] >= 0) continue;
        const struct sockaddr_un at = socket_address(&comm->name, peer);
        const int to = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
        if (connect(to, (const void *)&at, sizeof at) || send(to, &comm->rank, sizeof comm->rank, MSG_NOSIGNAL) < 0) close(to);
        else add_peer(comm, peer, to);
    }
    for (int from, peer; (from = accept4(comm->listener, NULL, NULL, SOCK_CLOEXEC)) >= 0;) {
        if (recv(from, &peer, sizeof peer, MSG_WAITALL) == sizeof peer && peer < comm->ranks) add_peer(comm, peer, from);
        else comm->error = SYSTEM_ERROR;
    }
}

static int is_connected(const struct comm *comm) { return comm->connected + 1 == comm->ranks; }

static void *keep_connecting(void *argument) {
    struct comm *comm = argument;
    for (; !is_connected(comm) && !comm->aborted; usleep(100)) connect_peers(comm);
    return NULL;
}

static int transfer(struct comm *comm, int peer, int sends, void *memory, size_t bytes) {
    for (char *at = memory; bytes > 0;) {
        const ssize_t done = sends ? send(comm->sockets[peer], at, bytes, MSG_NOSIGNAL) : recv(comm->sockets[peer], at, bytes, 0);
        if (done <= 0) return 0;
        at += done, bytes -= done;
    }
    return 1;
}

static size_t element_bytes(int type) { return type == BYTES ? 1 : type == F32 || type == U32 ? 4 : type == F16 || type == BF16 ? 2 : 0; }

// Sends or receives one message. Returns 0 on failure.
static int message(const struct operation *of, int peer, int sends, void *at) {
    struct header header = of->header;
    if (!transfer(of->comm, peer, sends, &header, sizeof header)) return 0;
    if (memcmp(&header, &of->header, sizeof header)) {
        fprintf(stderr, "fake NCCL: ranks %d and %d disagree on an operation\n", of->comm->rank, peer);
        of->comm->error = INVALID_USAGE;
        return 0;
    }
    return transfer(of->comm, peer, sends, at, header.count * element_bytes(header.type));
}

static float from_bf16(uint16_t bits) { return (union { uint32_t bits; float x; }){(uint32_t)bits << 16}.x; }
static uint16_t to_bf16(float x) {
    const uint32_t bits = (union { float x; uint32_t bits; }){x}.bits;
    return x != x ? 0x7fff : (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
}

static void add(void *sum, const void *part, const struct header *of) {
    for (size_t i = 0; i < of->count; i++) {
        if (of->type == F32) ((float *)sum)[i] += ((const float *)part)[i];
        if (of->type == F16) ((_Float16 *)sum)[i] += ((const _Float16 *)part)[i];
        if (of->type == BF16) ((uint16_t *)sum)[i] = to_bf16(from_bf16(((uint16_t *)sum)[i]) + from_bf16(((const uint16_t *)part)[i]));
    }
}

// Rank 0 adds up the parts and returns the sum.
static int all_reduce(const struct operation *of) {
    if (of->comm->rank > 0) return message(of, 0, 1, of->at) && message(of, 0, 0, of->at);
    void *part = malloc(of->header.count * element_bytes(of->header.type));
    int ok = 1;
    for (int peer = 1; ok && peer < of->comm->ranks; peer++)
        if ((ok = message(of, peer, 0, part))) add(of->at, part, &of->header);
    for (int peer = 1; ok && peer < of->comm->ranks; peer++) ok = message(of, peer, 1, of->at);
    free(part);
    return ok;
}

// Rank 0 collects the parts and returns them all.
static int all_gather(const struct operation *of) {
    const int ranks = of->comm->ranks, rank = of->comm->rank;
    const size_t bytes = of->header.count * element_bytes(of->header.type);
    memmove((char *)of->at + rank * bytes, of->own, bytes);
    int ok = rank == 0 || message(of, 0, 1, (char *)of->at + rank * bytes);
    for (int peer = 1; ok && rank == 0 && peer < ranks; peer++) ok = message(of, peer, 0, (char *)of->at + peer * bytes);
    for (int peer = 1; ok && rank == 0 && peer < ranks; peer++) ok = transfer(of->comm, peer, 1, of->at, ranks * bytes);
    return ok && (rank == 0 || transfer(of->comm, 0, 0, of->at, ranks * bytes));
}

// The input stays as it is.
static int reduce_scatter(const struct operation *of) {
    const size_t bytes = of->header.count * element_bytes(of->header.type);
    struct operation sum = *of;
    sum.header.count *= of->comm->ranks;
    sum.at = memcpy(malloc(of->comm->ranks * bytes), of->at, of->comm->ranks * bytes);
    const int ok = all_reduce(&sum);
    memcpy(of->own, (char *)sum.at + of->comm->rank * bytes, bytes);
    free(sum.at);
    return ok;
}

static int broadcast(const struct operation *of) {
    int ok = of->comm->rank == 0 || message(of, 0, 0, of->at);
    for (int peer = 1; ok && of->comm->rank == 0 && peer < of->comm->ranks; peer++) ok = message(of, peer, 1, of->at);
    return ok;
}

static int communicate(const struct operation *of) {
    if (of->kind == SUM) return all_reduce(of);
    if (of->kind == GATHER) return all_gather(of);
    if (of->kind == SCATTER) return reduce_scatter(of);
    return of->kind == BROADCAST ? broadcast(of) : message(of, of->peer, of->kind == SEND, of->at);
}

static void run(const void *arguments) {
    struct operation of;
    memcpy(&of, arguments, sizeof of);
    running++;
    const int is_wrong = software_fault("nccl");
    const int has_ticket = !of.header.is_captured;
    while (has_ticket && __atomic_load_n(&of.comm->done, __ATOMIC_ACQUIRE) != of.ticket && !of.comm->aborted) usleep(20);
    // With the sizes of a real GPU, nothing is computed.
    const int is_skipped = getenv("FAKE_CUDA_GPU") && of.header.count >= LARGE;
    const int ok = !of.comm->aborted && (is_skipped || communicate(&of));
    if (is_wrong && of.kind != SEND && of.header.count) ((char *)(of.kind == SCATTER ? of.own : of.at))[element_bytes(of.header.type) - 1] ^= 0x40;
    while (!ok && !of.comm->aborted) usleep(200);
    if (has_ticket) __atomic_store_n(&of.comm->done, of.ticket + 1, __ATOMIC_RELEASE);
    running--;
}

static int launch(struct operation of) {
    of.header.is_captured = software_is_capturing(of.stream);
    if (of.header.is_captured) of.comm->was_captured = 1;
    else of.ticket = of.comm->enqueued++;
    static const char *const names[] = {"send", "receive", "all-reduce", "all-gather", "broadcast", "reduce-scatter"};
    FILE *log = of.comm->rank == 0 && getenv("FAKE_NCCL_LOG") ? fopen(getenv("FAKE_NCCL_LOG"), "a") : NULL;
    const size_t bytes = of.header.count * element_bytes(of.header.type);
    if (log) fprintf(log, "%s %zu%s\n", names[of.kind], bytes, of.header.is_captured ? " captured" : ""), fclose(log);
    return software_call(of.stream, run, &of, sizeof of) ? SYSTEM_ERROR : SUCCESS;
}

int ncclCommGetAsyncError(struct comm *comm, int *state) {
    enter(comm);
    if (comm->polls_left > 0 && version() / 100 != 226 && --comm->polls_left == 0 && launch(comm->pending)) comm->error = SYSTEM_ERROR;
    *state = comm->error ? comm->error : !is_connected(comm) || comm->polls_left > 0 ? IN_PROGRESS : SUCCESS;
    return leave(comm, SUCCESS);
}

static const char *last_error = "";
const char *ncclGetLastError(void *comm) { return last_error; }

int ncclCommInitRankConfig(struct comm **out, int ranks, id name, int rank, void *config) {
    if (ranks > MAX_RANKS || rank < 0 || rank >= ranks) return INVALID;
    if (getenv("FAKE_NCCL_SAME_GPU"))
        return last_error = "Duplicate GPU detected : rank 0 and rank 1 both on CUDA device 1000", INVALID_USAGE;
    hang_in("init");
    struct comm *comm = calloc(1, sizeof *comm);
    comm->name = name, comm->ranks = ranks, comm->rank = rank;
    const char *blocking = getenv("NCCL_COMM_BLOCKING");
    comm->is_blocking = blocking ? atoi(blocking) : ((int *)config)[4]; // ncclConfig_t.blocking, after size, magic and version
    memset(comm->sockets, -1, sizeof comm->sockets);
    const struct sockaddr_un at = socket_address(&name, rank);
    comm->listener = socket(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (bind(comm->listener, (const void *)&at, sizeof at) || listen(comm->listener, MAX_RANKS)) return SYSTEM_ERROR;
    if (pthread_create(&comm->connecting, NULL, keep_connecting, comm)) return SYSTEM_ERROR;
    *out = comm;
    int state = IN_PROGRESS;
    while (comm->is_blocking && ncclCommGetAsyncError(comm, &state) == SUCCESS && state == IN_PROGRESS) usleep(20);
    return state;
}

// Cancels the operations that are still queued or running. Real NCCL then frees host memory, for which the driver waits
// for all streams.
int ncclCommAbort(struct comm *comm) {
    enter(comm);
    comm->aborted = 1;
    pthread_join(comm->connecting, NULL);
    for (int peer = 0; peer < comm->ranks; peer++)
        if (comm->sockets[peer] >= 0) shutdown(comm->sockets[peer], SHUT_RDWR);
    close(comm->listener);
    while (comm->was_captured && software_graphs() > 0) usleep(200);
    if (software_settle) software_settle();
    return SUCCESS;
}

int ncclCommDestroy(struct comm *comm) {
    if (software_settle) software_settle();
    return ncclCommAbort(comm);
}

// Real NCCL can also connect during a capture. The sockets are in use until the streams are idle.
static int connect_lazily(struct operation of) {
    char *has_connection = &of.comm->has_connection[of.kind][of.header.count * element_bytes(of.header.type) >= LARGE];
    if (*has_connection) return SUCCESS;
    if (software_is_capturing(of.stream)) return INVALID_USAGE;
    hang_in("connect");
    software_settle();
    uint64_t buffers;
    if (cuMemAlloc_v2(&buffers, CONNECTION_BYTES)) return CUDA_ERROR;
    of.header.count = 0, *has_connection = 1;
    const int has_met = of.kind >= SUM ? all_reduce(&of) : message(&of, of.peer, 1, NULL) && message(&of, of.peer, 0, NULL);
    return has_met ? SUCCESS : SYSTEM_ERROR;
}

static int enqueue(enum kind kind, void *at, void *own, size_t count, int type, int peer, struct comm *comm, void *stream) {
    enter(comm);
    const int is_ready = is_connected(comm) && comm->polls_left == 0;
    const int has_peer = kind >= SUM || (peer >= 0 && peer < comm->ranks && peer != comm->rank);
    if (!is_ready || !has_peer || !element_bytes(type) || !software_call) return leave(comm, INVALID);
    const struct operation of = {comm, kind, {count, type, kind >= SUM ? kind : 0}, at, stream, peer, own};
    if (group_depth > 0) return leave(comm, launch(of));
    if (comm->is_blocking) return leave(comm, connect_lazily(of) ?: launch(of));
    comm->pending = of, comm->polls_left = 3;
    return leave(comm, IN_PROGRESS);
}
int ncclSend(void *at, size_t count, int type, int peer, struct comm *comm, void *stream) {
    return enqueue(SEND, at, NULL, count, type, peer, comm, stream);
}
int ncclRecv(void *at, size_t count, int type, int peer, struct comm *comm, void *stream) {
    return enqueue(RECEIVE, at, NULL, count, type, peer, comm, stream);
}
// Only sums of floating-point numbers, in place.
int ncclAllReduce(const void *from, void *to, size_t count, int type, int reduction, struct comm *comm, void *stream) {
    return from != to || type < F16 || reduction != 0 ? INVALID : enqueue(SUM, to, NULL, count, type, 0, comm, stream);
}
// A rank's part is either at its own place among all parts, or outside them.
static int is_valid_part(const char *all, const char *own, size_t count, int type, const struct comm *comm) {
    const size_t bytes = count * element_bytes(type);
    return own == all + comm->rank * bytes || own + bytes <= all || own >= all + comm->ranks * bytes;
}
int ncclAllGather(void *from, void *to, size_t count, int type, struct comm *comm, void *stream) {
    return is_valid_part(to, from, count, type, comm) ? enqueue(GATHER, to, from, count, type, 0, comm, stream) : INVALID;
}
// Only sums of floating-point numbers.
int ncclReduceScatter(void *from, void *to, size_t count, int type, int reduction, struct comm *comm, void *stream) {
    const int is_valid = is_valid_part(from, to, count, type, comm) && type >= F16 && reduction == 0;
    return is_valid ? enqueue(SCATTER, from, to, count, type, 0, comm, stream) : INVALID;
}
// Only from rank 0, in place.
int ncclBroadcast(const void *from, void *to, size_t count, int type, int root, struct comm *comm, void *stream) {
    return from != to || root != 0 ? INVALID : enqueue(BROADCAST, to, NULL, count, type, 0, comm, stream);
}
int ncclGroupStart(void) { return group_depth++, SUCCESS; }
int ncclGroupEnd(void) { return group_depth--, SUCCESS; }
const char *ncclGetErrorString(int result) {
    if (result == CUDA_ERROR) return "unhandled cuda error";
    return result == INVALID ? "invalid argument" : result == INVALID_USAGE ? "invalid usage" : "unhandled system error";
}
