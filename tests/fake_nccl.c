// Fake NCCL for the software GPU (fake_cuda.c): two-rank communicators whose transfers go through a Unix socket, in
// stream order. As in real NCCL, a communicator's transfers are serialized even across streams.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

enum { SUCCESS, SYSTEM_ERROR = 2, INVALID = 4, IN_PROGRESS = 7 };
typedef struct { char bytes[128]; } id;
struct comm {
    int listener, socket; // -1: not open
    volatile int aborted;
    unsigned enqueued, done; // transfer counts
};
struct copy {
    struct comm *comm;
    unsigned ticket;
    char *at;
    size_t bytes;
    int sends;
};

// Enqueues a host callback on a stream. Null without the fake driver, and transfers then fail.
int software_call(void *stream, void (*what)(const void *), const void *arguments, size_t bytes) __attribute__((weak));

// Waits for all streams of the GPU.
int software_settle(void) __attribute__((weak));

static struct sockaddr_un socket_address(const id *name) {
    struct sockaddr_un at = {AF_UNIX};
    for (int i = 0; i < 16; i++) // an abstract socket name without zero bytes
        at.sun_path[1 + 2 * i] = 'a' + (name->bytes[i] & 15), at.sun_path[2 + 2 * i] = 'a' + (name->bytes[i] >> 4 & 15);
    return at;
}

int ncclGetUniqueId(id *name) {
    memset(name, 0, sizeof *name);
    if (getrandom(name->bytes, 16, 0) != 16) return SYSTEM_ERROR;
    const struct sockaddr_un at = socket_address(name);
    const int listener = socket(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (bind(listener, (const void *)&at, sizeof at) || listen(listener, 1)) return SYSTEM_ERROR;
    memcpy(name->bytes + 16, &listener, sizeof listener); // valid only in this process
    return SUCCESS;
}

// Makes a send block until the peer receives, except for a few KiB.
static void shrink_send_buffer(int socket) {
    const int bytes = 4096;
    setsockopt(socket, SOL_SOCKET, SO_SNDBUF, &bytes, sizeof bytes);
}

int ncclCommGetAsyncError(struct comm *comm, int *state);

int ncclCommInitRankConfig(struct comm **out, int ranks, id name, int rank, void *config) {
    struct comm *comm = calloc(1, sizeof *comm);
    comm->listener = comm->socket = -1;
    const int waits = ((int *)config)[4]; // ncclConfig_t.blocking, after size, magic and version
    if (rank == 0) {
        memcpy(&comm->listener, name.bytes + 16, sizeof comm->listener);
    } else {
        const struct sockaddr_un at = socket_address(&name);
        comm->socket = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
        shrink_send_buffer(comm->socket);
        if (connect(comm->socket, (const void *)&at, sizeof at)) return SYSTEM_ERROR;
    }
    *out = comm;
    int state = IN_PROGRESS;
    while (waits && ncclCommGetAsyncError(comm, &state) == SUCCESS && state == IN_PROGRESS) usleep(20);
    return state;
}

int ncclCommGetAsyncError(struct comm *comm, int *state) {
    if (comm->socket < 0 && (comm->socket = accept4(comm->listener, NULL, NULL, SOCK_CLOEXEC)) >= 0) shrink_send_buffer(comm->socket);
    *state = comm->socket >= 0 ? SUCCESS : errno == EAGAIN ? IN_PROGRESS : SYSTEM_ERROR;
    return SUCCESS;
}

// Cancels the transfers that are still queued or running. Real NCCL then frees host memory, for which the driver waits
// for all streams.
int ncclCommAbort(struct comm *comm) {
    comm->aborted = 1;
    if (comm->socket >= 0) shutdown(comm->socket, SHUT_RDWR);
    if (comm->listener >= 0) close(comm->listener);
    if (software_settle) software_settle();
    return SUCCESS;
}

static void run(const void *arguments) {
    struct copy of = *(const struct copy *)arguments;
    while (__atomic_load_n(&of.comm->done, __ATOMIC_ACQUIRE) != of.ticket && !of.comm->aborted) usleep(20);
    while (of.bytes > 0 && !of.comm->aborted) {
        const ssize_t done = of.sends ? send(of.comm->socket, of.at, of.bytes, MSG_NOSIGNAL) : recv(of.comm->socket, of.at, of.bytes, 0);
        if (done <= 0) break;
        of.at += done, of.bytes -= done;
    }
    __atomic_store_n(&of.comm->done, of.ticket + 1, __ATOMIC_RELEASE);
}

static int enqueue(void *at, size_t bytes, int type, int peer, struct comm *comm, void *stream, int sends) {
    if (type != 0 || comm->socket < 0 || !software_call) return INVALID;
    const struct copy of = {comm, comm->enqueued++, at, bytes, sends};
    return software_call(stream, run, &of, sizeof of) ? SYSTEM_ERROR : SUCCESS;
}
int ncclSend(void *at, size_t bytes, int type, int peer, struct comm *comm, void *stream) {
    return enqueue(at, bytes, type, peer, comm, stream, 1);
}
int ncclRecv(void *at, size_t bytes, int type, int peer, struct comm *comm, void *stream) {
    return enqueue(at, bytes, type, peer, comm, stream, 0);
}
int ncclGroupStart(void) { return SUCCESS; }
int ncclGroupEnd(void) { return SUCCESS; }
const char *ncclGetErrorString(int result) { return result == INVALID ? "invalid argument" : "unhandled system error"; }
