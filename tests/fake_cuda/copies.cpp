// Copies and memsets.
#include "driver.h"

namespace fake {
namespace {

// PINNED includes GPU memory.
enum class Needs { PINNED, NOTHING };

// Checks one side of a copy. The real driver rejects a range that crosses the edge of an allocation or a registration.
bool is_valid(const char *call, const Stream &stream, Range range, Needs needs) {
    const Place place = place_of(range);
    if (place != Place::PAGEABLE)
        return place != Place::INVALID;
    if (needs != Needs::NOTHING || stream.capture)
        violation("%s needs GPU memory or pinned memory, but %p is pageable", call, range.pointer());
    // The driver stages pageable memory, for which it may wait for the stream.
    forbid_closed_gate(stream, call);
    log_pinning("staged", range.bytes());
    return true;
}

// The program's copier reads cached blocks without a reference, and its callers discard those that were evicted
// meanwhile, like the readers of a seqlock. Such a race is no mistake, but using its result is.
bool is_optimistic(const Accesses &parts) { return thread_name() == "kv-copy" && place_of(parts.reads[0]) == Place::GPU; }

void spoil(const Accesses &parts, Range stale) {
    for (size_t i = 0; i < parts.reads.size(); i++) {
        if (!parts.reads[i].overlaps(stale))
            continue;
        const Range from = parts.reads[i].within(stale);
        memset(static_cast<char *>(parts.writes[i].pointer()) + (from.begin - parts.reads[i].begin), GARBAGE, from.bytes());
    }
}

// The parts' order is unspecified, so they run backwards.
Operation copy_operation(Operation::Kind kind, const char *name, Accesses parts) {
    const auto shared = std::make_shared<const Accesses>(std::move(parts));
    Operation copy(kind, name, [shared](const Operation &operation) {
        const bool is_wrong = operation.kind == Operation::BLOCK_COPY && plant_faults("copy", Match::WHOLE);
        for (size_t i = shared->writes.size(); i-- > 0;) {
            const Range to = shared->writes[i];
            if (!is_skipped(to.bytes()) && !(profile() && operation.kind == Operation::BLOCK_COPY))
                memcpy(to.pointer(), shared->reads[i].pointer(), to.bytes());
            if (is_wrong)
                memset(to.pointer(), 0x3c, to.bytes() / 2);
        }
    });
    copy.accesses = [shared] { return *shared; };
    if (is_optimistic(*shared))
        copy.spoil = [shared](Range stale) { spoil(*shared, stale); };
    return copy;
}

int copy(const char *call, const char *name, Range to, Needs to_needs, Range from, Needs from_needs, void *handle) {
    const Lock lock = enter(call);
    Stream &stream = stream_of(handle, call);
    if (to.bytes() == 0)
        return status();
    if (!is_valid(call, stream, to, to_needs) || !is_valid(call, stream, from, from_needs))
        return INVALID_VALUE;
    return enqueue(stream, copy_operation(Operation::COPY, name, {{from}, {to}}));
}

} // namespace

// With pageable memory the real driver would block, which the callers do not expect.
int copy_blocks(const char *call, void *const *to, const void *const *from, const size_t *bytes, size_t count, void *handle) {
    const Lock lock = enter(call);
    Stream &stream = stream_of(handle, call);
    Accesses parts;
    for (size_t i = 0; i < count; i++) {
        parts.reads.push_back({from[i], bytes[i]}), parts.writes.push_back({to[i], bytes[i]});
        if (!bytes[i] || !is_valid(call, stream, parts.reads[i], Needs::PINNED) ||
            !is_valid(call, stream, parts.writes[i], Needs::PINNED))
            return INVALID_VALUE;
    }
    size_t total = 0;
    for (size_t i = 0; i < count; i++)
        total += bytes[i];
    if (is_tracing())
        fprintf(stderr, "%zu copies by thread %s, %zu bytes to the %s\n", count, thread_name().c_str(), total,
                count && place_of(parts.writes[0]) == Place::GPU ? "GPU" : "host");
    return enqueue(stream, copy_operation(Operation::BLOCK_COPY, "a copy of blocks", std::move(parts)));
}

API cuMemcpyAsync(void *to, const void *from, size_t bytes, void *stream) {
    return copy_blocks(__func__, &to, &from, &bytes, 1, stream);
}

API cuMemcpyHtoDAsync_v2(void *to, const void *from, size_t bytes, void *stream) {
    return copy(__func__, "a copy to the GPU", {to, bytes}, Needs::PINNED, {from, bytes}, Needs::NOTHING, stream);
}

API cuMemcpyDtoHAsync_v2(void *to, const void *from, size_t bytes, void *stream) {
    if (is_tracing())
        fprintf(stderr, "a download of %zu bytes\n", bytes);
    return copy(__func__, "a copy to the host", {to, bytes}, Needs::NOTHING, {from, bytes}, Needs::PINNED, stream);
}

API cuMemcpyDtoDAsync_v2(void *to, const void *from, size_t bytes, void *stream) {
    return copy(__func__, "a copy on the GPU", {to, bytes}, Needs::PINNED, {from, bytes}, Needs::PINNED, stream);
}

API cuMemsetD8Async(void *to, unsigned char byte, size_t bytes, void *handle) {
    const Lock lock = enter(__func__);
    Stream &stream = stream_of(handle, __func__);
    if (bytes == 0)
        return status();
    if (!is_valid(__func__, stream, {to, bytes}, Needs::PINNED))
        return INVALID_VALUE;
    Operation fill(Operation::COPY, "a memset", [=](const Operation &) { memset(to, byte, is_skipped(bytes) ? 0 : bytes); });
    fill.accesses = [=] { return Accesses{{}, {{to, bytes}}}; };
    return enqueue(stream, std::move(fill));
}

} // namespace fake
