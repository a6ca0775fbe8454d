// Modules, kernel launches and TMA tensor maps.
#include <sys/mman.h>
#include <unistd.h>

#include <map>

#include "driver.h"

namespace fake {

// All modules of a process share one per name.
struct Function {
    const char *name;
    const software_kernel *kernel; // null unless the kernels are linked in
    int static_shared, dynamic_limit;
    bool is_loaded;
};

struct LaunchConfig {
    struct Attribute {
        enum { CLUSTER_DIMENSION = 4, DEPENDENT_LAUNCH = 6 } id;
        unsigned padding, value[16];
    };

    unsigned blocks[3], threads[3], shared;
    void *stream;
    const Attribute *attributes;
    unsigned attribute_count;
};

namespace {

enum FunctionAttribute { STATIC_SHARED = 1, PTX_VERSION = 5, BINARY_VERSION = 6, DYNAMIC_SHARED = 8 };
// What the driver takes from a fatbin.
enum Code { NO_CODE, SM_80, SM_90A, PTX };

auto &functions = *new std::map<std::string, Function>;

Code code() {
    const char *targets = getenv("FAKE_CUDA_TARGETS") ?: "sm_80,sm_90a,ptx";
    if (!setting("CUDA_FORCE_PTX_JIT")) {
        if (capability() == 90 && strstr(targets, "sm_90a"))
            return SM_90A;
        if (capability() / 10 == 8 && strstr(targets, "sm_80"))
            return SM_80;
    }
    return capability() >= 80 && strstr(targets, "ptx") ? PTX : NO_CODE;
}

// That code's __CUDA_ARCH__ / 10.
int architecture() { return code() == SM_90A ? 90 : 80; }

int static_shared_bytes(const std::string &name) {
    const std::string key = "," + name + "=";
    const char *found = strstr(getenv("FAKE_CUDA_STATIC") ?: "", key.c_str());
    return found ? atoi(found + key.size()) : 0;
}

const software_kernel *linked_kernel(const char *name) {
    const software_kernel *kernel = software_kernels;
    while (kernel && strcmp(kernel->name, name) != 0)
        kernel = kernel->next;
    return kernel;
}

// Kernels are loaded lazily, which waits for all streams.
void load(Lock &lock, Function &function) {
    if (!function.is_loaded)
        synchronize_device(lock, "loading a kernel");
    function.is_loaded = true;
}

// The driver does not know which arguments are pointers, so any word that is the address of mapped host memory counts.
void forbid_pageable_arguments(const Function &function, const std::vector<uint64_t> &arguments) {
    // Structs with tensor maps have padding, which holds whatever was on the stack.
    if (function.kernel && function.kernel->size[0] % sizeof(software_map) == 0)
        return;
    for (const uint64_t word : arguments) {
        const char *address = reinterpret_cast<const char *>(word);
        // A pointer to the end of an array is harmless.
        if (word >> 40 == 0 || word >> 47 != 0 || place_of({address - 1, 2}) != Place::PAGEABLE)
            continue;
        if (msync(reinterpret_cast<void *>(word / getpagesize() * getpagesize()), 1, MS_ASYNC) == 0)
            violation("the kernel %s needs GPU memory or pinned memory, but %p is pageable", function.name, address);
    }
}

// Called without the mutex.
void run_kernel(const Function &function, software_grid grid, const void *arguments, bool is_wrong) {
    // The emulator's state is global.
    static std::mutex &one_at_a_time = *new std::mutex;
    is_wrong |= plant_faults(function.name, Match::PREFIX);
    is_wrong |= plant_faults((std::to_string(grid.blocks[0]) + "x" + function.name).c_str(), Match::PREFIX);
    if (is_broken || strcmp(function.name, "await_gate") == 0)
        return;
    if (!function.kernel)
        return run_stub(function.name, grid, arguments);
    const Lock lock(one_at_a_time);
    grid.seed = grid.threads >= 32 ? warp_seed() : 0; // the random scheduler needs a whole warp
    if (is_wrong)
        run_wrongly(*function.kernel, grid, arguments);
    else
        function.kernel->run(function.kernel, &grid, arguments);
}

Operation kernel_operation(const Function &function, const software_grid &grid, void **parameters) {
    const size_t first = function.kernel ? function.kernel->size[0] : stub_argument_bytes(function.name);
    const size_t second = function.kernel ? function.kernel->size[1] : 0;
    const auto arguments = std::make_shared<std::vector<uint64_t>>((first + second + 7) / 8);
    char *const bytes = reinterpret_cast<char *>(arguments->data());
    if (first > 0)
        memcpy(bytes, parameters[0], first);
    if (second > 0)
        memcpy(bytes + first, parameters[1], second);
    Operation launch(Operation::KERNEL, function.name, [&function, grid, arguments](const Operation &operation) {
        run_kernel(function, grid, arguments->data(), operation.is_wrong);
    });
    launch.accesses = [&function, grid, arguments] {
        forbid_pageable_arguments(function, *arguments);
        return function.kernel ? kv_accesses(*function.kernel, grid, arguments->data()) : Accesses{};
    };
    launch.signals = begins_with(function.name, "send_queries_") || strcmp(function.name, "open_gate") == 0;
    // The stream waits in the kernel's place, so that other kernels can run meanwhile.
    if (strcmp(function.name, "await_gate") == 0)
        launch.kind = Operation::GATE, launch.gate = reinterpret_cast<const uint32_t *>(arguments->front()), launch.gate_value = 1;
    return launch;
}

} // namespace

int load_function(void *function) {
    Lock lock = enter_outside_capture("cuFuncLoad");
    load(lock, *static_cast<Function *>(function));
    return SUCCESS;
}

// The code of a module takes GPU memory until it is unloaded. Releasing the primary context does not free it, because
// NVIDIA's libraries retain that context too.
constexpr size_t MODULE_BYTES = 64 << 10;

API cuModuleUnload(void *) {
    const Lock lock = enter_outside_capture(__func__);
    refund(MODULE_BYTES, MODULE_BYTES);
    return SUCCESS;
}

API cuModuleLoadData(void **module, const void *) {
    const Lock lock = enter_outside_capture(__func__);
    if (code() == NO_CODE)
        return NO_BINARY_FOR_GPU;
    if (code() == PTX && driver_version() < setting("FAKE_CUDA_NVCC"))
        return UNSUPPORTED_PTX_VERSION;
    if (LINKED_ARCHITECTURE && architecture() != LINKED_ARCHITECTURE)
        fprintf(stderr, "this software GPU has no compute_%d kernels\n", architecture()), abort();
    if (!charge(MODULE_BYTES, MODULE_BYTES))
        return OUT_OF_MEMORY;
    *module = &functions;
    return SUCCESS;
}

API cuModuleGetFunction(Function **function, void *, const char *name) {
    Lock lock = enter(__func__);
    const auto [at, is_new] = functions.try_emplace(name);
    if (is_new) {
        const int static_shared = static_shared_bytes(name);
        at->second = {at->first.c_str(), linked_kernel(name), static_shared, (48 << 10) - static_shared, false};
    }
    *function = &at->second;
    if (!HAS_FUNC_LOAD)
        load(lock, **function);
    return SUCCESS;
}

API cuFuncGetAttribute(int *value, FunctionAttribute attribute, const Function *function) {
    const Lock lock = enter(__func__);
    switch (attribute) {
    case STATIC_SHARED: *value = function->static_shared; return SUCCESS;
    case PTX_VERSION: *value = architecture(); return SUCCESS;
    case BINARY_VERSION: *value = code() == PTX ? capability() : architecture(); return SUCCESS;
    default: return INVALID_VALUE;
    }
}

API cuFuncSetAttribute(Function *function, int attribute, int value) {
    const Lock lock = enter(__func__);
    if (attribute != DYNAMIC_SHARED)
        return SUCCESS;
    if (function->static_shared + value > shared_memory_limit())
        return INVALID_VALUE;
    // The limit only grows, because modules share the function.
    function->dynamic_limit = std::max(function->dynamic_limit, value);
    return SUCCESS;
}

API cuOccupancyMaxActiveBlocksPerMultiprocessor(int *blocks, void *, int, size_t) {
    const Lock lock = enter(__func__);
    return *blocks = 1, SUCCESS;
}

API cuOccupancyMaxActiveClusters(int *clusters, void *, const LaunchConfig *config) {
    const Lock lock = enter(__func__);
    *clusters = SOFTWARE_CLUSTERS;
    for (const auto *attribute = config->attributes; attribute < config->attributes + config->attribute_count; attribute++)
        if (profile() && attribute->id == LaunchConfig::Attribute::CLUSTER_DIMENSION)
            *clusters = profile()->sms / attribute->value[0];
    return SUCCESS;
}

API cuLaunchKernelEx(const LaunchConfig *config, Function *function, void **parameters, void **) {
    Lock lock = enter(__func__);
    if (is_broken)
        return ILLEGAL_ADDRESS;
    if (software_kernels && !function->kernel)
        fprintf(stderr, "the software GPU has no kernel %s\n", function->name), abort();
    load(lock, *function);
    software_grid grid = {{config->blocks[0], config->blocks[1], config->blocks[2]}, config->threads[0], config->shared, 1};
    bool is_dependent = false;
    for (const auto *attribute = config->attributes; attribute < config->attributes + config->attribute_count; attribute++) {
        is_dependent |= attribute->id == LaunchConfig::Attribute::DEPENDENT_LAUNCH;
        if (attribute->id == LaunchConfig::Attribute::CLUSTER_DIMENSION)
            grid.cluster = attribute->value[0];
    }
    // A real GPU accepts this launch and races. Kernels never overlap here, so the launch fails instead.
    if (is_dependent && capability() >= 90 && architecture() < 90) {
        fprintf(stderr, "%s may start early, but compute_80 code has no griddepcontrol.wait\n", function->name);
        return NOT_SUPPORTED;
    }
    const bool is_empty = !grid.blocks[0] || !grid.blocks[1] || !grid.blocks[2] || !grid.threads;
    const bool is_too_large = grid.blocks[1] > 65535 || grid.blocks[2] > 65535 || grid.threads > 1024;
    if (is_empty || is_too_large || int(grid.shared) > function->dynamic_limit || grid.blocks[0] % grid.cluster != 0)
        return INVALID_VALUE;
    if (grid.cluster > 1 && capability() < 90)
        return INVALID_CLUSTER_SIZE;
    // To compute_80 code, every thread block is rank 0 of a cluster of one (cuda/driver/cluster.cuh).
    if (architecture() < 90)
        grid.cluster = 1;
    if (is_tracing())
        fprintf(stderr, "%s: %u x %u x %u blocks of %u%s\n", function->name, grid.blocks[0], grid.blocks[1], grid.blocks[2],
                grid.threads, is_dependent ? ", PDL" : "");
    enqueue(stream_of(config->stream, __func__), kernel_operation(*function, grid, parameters));
    count_launch();
    return SUCCESS;
}

// Checks the constraints that the CUDA documentation lists.
API cuTensorMapEncodeTiled(software_map *map, int type, unsigned rank, void *address, const uint64_t *sizes, const uint64_t *strides,
                           const uint32_t *box, const uint32_t *steps, int, int swizzle, int, int) {
    constexpr int F16 = 6, BF16 = 9;
    // The emulator's number for each of CUDA's swizzle modes, and by that number the most bytes in a row of a box.
    constexpr int SWIZZLES[] = {2, -1, 1, 0};
    constexpr unsigned WIDEST[] = {128, 64, ~0u};
    const Lock lock = enter(__func__);
    if (uintptr_t(address) % 16 != 0 || rank < 1 || rank > 5 || SWIZZLES[swizzle] < 0 || (type != F16 && type != BF16))
        return INVALID_VALUE;
    *map = {address};
    map->rank = rank, map->swizzle = SWIZZLES[swizzle];
    for (unsigned d = 0; d < rank; d++) {
        map->strides[d] = d > 0 ? strides[d - 1] : 2, map->dims[d] = sizes[d], map->box[d] = box[d];
        const bool is_bad_stride = d > 0 && (strides[d - 1] % 16 != 0 || strides[d - 1] >= 1ull << 40);
        if (sizes[d] == 0 || sizes[d] > 1ull << 32 || box[d] == 0 || box[d] > 256 || steps[d] != 1 || is_bad_stride)
            return INVALID_VALUE;
    }
    return box[0] * 2 % 16 != 0 || box[0] * 2 > WIDEST[map->swizzle] ? INVALID_VALUE : SUCCESS;
}

} // namespace fake
