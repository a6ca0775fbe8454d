// GPU memory that other processes map, which is a memfd, and dmabufs for the software HCA.
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <map>

#include "driver.h"

namespace fake {

// Lives until its handle is released and its mappings are gone.
struct Allocation {
    int file;
    size_t bytes;
    bool is_imported;

    ~Allocation() {
        close(file);
        if (!is_imported)
            refund(bytes, bytes);
    }
};

using Handle = std::shared_ptr<Allocation>;

namespace {

auto &mappings = *new std::map<void *, Handle>;

bool fill_with_garbage(int file, size_t bytes) {
    if (profile())
        return ftruncate(file, bytes) == 0;
    static const auto &page = *new std::vector<char>(GPU_PAGE, char(GARBAGE));
    for (size_t at = 0; at < bytes; at += GPU_PAGE)
        if (write(file, page.data(), GPU_PAGE) != GPU_PAGE)
            return false;
    return true;
}

} // namespace

API cuMemGetAllocationGranularity(size_t *bytes, const void *, int) { return *bytes = GPU_PAGE, SUCCESS; }

API cuMemCreate(Handle **handle, size_t bytes, const void *, unsigned long long) {
    const Lock lock = enter_outside_capture(__func__);
    if (is_broken || bytes % GPU_PAGE != 0)
        return is_broken ? ILLEGAL_ADDRESS : INVALID_VALUE;
    if (!charge(bytes, bytes))
        return OUT_OF_MEMORY;
    const Handle made(new Allocation{memfd_create("gpu", MFD_CLOEXEC), bytes, false});
    if (!fill_with_garbage(made->file, bytes))
        return OUT_OF_MEMORY;
    fcntl(made->file, F_SETOWN, getpid()); // tells importers whose GPU holds the memory
    *handle = new Handle(made);
    return SUCCESS;
}

API cuMemExportToShareableHandle(int *file, Handle *handle, int, unsigned long long) {
    *file = fcntl((*handle)->file, F_DUPFD_CLOEXEC, 0);
    return SUCCESS;
}

API cuMemImportFromShareableHandle(Handle **handle, intptr_t file, int) {
    const Lock lock = enter(__func__);
    if (setting("FAKE_CUDA_HIDDEN") && fcntl(file, F_GETOWN) != getpid())
        return INVALID_DEVICE;
    struct stat about;
    if (fstat(file, &about) != 0 || about.st_size == 0)
        return INVALID_VALUE;
    *handle = new Handle(new Allocation{fcntl(file, F_DUPFD_CLOEXEC, 0), size_t(about.st_size), true});
    return SUCCESS;
}

API cuMemRelease(Handle *handle) {
    const Lock lock(mutex);
    delete handle;
    return SUCCESS;
}

API cuMemAddressReserve(void **address, size_t bytes, size_t, void *, unsigned long long) {
    *address = mmap(nullptr, bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    return *address == MAP_FAILED ? OUT_OF_MEMORY : SUCCESS;
}

API cuMemAddressFree(void *address, size_t bytes) { return munmap(address, bytes) == 0 ? SUCCESS : INVALID_VALUE; }

API cuMemMap(void *address, size_t bytes, size_t, Handle *handle, unsigned long long) {
    const Lock lock = enter(__func__);
    const Allocation &allocation = **handle;
    if (bytes > allocation.bytes || bytes % GPU_PAGE != 0)
        return INVALID_VALUE;
    if (allocation.is_imported && setting("FAKE_CUDA_APART"))
        return NO_PEER_ACCESS;
    const bool loses_writes = allocation.is_imported && setting("FAKE_CUDA_IOMMU") && fcntl(allocation.file, F_GETOWN) != getpid();
    if (mmap(address, bytes, PROT_NONE, (loses_writes ? MAP_PRIVATE : MAP_SHARED) | MAP_FIXED, allocation.file, 0) == MAP_FAILED)
        return OUT_OF_MEMORY;
    mappings[address] = *handle;
    add_region({address, bytes}, Place::GPU);
    return SUCCESS;
}

API cuMemSetAccess(void *address, size_t bytes, const void *, size_t) {
    if (mprotect(address, bytes, PROT_READ | PROT_WRITE) != 0)
        return INVALID_VALUE;
    // The pages exist already, and mapping them at once is faster than a page fault for each. Old kernels refuse this.
    if (!profile())
        madvise(address, bytes, MADV_POPULATE_READ);
    return SUCCESS;
}

API cuMemUnmap(void *address, size_t bytes) {
    Lock lock = enter_outside_capture(__func__);
    synchronize_without_gates(lock, __func__);
    remove_region(address, Place::GPU);
    mappings.erase(address);
    mmap(address, bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
    return SUCCESS;
}

// The fake dmabuf is a file that holds the address range, which the software HCA in this process reads.
API cuMemGetHandleForAddressRange(int *file, void *address, size_t bytes, int, unsigned long long) {
    const Lock lock = enter(__func__);
    if (place_of({address, bytes}) != Place::GPU)
        return INVALID_VALUE;
    const struct {
        char magic[8];
        uint64_t address, bytes;
    } header = {"gpu-mem", uintptr_t(address), bytes};
    *file = memfd_create("gpu-dmabuf", MFD_CLOEXEC);
    return write(*file, &header, sizeof header) == sizeof header ? SUCCESS : OUT_OF_MEMORY;
}

} // namespace fake
