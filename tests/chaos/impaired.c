// A library for LD_PRELOAD that stalls TCP connections to a node which keeps gossiping. While the file
// $IMPAIRED/<the node's IP address> holds "PORT BYTES", sends of at least BYTES to any other port than PORT make no
// progress, as if their packets were dropped. Nothing is lost, so the connections continue once the file is gone.
//
// It also makes a file hang. While the symlink $HANGING points to a file, opening that file creates
// $HANGING.hit and blocks.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

static int stalls(int socket, size_t size) {
    struct sockaddr_in peer;
    socklen_t length = sizeof peer;
    char host[INET_ADDRSTRLEN], path[4096];
    if (getpeername(socket, (struct sockaddr *)&peer, &length) != 0 || peer.sin_family != AF_INET) return 0;
    snprintf(path, sizeof path, "%s/%s", getenv("IMPAIRED"), inet_ntop(AF_INET, &peer.sin_addr, host, sizeof host));
    FILE *file = fopen(path, "re");
    if (!file) return 0;
    size_t port, least;
    int is_hit = fscanf(file, "%zu %zu", &port, &least) == 2 && port != ntohs(peer.sin_port) && size >= least;
    fclose(file);
    if (is_hit) {
        // The socket stays writable, so the caller would otherwise spin.
        usleep(1000);
        errno = EAGAIN;
    }
    return is_hit;
}

ssize_t send(int socket, const void *bytes, size_t size, int flags) {
    typeof(send) *next = dlsym(RTLD_NEXT, "send");
    return stalls(socket, size) ? -1 : next(socket, bytes, size, flags);
}

ssize_t sendmsg(int socket, const struct msghdr *message, int flags) {
    size_t size = 0;
    for (size_t part = 0; part < message->msg_iovlen; part++) size += message->msg_iov[part].iov_len;
    typeof(sendmsg) *next = dlsym(RTLD_NEXT, "sendmsg");
    return stalls(socket, size) ? -1 : next(socket, message, flags);
}

static int hangs(const char *path) {
    const char *link = getenv("HANGING");
    struct stat hung, opened;
    return link && stat(link, &hung) == 0 && stat(path, &opened) == 0 && hung.st_dev == opened.st_dev &&
           hung.st_ino == opened.st_ino;
}

int open64(const char *path, int flags, ...) {
    typeof(open64) *next = dlsym(RTLD_NEXT, "open64");
    va_list rest;
    va_start(rest, flags);
    mode_t mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, mode_t) : 0;
    va_end(rest);
    if (hangs(path)) {
        char mark[4096];
        snprintf(mark, sizeof mark, "%s.hit", getenv("HANGING"));
        close(next(mark, O_WRONLY | O_CREAT | O_CLOEXEC, 0600));
        while (hangs(path)) usleep(10000);
    }
    return next(path, flags, mode);
}
