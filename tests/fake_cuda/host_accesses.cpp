// Finds host threads that touch the pinned memory of a copy between enqueuing it and learning that it is complete.
//
// A write shows as a changed checksum. With a seed, the whole pages of a destination are also protected, so that a read
// shows as a page fault.
#include <signal.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <map>

#include "driver.h"

namespace fake {
namespace {

struct Watch {
    Range range;
    bool is_destination;
    size_t slot;
    uint64_t checksum; // of a destination: once the copy has run
};

// By the number of the copy.
auto &watches = *new std::multimap<uint64_t, Watch>;
struct sigaction previous_handler;

uint64_t checksum(Range range) {
    const char *bytes = static_cast<const char *>(range.pointer());
    uint64_t sum = 0, sum_of_sums = 0;
    size_t at = 0;
    for (uint64_t word; at + sizeof word <= range.bytes(); at += sizeof word) {
        memcpy(&word, bytes + at, sizeof word);
        sum += word ^ word >> 29, sum_of_sums += sum;
    }
    for (; at < range.bytes(); at++)
        sum += uint8_t(bytes[at]), sum_of_sums += sum;
    return sum ^ sum_of_sums * 0x9e3779b97f4a7c15;
}

// Fails harmlessly within huge pages.
void protect(const Watch &watch, int access) {
    const size_t page = getpagesize(), begin = round_up(watch.range.begin, page), end = watch.range.end / page * page;
    if (watch.is_destination && is_adversarial() && begin < end)
        mprotect(reinterpret_cast<void *>(begin), end - begin, access);
}

// Returns whether there was a watch for which `ends` is true.
template <class F> bool end_watches_if(F ends) {
    const size_t before = watches.size();
    for (auto at = watches.begin(); at != watches.end();) {
        if (!ends(at->first, at->second)) {
            ++at;
            continue;
        }
        protect(at->second, PROT_READ | PROT_WRITE);
        at = watches.erase(at);
    }
    return watches.size() < before;
}

void on_page_fault(int, siginfo_t *fault, void *) {
    // With a time limit, because this thread may have crashed while it held the mutex.
    Lock lock(mutex, std::defer_lock);
    for (int tries = 0; tries < 5000 && !lock.try_lock(); tries++)
        usleep(1000);
    const Range at(fault->si_addr, 1);
    if (!lock || !end_watches_if([&](uint64_t, const Watch &watch) { return watch.range.overlaps(at); }))
        sigaction(SIGSEGV, &previous_handler, nullptr); // the access is repeated, and faults again
    else if (!is_stream_thread)
        violation("race: the host touches %p, the destination of a copy that it has not waited for", fault->si_addr);
}

void handle_page_faults() {
    struct sigaction handler = {};
    handler.sa_sigaction = on_page_fault, handler.sa_flags = SA_SIGINFO | SA_ONSTACK;
    sigaction(SIGSEGV, &handler, &previous_handler);
}

} // namespace

void watch_copy(const Stream &stream) {
    // Watching would touch the memory.
    if (profile())
        return;
    // Behind a gate, the host may use the memory until it opens the gate.
    for (const Stream::Entry &entry : stream.pending)
        if (entry.operation->gate)
            return;
    static std::once_flag once;
    if (is_adversarial())
        std::call_once(once, handle_page_faults);
    const Stream::Entry &copy = stream.pending.back();
    const auto watch = [&](Range range, bool is_destination) {
        // Another copy may change the bytes. Whether the two are ordered is checked when they run.
        const auto conflicts = [&](uint64_t, const Watch &other) {
            return (is_destination || other.is_destination) && other.range.overlaps(range);
        };
        if (place_of(range) != Place::PINNED || end_watches_if(conflicts))
            return;
        const Watch made{range, is_destination, stream.slot, is_destination ? 0 : checksum(range)};
        protect(watches.emplace(copy.number, made)->second, PROT_NONE);
    };
    const Accesses accesses = copy.operation->accesses();
    for (const Range range : accesses.reads)
        watch(range, false);
    for (const Range range : accesses.writes)
        watch(range, true);
}

void begin_watched_copy(uint64_t number) {
    for (auto [at, end] = watches.equal_range(number); at != end; ++at)
        protect(at->second, PROT_READ | PROT_WRITE);
}

void end_watched_copy(uint64_t number) {
    for (auto [at, end] = watches.equal_range(number); at != end; ++at) {
        if (at->second.is_destination)
            at->second.checksum = checksum(at->second.range);
        protect(at->second, PROT_NONE);
    }
}

void end_watches(const Clock &known) {
    end_watches_if([&](uint64_t number, const Watch &watch) {
        if (number > known.of(watch.slot))
            return false;
        protect(watch, PROT_READ);
        if (checksum(watch.range) != watch.checksum)
            violation("race: the host wrote to the %zu bytes at %p, the %s of a copy that it had not waited for",
                      watch.range.bytes(), watch.range.pointer(), watch.is_destination ? "destination" : "source");
        return true;
    });
}

void cancel_watches() {
    end_watches_if([](uint64_t, const Watch &) { return true; });
}

} // namespace fake
