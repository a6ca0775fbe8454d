// A read-only view of a directory that behaves like a slow network file system. All mounts with the same counter file
// share one bandwidth, and count their bytes and requests in it. While its quota is not 0, reads beyond that many bytes wait.
//
//   slow_fs DIRECTORY COUNTERS BYTES_PER_S LATENCY_US MOUNTPOINT [FUSE options]
#define FUSE_USE_VERSION 31
#include <errno.h>
#include <fcntl.h>
#include <fuse.h>
#include <dirent.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

struct counters {
    _Atomic int64_t bytes, requests, busy_until_ns, quota;
};

static struct counters *counters;
static int directory;
static int64_t bytes_per_s, latency_ns;

static const char *relative(const char *path) { return path[1] ? path + 1 : "."; }

static int get_attributes(const char *path, struct stat *to, struct fuse_file_info *file) {
    return fstatat(directory, relative(path), to, 0) ? -errno : 0;
}

static int list(const char *path, void *to, fuse_fill_dir_t fill, off_t offset, struct fuse_file_info *file,
                enum fuse_readdir_flags flags) {
    DIR *entries = fdopendir(openat(directory, relative(path), O_RDONLY));
    if (!entries) return -errno;
    for (struct dirent *entry; (entry = readdir(entries));) fill(to, entry->d_name, NULL, 0, 0);
    return closedir(entries);
}

static int open_file(const char *path, struct fuse_file_info *file) {
    int opened = openat(directory, relative(path), O_RDONLY);
    file->fh = opened;
    return opened < 0 ? -errno : 0;
}

static int close_file(const char *path, struct fuse_file_info *file) { return close(file->fh); }

// A request first waits for the latency, and then for its turn on the shared link.
static int read_file(const char *path, char *to, size_t size, off_t offset, struct fuse_file_info *file) {
    while (counters->quota && counters->bytes >= counters->quota) usleep(1000);
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    ssize_t bytes = pread(file->fh, to, size, offset);
    if (bytes < 0) return -errno;
    counters->bytes += bytes;
    counters->requests += 1;
    int64_t earliest = now.tv_sec * 1000000000LL + now.tv_nsec + latency_ns, busy = counters->busy_until_ns, end;
    do end = (busy > earliest ? busy : earliest) + bytes * 1000000000LL / bytes_per_s;
    while (!atomic_compare_exchange_weak(&counters->busy_until_ns, &busy, end));
    struct timespec until = {end / 1000000000, end % 1000000000};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL) == EINTR) {}
    return bytes;
}

int main(int count, char **arguments) {
    if (count < 6) return 2;
    directory = open(arguments[1], O_RDONLY);
    counters = mmap(NULL, sizeof *counters, PROT_READ | PROT_WRITE, MAP_SHARED, open(arguments[2], O_RDWR), 0);
    if (directory < 0 || counters == MAP_FAILED) return 1;
    bytes_per_s = atoll(arguments[3]);
    latency_ns = 1000 * atoll(arguments[4]);
    static const struct fuse_operations operations = {
        .getattr = get_attributes, .readdir = list, .open = open_file, .release = close_file, .read = read_file};
    arguments[4] = arguments[0];
    return fuse_main(count - 4, arguments + 4, &operations, NULL);
}
