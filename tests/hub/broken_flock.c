// A library for LD_PRELOAD in which flock does nothing. It succeeds, as between the hosts of a Lustre file system that
// is mounted with localflock, or fails if $FLOCK_FAILS is set, as with noflock.
#include <errno.h>
#include <stdlib.h>

int flock(int descriptor, int operation) {
    (void)descriptor;
    (void)operation;
    if (getenv("FLOCK_FAILS") == NULL) return 0;
    errno = ENOSYS;
    return -1;
}
