// Finds operations of different streams that touch the same bytes, one of them writing, and that nothing orders.
//
// An operation comes after the earlier ones of its stream, after the events that the stream has waited for, and after
// everything that the host knew to be complete when it enqueued the operation. The host learns that from synchronizing,
// from successful queries, and from flags that a stream writes. Passing a gate orders a stream after all the host knows.
#include <algorithm>

#include "driver.h"

namespace fake {
namespace {

struct Footprint {
    uint64_t number;
    const char *name;
    std::string thread;
    Accesses accesses; // sorted by their beginnings
};

Clock &known_to_host = *new Clock;
// By slot, oldest first: the operations that something may still run concurrently with.
auto &history = *new std::vector<std::deque<Footprint>>;

std::vector<Range> intersection(const std::vector<Range> &left, const std::vector<Range> &right) {
    std::vector<Range> common;
    for (auto a = left.begin(), b = right.begin(); a != left.end() && b != right.end(); a->end <= b->end ? ++a : ++b)
        if (a->overlaps(*b))
            common.push_back(a->within(*b));
    return common;
}

void compare(const Footprint &earlier, const Footprint &later) {
    const auto check = [&](const std::vector<Range> &first, const char *did, const std::vector<Range> &second, const char *does) {
        if (const auto common = intersection(first, second); !common.empty())
            violation("race: %s %s %p, which %s %s on another stream; the threads %s and %s have enqueued them", later.name, does,
                      common[0].pointer(), earlier.name, did, later.thread.c_str(), earlier.thread.c_str());
    };
    check(earlier.accesses.writes, "wrote", later.accesses.reads, "reads");
    check(earlier.accesses.writes, "wrote", later.accesses.writes, "writes");
    check(earlier.accesses.reads, "read", later.accesses.writes, "writes");
}

// Drops the operations that precede all pending and future ones.
void forget_ordered(size_t slot) {
    uint64_t ordered = known_to_host.of(slot);
    for (const Stream *stream : streams)
        if (stream && stream->slot != slot && !stream->pending.empty())
            ordered = std::min(ordered, std::max(stream->clock.of(slot), stream->pending.front().after.of(slot)));
    while (!history[slot].empty() && history[slot].front().number <= ordered)
        history[slot].pop_front();
}

} // namespace

const Clock &host_clock() { return known_to_host; }

void tell_host(const Clock &clock) {
    known_to_host.join(clock);
    end_watches(known_to_host);
}

std::vector<Range> check_races(const Stream &stream, const Clock &clock, Accesses accesses) {
    if (accesses.reads.empty() && accesses.writes.empty())
        return {};
    for (auto *ranges : {&accesses.reads, &accesses.writes})
        std::sort(ranges->begin(), ranges->end(), [](Range a, Range b) { return a.begin < b.begin; });
    const Stream::Entry &entry = stream.pending.front();
    std::vector<Range> optimistic_reads, stale;
    if (entry.operation->spoil)
        optimistic_reads.swap(accesses.reads);
    Footprint footprint{entry.number, entry.operation->name, entry.thread, std::move(accesses)};
    history.resize(streams.size());
    for (size_t slot = 0; slot < history.size(); slot++) {
        if (slot == stream.slot)
            continue;
        for (auto other = history[slot].rbegin(); other != history[slot].rend() && other->number > clock.of(slot); ++other) {
            compare(*other, footprint);
            for (const Range range : intersection(other->accesses.writes, optimistic_reads))
                stale.push_back(range);
        }
    }
    forget_ordered(stream.slot);
    history[stream.slot].push_back(std::move(footprint));
    return stale;
}

} // namespace fake
