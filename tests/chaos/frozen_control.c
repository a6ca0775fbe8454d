// A library for LD_PRELOAD that stops a node's control thread while the file $FREEZE exists. Requests for loans then
// get no reply, as if they had been forgotten.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <unistd.h>

ssize_t sendto(int socket, const void *bytes, size_t size, int flags, const void *to, socklen_t to_size) {
    char name[16] = "";
    prctl(PR_GET_NAME, name);
    if (!strcmp(name, "fabric") && access(getenv("FREEZE"), F_OK) == 0) {
        (void)!write(STDERR_FILENO, "frozen\n", 7);
        while (access(getenv("FREEZE"), F_OK) == 0) usleep(10000);
    }
    typeof(sendto) *next = dlsym(RTLD_NEXT, "sendto");
    return next(socket, bytes, size, flags, to, to_size);
}
