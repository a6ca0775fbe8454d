// The GPU's attributes and its primary context.
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cstddef>
#include <iterator>

#include "driver.h"

namespace fake {
namespace {

int retains;
thread_local void *current_context;
// Locked while the context exists, in the exclusive-process compute mode.
int exclusive_file = -1;

bool claim_device() {
    const char *path = getenv("FAKE_CUDA_EXCLUSIVE");
    if (path && exclusive_file < 0)
        exclusive_file = open(path, O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    return !path || flock(exclusive_file, LOCK_EX | LOCK_NB) == 0;
}

constexpr Profile PROFILES[] = {
    {"h200", "NVIDIA H200", 90, 132, 60, 143000, 3201000, 6016},
    {"h100", "NVIDIA H100 80GB HBM3", 90, 132, 50, 81000, 2619000, 5120},
    {"a100", "NVIDIA A100-SXM4-80GB", 80, 108, 40, 81000, 1593000, 5120},
    {"l40s", "NVIDIA L40S", 89, 142, 96, 45500, 9001000, 384},
};
constexpr size_t CONTEXT_BYTES = 500 << 20;

// Makes madvise(MADV_POPULATE_WRITE) succeed without an effect, so that the program can pin more than this machine has.
void ignore_prefaulting() {
    sock_filter code[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_madvise, 0, 3),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(seccomp_data, args[2])),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, MADV_POPULATE_WRITE, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    const sock_fprog program = {std::size(code), code};
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) || syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_TSYNC, &program))
        perror("FAKE_CUDA_GPU needs seccomp"), abort();
}

} // namespace

const Profile *profile() {
    static const Profile *const found = []() -> const Profile * {
        const char *key = getenv("FAKE_CUDA_GPU");
        for (const Profile &profile : PROFILES)
            if (key && strcmp(key, profile.key) == 0 && !LINKED_ARCHITECTURE)
                return ignore_prefaulting(), &profile;
        if (key)
            fprintf(stderr, "FAKE_CUDA_GPU must be h200, h100, a100 or l40s, and needs the driver without kernels\n"), abort();
        return nullptr;
    }();
    return found;
}

int capability() {
    return profile() ? profile()->capability : setting("FAKE_CUDA_CAPABILITY", LINKED_ARCHITECTURE ? LINKED_ARCHITECTURE : 90);
}

int driver_version() { return setting("FAKE_CUDA_DRIVER", 13000); }
bool has_context() { return current_context && retains > 0; }

// Static plus dynamic shared memory per thread block, from the CUDA programming guide.
int shared_memory_limit() {
    switch (capability()) {
    case 80: case 87: return 163 << 10;
    case 90: case 100: return 227 << 10;
    default: return 99 << 10;
    }
}

API cuInit(unsigned) { return SUCCESS; }
API cuDriverGetVersion(int *version) { return *version = driver_version(), SUCCESS; }
API cuDeviceGetCount(int *count) { return *count = setting("FAKE_CUDA_GPUS", 1), SUCCESS; }
API cuDeviceGet(int *device, int ordinal) { return *device = ordinal, SUCCESS; }
API cuDeviceGetName(char *name, int bytes, int) { return snprintf(name, bytes, "%s", profile() ? profile()->name : "Fake GPU"), SUCCESS; }

API cuDeviceGetAttribute(int *value, int attribute, int device) {
    const Profile *const real = profile();
    switch (attribute) {
    case 16: *value = real ? real->sms : 4; break;
    case 33: *value = device; break; // PCI bus
    case 36: *value = real ? real->memory_khz : 0; break;
    case 37: *value = real ? real->bus_bits : 0; break;
    case 38: *value = (real ? real->l2_mib : 1) << 20; break;
    case 75: *value = capability() / 10; break;
    case 76: *value = capability() % 10; break;
    case 97: *value = shared_memory_limit(); break;
    case 117: *value = 1; break;                                      // cuFlushGPUDirectRDMAWrites is supported
    case 118: *value = setting("FAKE_CUDA_FLUSHED") ? 0 : 100; break; // GPUDirect RDMA write ordering
    case 124: *value = 1; break;                                      // dmabuf is supported
    default: *value = 0;
    }
    return SUCCESS;
}

API cuGetErrorString(int error, const char **text) {
    switch (error) {
    case ILLEGAL_ADDRESS: *text = "an illegal memory access was encountered"; break;
    case DEVICE_UNAVAILABLE: *text = "CUDA-capable device(s) is/are busy or unavailable"; break;
    default: *text = "refused";
    }
    return SUCCESS;
}

API cuDevicePrimaryCtxRetain(void **context, int) {
    const Lock lock(mutex);
    if (!claim_device())
        return DEVICE_UNAVAILABLE;
    if (retains++ == 0 && profile())
        charge(CONTEXT_BYTES, CONTEXT_BYTES);
    *context = &retains;
    return SUCCESS;
}

API cuDevicePrimaryCtxRelease_v2(int) {
    const Lock lock(mutex);
    if (--retains == 0 && profile())
        refund(CONTEXT_BYTES, CONTEXT_BYTES);
    if (retains == 0 && exclusive_file >= 0)
        flock(exclusive_file, LOCK_UN);
    return SUCCESS;
}

API cuCtxSetCurrent(void *context) { return current_context = context, SUCCESS; }

API cuCtxSynchronize() {
    Lock lock = enter(__func__);
    // Whatever the capture's mode and thread.
    for (const Stream *stream : streams)
        if (stream)
            forbid_capture(*stream, __func__);
    if (!is_broken)
        synchronize_device(lock, __func__);
    return status();
}

API cuCtxGetStreamPriorityRange(int *least, int *greatest) {
    const Lock lock = enter(__func__);
    *least = *greatest = 0;
    return SUCCESS;
}

API cuFlushGPUDirectRDMAWrites(int, int) {
    const Lock lock = enter(__func__);
    return status();
}

} // namespace fake
