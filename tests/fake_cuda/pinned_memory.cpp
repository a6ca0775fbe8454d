// Pinned host memory, which the GPU accesses at its host address.
#include <sys/mman.h>

#include "driver.h"

namespace fake {
namespace {

size_t pinned_bytes;

// The driver keeps 8 bytes of GPU memory for each pinned page of 4 KiB.
size_t page_table_bytes(size_t bytes) { return bytes / 512; }

void end_pinning(size_t bytes) {
    pinned_bytes -= bytes;
    refund(page_table_bytes(bytes), page_table_bytes(bytes));
}

// Counts `bytes` as pinned, unless that exceeds the limit.
int begin_pinning(Lock &lock, const char *call, size_t bytes) {
    if (setting("FAKE_CUDA_PINNING_WAITS"))
        synchronize_without_gates(lock, call);
    if (is_broken)
        return ILLEGAL_ADDRESS;
    if (pinned_bytes + bytes > size_t(setting("FAKE_CUDA_PINNED_MIB", 1 << 30)) << 20)
        return OUT_OF_MEMORY;
    if (!charge(page_table_bytes(bytes), page_table_bytes(bytes)))
        return OUT_OF_MEMORY;
    pinned_bytes += bytes;
    log_pinning("pinned", bytes);
    return SUCCESS;
}

// Returns the size of the memory, or 0 if it was not pinned. It waits for all streams, like a free.
size_t unpin(const char *call, void *memory) {
    Lock lock = enter_outside_capture(call);
    synchronize_without_gates(lock, call);
    const size_t bytes = remove_region(memory, Place::PINNED);
    end_pinning(bytes);
    return bytes;
}

} // namespace

void log_pinning(const char *what, size_t bytes) {
    const char *path = getenv("FAKE_CUDA_PIN_LOG");
    if (FILE *file = path ? fopen(path, "a") : nullptr) {
        fprintf(file, "%s %zu bytes by thread %s\n", what, bytes, thread_name().c_str());
        fclose(file);
    }
}

API cuMemHostAlloc(void **memory, size_t bytes, unsigned) {
    Lock lock = enter_outside_capture(__func__);
    if (const int result = begin_pinning(lock, __func__, bytes))
        return result;
    lock.unlock();
    // The small models that run with kernels use only the start of a staging buffer.
    *memory = bytes >= 16 << 20 && !profile() ? map_garbage(bytes) : map_resident_garbage(bytes);
    lock.lock();
    if (!*memory)
        return end_pinning(bytes), OUT_OF_MEMORY;
    add_region({*memory, bytes}, Place::PINNED);
    return SUCCESS;
}

API cuMemFreeHost(void *memory) { return munmap(memory, unpin(__func__, memory)) == 0 ? SUCCESS : INVALID_VALUE; }

API cuMemHostRegister_v2(void *memory, size_t bytes, unsigned) {
    // The limit and the time are those that issue 51080 of vLLM reports for H200s.
    if (bytes >= size_t(512) << 30)
        return OUT_OF_MEMORY;
    if (bytes >= 256 << 20)
        std::this_thread::sleep_for(1ms * (bytes / 1e9 * setting("FAKE_CUDA_PIN_MS", profile() ? 100 : 0)));
    Lock lock = enter_outside_capture(__func__);
    if (place_of({memory, bytes}) != Place::PAGEABLE)
        return ALREADY_REGISTERED;
    if (const int result = begin_pinning(lock, __func__, bytes))
        return result;
    add_region({memory, bytes}, Place::PINNED);
    return SUCCESS;
}

API cuMemHostUnregister(void *memory) { return unpin(__func__, memory) > 0 ? status() : NOT_REGISTERED; }

API cuMemHostGetDevicePointer_v2(void **address, void *memory, unsigned) {
    const Lock lock = enter(__func__);
    *address = memory;
    return place_of({memory, 1}) == Place::PINNED ? status() : INVALID_VALUE;
}

} // namespace fake
