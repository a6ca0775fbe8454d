// GPU memory, and the map of all memory that the GPU can access.
//
// As in NVIDIA's driver, an allocation of more than 1 MiB takes whole pages of 2 MiB, and smaller ones share pages.
#include <sys/mman.h>
#include <unistd.h>

#include <map>

#include "driver.h"

namespace fake {
namespace {

constexpr size_t MAX_SHARING_BYTES = GPU_PAGE / 2, ALIGNMENT = 512;

struct Region {
    uintptr_t end;
    Place place;
};

// Consecutive pages of GPU memory: the pages of one large allocation, or one page that small allocations share.
struct Pages {
    uintptr_t end;
    size_t free_bytes;
    bool is_shared;
};

// Both by their first address.
auto &regions = *new std::map<uintptr_t, Region>;
auto &pages = *new std::map<uintptr_t, Pages>;
size_t allocated_bytes, requested_bytes;

size_t total_bytes() { return size_t(setting("FAKE_CUDA_MIB", profile() ? profile()->memory_mib : 1024)) << 20; }

void trace_usage() {
    if (is_tracing())
        fprintf(stderr, "GPU memory: %zu bytes allocated for %zu requested\n", allocated_bytes, requested_bytes);
}

// The first entry of `map` that overlaps with `range`, or its end.
template <class Map> auto find_overlap(Map &map, Range range) {
    const auto after = map.upper_bound(range.begin);
    if (after != map.begin() && std::prev(after)->second.end > range.begin)
        return std::prev(after);
    return after != map.end() && after->first < range.end ? after : map.end();
}

// Returns the first gap of `bytes` in a shared page, or null.
void *find_gap(size_t bytes) {
    for (auto &[begin, page] : pages) {
        if (!page.is_shared || page.free_bytes < bytes)
            continue;
        uintptr_t gap = begin;
        for (auto next = regions.lower_bound(gap); next != regions.end() && next->first < gap + bytes; ++next)
            gap = round_up(next->second.end, ALIGNMENT);
        if (gap + bytes <= page.end) {
            page.free_bytes -= bytes;
            return memset(reinterpret_cast<void *>(gap), GARBAGE, bytes);
        }
    }
    return nullptr;
}

// Maps anonymous memory at a multiple of GPU_PAGE. `bytes` is a multiple of the host's page size.
char *map_aligned(size_t bytes, int access) {
    char *const reserved = static_cast<char *>(mmap(nullptr, bytes + GPU_PAGE, access, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
    if (reserved == MAP_FAILED)
        return nullptr;
    char *const begin = reinterpret_cast<char *>(round_up(uintptr_t(reserved), GPU_PAGE));
    munmap(reserved, begin - reserved);
    munmap(begin + bytes, reserved + GPU_PAGE - begin);
    return begin;
}

} // namespace

Place place_of(Range range) {
    const auto found = find_overlap(regions, range);
    if (found == regions.end())
        return find_overlap(pages, range) == pages.end() ? Place::PAGEABLE : Place::INVALID;
    return found->first <= range.begin && range.end <= found->second.end ? found->second.place : Place::INVALID;
}

void add_region(Range range, Place place) { regions[range.begin] = {range.end, place}; }

size_t remove_region(const void *begin, Place place) {
    const auto found = regions.find(uintptr_t(begin));
    if (found == regions.end() || found->second.place != place)
        return 0;
    const size_t bytes = found->second.end - found->first;
    regions.erase(found);
    return bytes;
}

bool charge(size_t allocated, size_t requested) {
    if (allocated > total_bytes() - allocated_bytes)
        return false;
    allocated_bytes += allocated, requested_bytes += requested;
    trace_usage();
    return true;
}

void refund(size_t allocated, size_t requested) {
    allocated_bytes -= allocated, requested_bytes -= requested;
    trace_usage();
}

// Maps private copies of a file full of garbage, aligned to GPU_PAGE, so that unused bytes take no host memory.
void *map_garbage(size_t bytes) {
    constexpr size_t FILE_BYTES = 4 * GPU_PAGE;
    static const int file = [] {
        const int file = memfd_create("garbage", MFD_CLOEXEC);
        const std::vector<char> garbage(FILE_BYTES, char(GARBAGE));
        if (write(file, garbage.data(), FILE_BYTES) != FILE_BYTES)
            abort();
        return file;
    }();
    bytes = round_up(bytes, getpagesize());
    char *const begin = map_aligned(bytes, PROT_NONE);
    for (size_t at = 0; begin && at < bytes; at += FILE_BYTES) {
        const int flags = MAP_PRIVATE | MAP_FIXED | MAP_NORESERVE;
        if (mmap(begin + at, std::min(FILE_BYTES, bytes - at), PROT_READ | PROT_WRITE, flags, file, 0) == MAP_FAILED)
            return munmap(begin, bytes), nullptr;
    }
    return begin;
}

// Uses huge pages if the kernel has them. Writing to all pages of `map_garbage` would take several times as long.
void *map_resident_garbage(size_t bytes) {
    char *const begin = map_aligned(round_up(bytes, getpagesize()), PROT_READ | PROT_WRITE);
    if (!begin)
        return nullptr;
    madvise(begin, bytes, MADV_HUGEPAGE);
    return memset(begin, GARBAGE, round_up(bytes, getpagesize()));
}

API cuMemAlloc_v2(void **address, size_t bytes) {
    const Lock lock = enter_outside_capture(__func__);
    if (is_broken || bytes == 0)
        return is_broken ? ILLEGAL_ADDRESS : INVALID_VALUE;
    const size_t aligned = round_up(bytes, ALIGNMENT), whole = round_up(bytes, GPU_PAGE);
    const bool is_shared = bytes <= MAX_SHARING_BYTES;
    *address = is_shared ? find_gap(aligned) : nullptr;
    if (!charge(*address ? 0 : whole, bytes))
        return OUT_OF_MEMORY;
    if (!*address) {
        // Small allocations are usually written in full, and large ones, such as staging buffers, only in part.
        if (!(*address = whole == GPU_PAGE ? map_resident_garbage(whole) : map_garbage(whole)))
            return refund(whole, bytes), OUT_OF_MEMORY;
        pages[uintptr_t(*address)] = {uintptr_t(*address) + whole, whole - aligned, is_shared};
    }
    add_region({*address, bytes}, Place::GPU);
    return SUCCESS;
}

// Waits for all streams, as NVIDIA's driver does (observed with version 580 on an H200).
API cuMemFree_v2(void *address) {
    Lock lock = enter_outside_capture(__func__);
    synchronize_without_gates(lock, __func__);
    const size_t bytes = remove_region(address, Place::GPU);
    if (bytes == 0)
        return violation("%s of %p, which is not allocated", __func__, address), INVALID_VALUE;
    const auto owner = find_overlap(pages, {address, bytes});
    const size_t whole = owner->second.end - owner->first;
    const bool is_empty = (owner->second.free_bytes += round_up(bytes, ALIGNMENT)) == whole;
    refund(is_empty ? whole : 0, bytes);
    if (is_empty) {
        munmap(reinterpret_cast<void *>(owner->first), whole);
        pages.erase(owner);
    }
    return status();
}

API cuDeviceTotalMem_v2(size_t *bytes, int) { return *bytes = total_bytes(), SUCCESS; }

API cuMemGetInfo_v2(size_t *free, size_t *total) {
    const Lock lock = enter(__func__);
    *total = total_bytes(), *free = *total - allocated_bytes;
    return status();
}

API cuPointerSetAttribute(const void *, int, void *address) {
    const Lock lock = enter(__func__);
    return place_of({address, 1}) == Place::GPU ? SUCCESS : INVALID_VALUE;
}

} // namespace fake
