// A library for LD_PRELOAD that keeps threads from running, as an overloaded host does: each engine thread when it
// starts, and one control thread soon after its node has met the others.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

// Longer than the default time to declare a node dead.
enum { SECONDS = 3 };
// The datagram of the process before which its sender stops.
enum { DATAGRAM = 20 };

static int is_thread(const char *wanted) {
    char name[16] = "";
    prctl(PR_GET_NAME, name);
    return !strcmp(name, wanted);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    static __thread typeof(clock_gettime) *next;
    if (!next) {
        next = dlsym(RTLD_NEXT, "clock_gettime");
        if (is_thread("engine")) sleep(SECONDS);
    }
    return next(clock, time);
}

ssize_t sendto(int socket, const void *bytes, size_t size, int flags, const void *to, socklen_t to_size) {
    static int sent;
    if (is_thread("fabric") && __atomic_add_fetch(&sent, 1, __ATOMIC_RELAXED) == DATAGRAM) sleep(SECONDS);
    typeof(sendto) *next = dlsym(RTLD_NEXT, "sendto");
    return next(socket, bytes, size, flags, to, to_size);
}
