// Small CUDA programs with one planted mistake each, for strictness.rs.
//
//   mistakes NAME wrong|right
#include <unistd.h>

#include <map>
#include <string>
#include <thread>

#include "../cuda_on_cpu/whole.h"

using Handle = void *;
extern "C" {
int cuDevicePrimaryCtxRetain(Handle *, int), cuCtxSetCurrent(Handle), cuCtxSynchronize();
int cuMemAlloc_v2(void *, size_t), cuMemFree_v2(void *), cuMemGetInfo_v2(size_t *, size_t *);
int cuMemCreate(Handle *, size_t, void *, uint64_t), cuMemRelease(Handle), cuMemHostAlloc(void *, size_t, unsigned);
int cuStreamCreateWithPriority(Handle *, unsigned, int), cuStreamSynchronize(Handle);
int cuStreamWaitValue32_v2(Handle, void *, uint32_t, unsigned), cuStreamWriteValue32_v2(Handle, void *, uint32_t, unsigned);
int cuEventCreate(Handle *, unsigned), cuEventRecord(Handle, Handle), cuStreamWaitEvent(Handle, Handle, unsigned);
int cuMemcpyHtoDAsync_v2(void *, void *, size_t, Handle), cuMemcpyDtoHAsync_v2(void *, void *, size_t, Handle);
int cuMemcpyAsync(void *, void *, size_t, Handle), cuMemsetD8Async(void *, unsigned char, size_t, Handle);
int cuStreamBeginCapture_v2(Handle, int), cuStreamEndCapture(Handle, Handle *);
int cuGraphInstantiateWithFlags(Handle *, Handle, uint64_t), cuGraphExecDestroy(Handle);
int cuModuleGetFunction(Handle *, Handle, const char *), cuLaunchKernelEx(void *, Handle, void **, void **);
}

#define CHECK(condition) ((condition) ? void() : (fprintf(stderr, "failed: %s\n", #condition), _exit(1)))
#define CU(call) CHECK((call) == 0)

constexpr size_t BYTES = 16 << 10, MIB = 1 << 20;
constexpr int THREAD_LOCAL = 1;

static bool is_wrong;
static Handle context, first, second, event, graph;
static char *on_gpu, *pinned;
static uint32_t *flag;

// ---- Races ----

static void missing_event() {
    CU(cuMemsetD8Async(on_gpu, 1, BYTES, first));
    CU(cuEventRecord(event, first));
    if (!is_wrong)
        CU(cuStreamWaitEvent(second, event, 0));
    CU(cuMemcpyDtoHAsync_v2(pinned, on_gpu + BYTES - 1, 1, second));
}

static void early_event() {
    if (is_wrong)
        CU(cuEventRecord(event, first));
    CU(cuMemcpyDtoHAsync_v2(pinned, on_gpu, BYTES, first));
    if (!is_wrong)
        CU(cuEventRecord(event, first));
    CU(cuStreamWaitEvent(second, event, 0));
    CU(cuMemsetD8Async(on_gpu, 1, BYTES, second));
}

static void missing_gate() {
    if (!is_wrong)
        CU(cuStreamWaitValue32_v2(second, flag, 1, 0));
    CU(cuMemsetD8Async(on_gpu, 2, BYTES, second));
    CU(cuMemsetD8Async(on_gpu, 1, BYTES, first));
    CU(cuStreamWriteValue32_v2(first, flag, 1, 0));
}

static void source_reused() {
    CU(cuMemcpyHtoDAsync_v2(on_gpu, pinned, BYTES, first));
    if (!is_wrong)
        CU(cuStreamSynchronize(first));
    pinned[100]++;
}

static void destination_read() {
    CU(cuMemcpyDtoHAsync_v2(pinned, on_gpu, BYTES, first));
    if (!is_wrong)
        CU(cuStreamSynchronize(first));
    printf("%d\n", pinned[100]);
}

// The copier's thread may read blocks that are being written, but must not use them.
static void stale_block_used() {
    pthread_setname_np(pthread_self(), "kv-copy");
    CU(cuMemsetD8Async(on_gpu, 0, BYTES, first) | cuStreamSynchronize(first));
    CU(cuMemsetD8Async(on_gpu, 0, BYTES / 2, first));
    CU(cuMemcpyAsync(pinned, on_gpu, BYTES, second) | cuStreamSynchronize(second));
    CHECK(pinned[BYTES / 2 - is_wrong] == 0);
}

// ---- Rules ----

template <class F> static void during_capture(F call) {
    CU(cuStreamBeginCapture_v2(first, THREAD_LOCAL));
    if (is_wrong)
        call();
    CU(cuStreamEndCapture(first, &graph));
    call();
}

template <class F> static void on_another_thread(F call) {
    std::thread([&] { cuCtxSetCurrent(context), call(); }).join();
}

static void allocation_in_capture() {
    during_capture([] { CU(cuMemAlloc_v2(&on_gpu, BYTES)); });
}

static void captured_stream_synchronized() {
    during_capture([] { on_another_thread([] { CU(cuStreamSynchronize(first)); }); });
}

static void context_synchronized_in_capture() {
    during_capture([] { on_another_thread([] { CU(cuCtxSynchronize()); }); });
}

static void capture_waits_for_outside() {
    CU(cuEventRecord(event, second));
    during_capture([] { CU(cuStreamWaitEvent(first, event, 0)); });
}

static void pageable_copy_in_capture() {
    static char pageable[BYTES];
    during_capture([] { CU(cuMemcpyHtoDAsync_v2(on_gpu, pageable, BYTES, first)); });
}

static void no_context() {
    std::thread([] { cuCtxSetCurrent(is_wrong ? nullptr : context), CU(cuStreamSynchronize(first)); }).join();
}

static char *host_memory() { return is_wrong ? new char[BYTES] : pinned; }

static void pageable_blocks() { CU(cuMemcpyAsync(on_gpu, host_memory(), BYTES, first)); }
static void pageable_flag() { CU(cuStreamWriteValue32_v2(first, host_memory(), 1, 0)); }

// The last thread shares a number with the others. In order, it happens to run first.
struct Broadcast {
    uint32_t *out;
    uint64_t has_barrier;
};

static void broadcast(Broadcast p) {
    uint32_t &number = *gpu::dynamic<uint32_t>();
    if (threadIdx.x == blockDim.x - 1)
        number = 7;
    if (p.has_barrier)
        __syncthreads();
    p.out[threadIdx.x] = number;
}

static void launch_broadcast(Broadcast arguments) {
    static const gpu::Entry entry("broadcast", broadcast);
    struct {
        unsigned blocks[3] = {1, 1, 1}, threads[3] = {64, 1, 1}, shared = 4;
        Handle stream = first, attributes = nullptr;
        unsigned attribute_count = 0;
    } config;
    Handle function;
    void *parameters[] = {&arguments};
    CU(cuModuleGetFunction(&function, nullptr, "broadcast"));
    CU(cuLaunchKernelEx(&config, function, parameters, nullptr));
    CU(cuStreamSynchronize(first));
}

static void pageable_argument() { launch_broadcast({reinterpret_cast<uint32_t *>(host_memory()), true}); }

template <class F> static void at_gate(F call) {
    CU(cuStreamWaitValue32_v2(first, flag, 1, 0));
    *flag = !is_wrong;
    call();
    *flag = 1;
}

static void free_at_gate() {
    at_gate([] { CU(cuMemFree_v2(on_gpu)); });
}

static void pinning_at_gate() {
    at_gate([] { CU(cuMemHostAlloc(&pinned, BYTES, 0)); });
}

// ---- Order ----

// With one hardware queue, the write never leaves it.
static void opener_behind_gate() {
    if (!is_wrong)
        CU(cuStreamWriteValue32_v2(second, flag, 1, 0));
    CU(cuStreamWaitValue32_v2(first, flag, 1, 0));
    CU(cuStreamWriteValue32_v2(second, flag, 1, 0));
}

// It expects streams to run in the order in which their work was enqueued, even a millisecond apart.
static void assumed_stream_order() {
    for (int round = 0; round < 50; round++) {
        CU(cuStreamWriteValue32_v2(first, flag, 1, 0));
        CU(cuEventRecord(event, first));
        if (!is_wrong)
            CU(cuStreamWaitEvent(second, event, 0));
        usleep(1000);
        CU(cuStreamWriteValue32_v2(second, flag, 2, 0));
        CU(cuCtxSynchronize());
        CHECK(*flag == 2);
    }
}

static void missing_barrier() {
    uint32_t *const out = reinterpret_cast<uint32_t *>(pinned);
    for (int round = 0; round < 50; round++) {
        launch_broadcast({out, !is_wrong});
        CHECK(std::count(out, out + 64, 7) == 64);
    }
}

// ---- Memory ----

static void assumed_zeros() {
    if (!is_wrong)
        CU(cuMemsetD8Async(on_gpu, 0, BYTES, first));
    CU(cuMemcpyDtoHAsync_v2(pinned, on_gpu, BYTES, first));
    CU(cuStreamSynchronize(first));
    CHECK(std::count(pinned, pinned + BYTES, 0) > 0);
}

static size_t free_bytes() {
    size_t free, total;
    CU(cuMemGetInfo_v2(&free, &total));
    return free;
}

// Matrices of 3 MiB that nearly fill the free memory, each in an allocation of its own.
static void assumed_no_rounding() {
    const size_t count = free_bytes() / (3 * MIB) - 1;
    for (size_t i = 0; i < (is_wrong ? count : 1); i++)
        CU(cuMemAlloc_v2(&on_gpu, (is_wrong ? 1 : count) * 3 * MIB));
}

// A pool takes all memory before a graph is instantiated.
static void assumed_free_graphs() {
    CU(cuStreamBeginCapture_v2(first, THREAD_LOCAL));
    CU(cuMemsetD8Async(on_gpu, 0, BYTES, first));
    CU(cuStreamEndCapture(first, &graph));
    // The page tables of pinned memory leave a part of a page, which no allocation can use.
    CU(cuMemAlloc_v2(&on_gpu, free_bytes() / (2 * MIB) * (2 * MIB) - (is_wrong ? 0 : 2 * MIB)));
    CU(cuGraphInstantiateWithFlags(&graph, graph, 0));
}

// Not a mistake: prints the MiB in use after each step.
static void usage() {
    const size_t before = free_bytes();
    const auto print = [&](const char *step) { printf("%s %zu\n", step, (before - free_bytes()) / MIB); };
    void *small[3], *large;
    Handle shareable;
    CU(cuMemAlloc_v2(&small[0], MIB)), print("small");
    CU(cuMemAlloc_v2(&small[1], MIB)), print("small");
    CU(cuMemAlloc_v2(&small[2], MIB)), print("small");
    CU(cuMemAlloc_v2(&large, MIB + 1)), print("large");
    CU(cuMemCreate(&shareable, 4 * MIB, nullptr, 0)), print("shareable");
    CU(cuStreamBeginCapture_v2(first, THREAD_LOCAL));
    for (int node = 0; node < 300; node++)
        CU(cuMemsetD8Async(on_gpu, 0, BYTES, first));
    CU(cuStreamEndCapture(first, &graph));
    CU(cuGraphInstantiateWithFlags(&graph, graph, 0)), print("graph");
    CU(cuGraphExecDestroy(graph) | cuMemRelease(shareable) | cuMemFree_v2(large));
    for (void *allocation : small)
        CU(cuMemFree_v2(allocation));
    print("freed");
}

int main(int, char **arguments) {
#define CASE(name) {#name, name}
    const std::map<std::string, void (*)()> cases = {
        CASE(missing_event), CASE(early_event), CASE(missing_gate), CASE(source_reused), CASE(destination_read),
        CASE(stale_block_used), CASE(allocation_in_capture), CASE(captured_stream_synchronized), CASE(context_synchronized_in_capture),
        CASE(capture_waits_for_outside), CASE(pageable_copy_in_capture), CASE(no_context), CASE(pageable_blocks),
        CASE(pageable_flag), CASE(pageable_argument), CASE(free_at_gate), CASE(pinning_at_gate), CASE(opener_behind_gate),
        CASE(assumed_stream_order), CASE(missing_barrier), CASE(assumed_zeros), CASE(assumed_no_rounding),
        CASE(assumed_free_graphs), CASE(usage),
    };
    is_wrong = std::string(arguments[2]) == "wrong";
    CU(cuDevicePrimaryCtxRetain(&context, 0) | cuCtxSetCurrent(context));
    CU(cuStreamCreateWithPriority(&first, 0, 0) | cuStreamCreateWithPriority(&second, 0, 0) | cuEventCreate(&event, 0));
    CU(cuMemAlloc_v2(&on_gpu, BYTES) | cuMemHostAlloc(&pinned, BYTES, 0) | cuMemHostAlloc(&flag, sizeof *flag, 0));
    *flag = 0;
    cases.at(arguments[1])();
    CU(cuCtxSynchronize());
}
