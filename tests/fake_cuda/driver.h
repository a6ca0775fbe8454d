// What the files of the fake CUDA driver share; README.md describes them.
//
// One mutex guards all state. A function that does not say otherwise is called with it held. Global containers are
// never destroyed, because the streams' threads outlive `main`.
#pragma once
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

#include "../cuda_on_cpu/software.h"

#define API extern "C" int

namespace fake {

enum Result {
    SUCCESS = 0,
    INVALID_VALUE = 1,
    OUT_OF_MEMORY = 2,
    DEVICE_UNAVAILABLE = 46,
    INVALID_DEVICE = 101,
    NO_BINARY_FOR_GPU = 209,
    NO_PEER_ACCESS = 217,
    UNSUPPORTED_PTX_VERSION = 222,
    INVALID_HANDLE = 400,
    NOT_READY = 600,
    ILLEGAL_ADDRESS = 700,
    ALREADY_REGISTERED = 712,
    NOT_REGISTERED = 713,
    NOT_SUPPORTED = 801,
    INVALID_CLUSTER_SIZE = 912,
};

using Lock = std::unique_lock<std::mutex>;
using Time = std::chrono::steady_clock;
using namespace std::chrono_literals;

inline std::mutex &mutex = *new std::mutex;
// Set by an illegal memory access. All remaining operations are skipped.
inline std::atomic<bool> is_broken;

inline int status() { return is_broken ? ILLEGAL_ADDRESS : SUCCESS; }

inline long setting(const char *variable, long otherwise = 0) {
    const char *value = getenv(variable);
    return value ? atol(value) : otherwise;
}

inline bool is_tracing() { return setting("FAKE_CUDA_TRACE"); }
inline bool begins_with(const char *name, const char *prefix) { return strncmp(name, prefix, strlen(prefix)) == 0; }
inline size_t round_up(size_t bytes, size_t unit) { return (bytes + unit - 1) / unit * unit; }

inline std::string thread_name() {
    char name[16] = "";
    pthread_getname_np(pthread_self(), name, sizeof name);
    return name;
}

struct Range {
    uintptr_t begin, end;

    Range(const void *at, size_t bytes) : begin(uintptr_t(at)), end(begin + bytes) {}
    void *pointer() const { return reinterpret_cast<void *>(begin); }
    size_t bytes() const { return end - begin; }
    bool overlaps(Range other) const { return begin < other.end && other.begin < end; }
    // The part that it shares with `other`, which it must overlap.
    Range within(Range other) const {
        const uintptr_t first = std::max(begin, other.begin);
        return {reinterpret_cast<void *>(first), std::min(end, other.end) - first};
    }
};

struct Accesses {
    std::vector<Range> reads, writes;
};

// A vector clock. Operations are numbered in the order in which they are enqueued, and a clock holds the number of the
// last known operation of each stream.
struct Clock {
    std::vector<uint64_t> numbers;

    uint64_t of(size_t slot) const { return slot < numbers.size() ? numbers[slot] : 0; }
    void advance(size_t slot, uint64_t number) {
        numbers.resize(std::max(numbers.size(), slot + 1));
        numbers[slot] = std::max(numbers[slot], number);
    }
    void join(const Clock &other) {
        for (size_t slot = 0; slot < other.numbers.size(); slot++)
            advance(slot, other.numbers[slot]);
    }
};

// One recording of an event.
struct Recording {
    bool is_complete = false;
    Clock clock;
    Time::time_point at;
};

struct Operation {
    enum Kind {
        COPY,       // or a memset
        BLOCK_COPY, // of KV blocks
        KERNEL,
        COLLECTIVE, // of NCCL; it may wait for another process
        GATE,       // waits until `*gate` is at least `gate_value`
        RECORD,     // completes `recording`
        WAIT,       // for `recording`
        SIGNAL,     // takes no time
    };

    Kind kind;
    const char *name;
    // Called without the mutex.
    std::function<void(const Operation &)> run;
    // Called just before `run`, because a kernel's accesses depend on what earlier operations have written.
    std::function<Accesses()> accesses;
    // If set, its reads may race with writes. It is called after `run` with bytes that did, and spoils their copy.
    std::function<void(Range)> spoil;
    // It tells the host or a peer that the stream's earlier operations are complete.
    bool signals = false;
    // Its results are corrupted.
    bool is_wrong = false;
    const uint32_t *gate = nullptr;
    uint32_t gate_value = 0;
    std::shared_ptr<Recording> recording;

    Operation(Kind kind, const char *name, std::function<void(const Operation &)> run = {})
        : kind(kind), name(name), run(std::move(run)) {}
    bool is_at_closed_gate() const { return gate && int32_t(__atomic_load_n(gate, __ATOMIC_ACQUIRE) - gate_value) < 0; }
};

using Graph = std::vector<std::shared_ptr<const Operation>>;

struct Capture {
    enum Mode { GLOBAL, THREAD_LOCAL, RELAXED } mode;
    std::thread::id thread;
    Graph graph;
};

struct Stream {
    struct Entry {
        std::shared_ptr<const Operation> operation;
        uint64_t number;
        // What the host knew to be complete when it enqueued the operation.
        Clock after;
        // The name of the thread that has enqueued it.
        std::string thread;
        // It has left the hardware queue.
        bool is_issued = false;
    };

    size_t slot; // in clocks
    unsigned queue;
    // The first one may be running.
    std::deque<Entry> pending;
    // What precedes its last completed operation, that operation included.
    Clock clock;
    std::shared_ptr<Capture> capture;
    bool is_destroyed = false, is_blocked = false;
    std::condition_variable wake;
};

// ---- device.cpp, variant.cpp ----

// The architecture of the linked kernels, 80 or 90; 0 without kernels.
extern const int LINKED_ARCHITECTURE;
extern const bool HAS_FUNC_LOAD;
// The properties of a real GPU.
struct Profile {
    const char *key, *name;
    int capability, sms, l2_mib, memory_mib, memory_khz, bus_bits;
};
// Null unless FAKE_CUDA_GPU names one. Large memory is then only accounted for, and never touched.
const Profile *profile();
// Whether writing this many bytes of GPU memory is left out.
inline bool is_skipped(size_t bytes) { return profile() && bytes >= 1 << 20; }
int capability();
int driver_version();
int shared_memory_limit();
bool has_context();

// ---- rules.cpp ----

// Reports a mistake of the program, and ends the process. The mutex may be held or not.
void violation(const char *format, ...) __attribute__((format(printf, 1, 2)));
// These two begin an API call: they take the mutex and check that the call is allowed.
Lock enter(const char *call);
Lock enter_outside_capture(const char *call);
void forbid_capture(const Stream &stream, const char *call);
void forbid_closed_gate(const Stream &stream, const char *call);
// Both wait for all streams. The first is for calls that must be put off while a stream waits at a gate; the second
// accepts a gate that another thread opens.
void synchronize_without_gates(Lock &lock, const char *call);
void synchronize_device(Lock &lock, const char *call);

// ---- streams.cpp ----

// By slot; null where a slot is free.
inline std::vector<Stream *> &streams = *new std::vector<Stream *>;
// Notified when an operation has completed.
inline std::condition_variable &completion = *new std::condition_variable;
// The last completed operation of each stream.
inline Clock &completed = *new Clock;
// When an operation was last enqueued or completed, and the number of kernels and copies that are running.
inline Time::time_point last_activity;
inline unsigned running;
inline thread_local bool is_stream_thread;

Stream &stream_of(void *handle, const char *call);
// Adds an operation to the stream, or to its capture. Returns `status()`.
int enqueue(Stream &stream, std::shared_ptr<const Operation> operation);
int enqueue(Stream &stream, Operation operation);

// ---- order.cpp ----

bool is_adversarial();
unsigned choose_queue();
// False while another stream's operation is ahead in the hardware queue.
bool is_first_in_queue(const Stream &stream);
// These three are called on a stream's thread.
void seed_stream_thread(uint64_t stream_number);
void delay(Lock &lock, const Operation &operation, bool was_idle);
uint64_t warp_seed();

// ---- races.cpp, kv_accesses.cpp, host_accesses.cpp ----

// What the host knows to be complete.
const Clock &host_clock();
void tell_host(const Clock &clock);
// Checks and remembers the accesses of the stream's first operation, which `clock` precedes. Returns the bytes to spoil.
std::vector<Range> check_races(const Stream &stream, const Clock &clock, Accesses accesses);
Accesses kv_accesses(const software_kernel &kernel, const software_grid &grid, const void *arguments);
// The stages of a copy, during which the host must keep away from its pinned memory.
void watch_copy(const Stream &stream);
void begin_watched_copy(uint64_t number);
void end_watched_copy(uint64_t number);
void end_watches(const Clock &known);
void cancel_watches();

// ---- memory.cpp, pinned_memory.cpp ----

constexpr size_t GPU_PAGE = 2 << 20;
// Fills new memory. It is NaN in every floating-point type, and out of range as an index.
constexpr int GARBAGE = 0xff;

enum class Place { GPU, PINNED, PAGEABLE, INVALID };
// INVALID if the range crosses the edge of an allocation, or is unallocated GPU memory.
Place place_of(Range range);
void add_region(Range range, Place place);
// Returns the size of the region that began at `begin`, or 0 if there was none.
size_t remove_region(const void *begin, Place place);
// Counts GPU memory as used. Returns false if there is not enough.
bool charge(size_t allocated, size_t requested);
void refund(size_t allocated, size_t requested);
// Both return null if the host has no memory. The second is for memory that is about to be written, and needs no mutex.
void *map_garbage(size_t bytes);
void *map_resident_garbage(size_t bytes);
void log_pinning(const char *what, size_t bytes);

// ---- copies.cpp, kernels.cpp, stub_kernels.cpp ----

int copy_blocks(const char *call, void *const *to, const void *const *from, const size_t *bytes, size_t count, void *stream);
int load_function(void *function);
// Bytes of the arguments that `run_stub` reads.
size_t stub_argument_bytes(const char *name);
// Called without the mutex.
void run_stub(const char *name, const software_grid &grid, const void *arguments);

// ---- faults.cpp ----

enum class Match { WHOLE, PREFIX };
bool is_listed(const char *variable, const char *name, Match match);
void count_launch();
bool skips_waits();
// These two are called without the mutex. The first returns whether the operation's results are to be corrupted.
bool plant_faults(const char *name, Match match);
void run_wrongly(const software_kernel &kernel, const software_grid &grid, const void *arguments);

} // namespace fake
