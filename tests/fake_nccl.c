// Fake NCCL for the software GPU (fake_cuda.c). Operations run in stream order, through Unix sockets between all pairs
// of ranks. It is as strict as real NCCL where callers could otherwise go wrong:
// - A communicator's operations are serialized even across streams.
// - On a non-blocking communicator, an operation outside a group is enqueued only once its state has been polled.
// - Ranks must agree on each operation's size and type, and on whether it is captured in a CUDA graph.
// - After a mismatch, or without its peer, an operation blocks its stream until the communicator is aborted.
// - An abort returns only after the CUDA graphs have been destroyed, if one has captured an operation.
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

enum { SUCCESS, SYSTEM_ERROR = 2, INVALID = 4, INVALID_USAGE = 5, IN_PROGRESS = 7 };
enum { BYTES = 0, F16 = 6, F32 = 7, BF16 = 9 };
enum { MAX_RANKS = 16 };
enum kind { SEND, RECEIVE, SUM };
typedef struct { char bytes[128]; } id;

// What the ranks of an operation must agree on. It precedes the data.
struct header { uint64_t count; uint32_t type; uint16_t is_sum, is_captured; };
struct operation {
    struct comm *comm;
    enum kind kind;
    struct header header;
    void *at, *stream;
    int peer;
    unsigned ticket;
};
struct comm {
    id name;
    int ranks, rank, is_blocking, was_captured;
    pthread_t connecting;
    int listener, sockets[MAX_RANKS]; // -1: not open
    _Atomic int connected, aborted, error;
    unsigned enqueued, done; // operations outside graphs
    struct operation pending;
    int polls_left; // until `pending` is enqueued
};

// The fake driver's functions. Null without it, and operations then fail.
int software_call(void *stream, void (*what)(const void *), const void *arguments, size_t bytes) __attribute__((weak));
int software_settle(void) __attribute__((weak));
int software_is_capturing(void *stream) __attribute__((weak));
int software_graphs(void) __attribute__((weak));

static __thread int group_depth;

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

static size_t element_bytes(int type) { return type == BYTES ? 1 : type == F32 ? 4 : type == F16 || type == BF16 ? 2 : 0; }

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

static void run(const void *arguments) {
    struct operation of;
    memcpy(&of, arguments, sizeof of);
    const int has_ticket = !of.header.is_captured;
    while (has_ticket && __atomic_load_n(&of.comm->done, __ATOMIC_ACQUIRE) != of.ticket && !of.comm->aborted) usleep(20);
    const int ok = !of.comm->aborted && (of.kind == SUM ? all_reduce(&of) : message(&of, of.peer, of.kind == SEND, of.at));
    while (!ok && !of.comm->aborted) usleep(200);
    if (has_ticket) __atomic_store_n(&of.comm->done, of.ticket + 1, __ATOMIC_RELEASE);
}

static int launch(struct operation of) {
    of.header.is_captured = software_is_capturing(of.stream);
    if (of.header.is_captured) of.comm->was_captured = 1;
    else of.ticket = of.comm->enqueued++;
    return software_call(of.stream, run, &of, sizeof of) ? SYSTEM_ERROR : SUCCESS;
}

int ncclCommGetAsyncError(struct comm *comm, int *state) {
    if (comm->aborted) fprintf(stderr, "fake NCCL: a communicator was used after its abort\n"), abort();
    if (comm->polls_left > 0 && --comm->polls_left == 0 && launch(comm->pending)) comm->error = SYSTEM_ERROR;
    *state = comm->error ? comm->error : !is_connected(comm) || comm->polls_left > 0 ? IN_PROGRESS : SUCCESS;
    return SUCCESS;
}

int ncclCommInitRankConfig(struct comm **out, int ranks, id name, int rank, void *config) {
    if (ranks > MAX_RANKS || rank < 0 || rank >= ranks) return INVALID;
    struct comm *comm = calloc(1, sizeof *comm);
    comm->name = name, comm->ranks = ranks, comm->rank = rank;
    comm->is_blocking = ((int *)config)[4]; // ncclConfig_t.blocking, after size, magic and version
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
    comm->aborted = 1;
    pthread_join(comm->connecting, NULL);
    for (int peer = 0; peer < comm->ranks; peer++)
        if (comm->sockets[peer] >= 0) shutdown(comm->sockets[peer], SHUT_RDWR);
    close(comm->listener);
    while (comm->was_captured && software_graphs() > 0) usleep(200);
    if (software_settle) software_settle();
    return SUCCESS;
}

static int enqueue(enum kind kind, void *at, size_t count, int type, int peer, struct comm *comm, void *stream) {
    if (comm->aborted) fprintf(stderr, "fake NCCL: a communicator was used after its abort\n"), abort();
    const int is_ready = is_connected(comm) && comm->polls_left == 0;
    const int has_peer = kind == SUM || (peer >= 0 && peer < comm->ranks && peer != comm->rank);
    if (!is_ready || !has_peer || !element_bytes(type) || !software_call) return INVALID;
    const struct operation of = {comm, kind, {count, type, kind == SUM}, at, stream, peer};
    if (comm->is_blocking || group_depth > 0) return launch(of);
    comm->pending = of, comm->polls_left = 3;
    return IN_PROGRESS;
}
int ncclSend(void *at, size_t count, int type, int peer, struct comm *comm, void *stream) {
    return enqueue(SEND, at, count, type, peer, comm, stream);
}
int ncclRecv(void *at, size_t count, int type, int peer, struct comm *comm, void *stream) {
    return enqueue(RECEIVE, at, count, type, peer, comm, stream);
}
// Only sums of floating-point numbers, in place.
int ncclAllReduce(const void *from, void *to, size_t count, int type, int reduction, struct comm *comm, void *stream) {
    return from != to || type == BYTES || reduction != 0 ? INVALID : enqueue(SUM, to, count, type, 0, comm, stream);
}
int ncclGroupStart(void) { return group_depth++, SUCCESS; }
int ncclGroupEnd(void) { return group_depth--, SUCCESS; }
const char *ncclGetErrorString(int result) {
    return result == INVALID ? "invalid argument" : result == INVALID_USAGE ? "invalid usage" : "unhandled system error";
}
