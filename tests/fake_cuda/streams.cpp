// Streams. Each runs its operations in order, on a thread of its own.
#include <sched.h>
#include <unistd.h>

#include <algorithm>

#include "driver.h"

namespace fake {
namespace {

uint64_t last_operation, last_stream;

void wake_blocked_streams() {
    for (Stream *stream : streams)
        if (stream && stream->is_blocked)
            stream->wake.notify_one();
}

template <class F> void block_until(Lock &lock, Stream &stream, F is_free) {
    stream.is_blocked = true;
    stream.wake.wait(lock, is_free);
    stream.is_blocked = false;
}

void pass_gate(Lock &lock, const Operation &operation) {
    lock.unlock();
    // Yields, because whatever opens the gate needs a CPU core.
    for (int polls = 0; operation.is_at_closed_gate() && !is_broken; polls++)
        polls < 100 ? sched_yield() : usleep(50);
    lock.lock();
}

// Waits until the stream's first operation may start, and returns what precedes it.
Clock issue(Lock &lock, Stream &stream, bool was_idle) {
    Stream::Entry &entry = stream.pending.front();
    const Operation &operation = *entry.operation;
    Clock clock = stream.clock;
    clock.join(entry.after);
    block_until(lock, stream, [&] { return is_first_in_queue(stream); });
    delay(lock, operation, was_idle);
    if (operation.kind == Operation::WAIT) {
        block_until(lock, stream, [&] { return operation.recording->is_complete; });
        clock.join(operation.recording->clock);
    } else if (operation.kind == Operation::GATE) {
        pass_gate(lock, operation);
    }
    entry.is_issued = true;
    wake_blocked_streams();
    return clock;
}

void execute(Lock &lock, Stream &stream, const Clock &clock) {
    const Stream::Entry &entry = stream.pending.front();
    const Operation &operation = *entry.operation;
    const auto stale = operation.accesses ? check_races(stream, clock, operation.accesses()) : std::vector<Range>();
    if (operation.signals)
        tell_host(clock);
    if (!operation.run)
        return;
    const bool computes = operation.kind != Operation::COLLECTIVE;
    begin_watched_copy(entry.number);
    running += computes;
    lock.unlock();
    operation.run(operation);
    lock.lock();
    running -= computes;
    for (const Range range : stale)
        operation.spoil(range);
    end_watched_copy(entry.number);
}

void complete(Stream &stream, Clock clock) {
    const Stream::Entry &entry = stream.pending.front();
    const Operation &operation = *entry.operation;
    // Whatever let this operation pass may have known as much as the host.
    if (operation.kind == Operation::GATE || operation.kind == Operation::COLLECTIVE)
        clock.join(host_clock());
    clock.advance(stream.slot, entry.number);
    if (operation.kind == Operation::RECORD)
        *operation.recording = {true, clock, Time::now()};
    completed.advance(stream.slot, entry.number);
    stream.clock = std::move(clock);
    stream.pending.pop_front();
    last_activity = Time::now();
    wake_blocked_streams();
    completion.notify_all();
}

void work(Stream *stream, uint64_t number) {
    pthread_setname_np(pthread_self(), ("stream-" + std::to_string(number)).c_str());
    is_stream_thread = true;
    seed_stream_thread(number);
    Lock lock(mutex);
    for (bool was_idle = true;; was_idle = stream->pending.empty()) {
        stream->wake.wait(lock, [&] { return !stream->pending.empty() || stream->is_destroyed; });
        if (stream->pending.empty())
            break;
        const Clock clock = issue(lock, *stream, was_idle);
        if (!is_broken)
            execute(lock, *stream, clock);
        complete(*stream, clock);
    }
    streams[stream->slot] = nullptr;
    delete stream;
}

int enqueue_word_operation(const char *call, void *stream, const void *word, Operation operation) {
    const Lock lock = enter(call);
    const Place place = place_of({word, sizeof(uint32_t)});
    if (place != Place::GPU && place != Place::PINNED)
        violation("%s needs GPU memory or pinned memory", call);
    return enqueue(stream_of(stream, call), std::move(operation));
}

using Callback = void (*)(const void *);

Operation library_operation(Operation::Kind kind, const char *name, Callback callback, const void *arguments, size_t bytes) {
    const char *begin = static_cast<const char *>(arguments);
    return {kind, name, [callback, copy = std::vector<char>(begin, begin + bytes)](const Operation &) { callback(copy.data()); }};
}

} // namespace

Stream &stream_of(void *handle, const char *call) {
    const auto found = std::find(streams.begin(), streams.end(), handle);
    if (!handle || found == streams.end() || (*found)->is_destroyed) {
        violation("%s on the default stream, or on one that was destroyed", call);
        abort();
    }
    return **found;
}

int enqueue(Stream &stream, std::shared_ptr<const Operation> operation) {
    if (is_broken)
        return ILLEGAL_ADDRESS;
    if (stream.capture) {
        stream.capture->graph.push_back(std::move(operation));
        return SUCCESS;
    }
    const bool is_copy = operation->kind == Operation::COPY || operation->kind == Operation::BLOCK_COPY;
    stream.pending.push_back({std::move(operation), ++last_operation, host_clock(), thread_name()});
    if (is_copy)
        watch_copy(stream);
    last_activity = Time::now();
    stream.wake.notify_one();
    return SUCCESS;
}

int enqueue(Stream &stream, Operation operation) { return enqueue(stream, std::make_shared<const Operation>(std::move(operation))); }

API cuStreamCreateWithPriority(Stream **made, unsigned, int) {
    const Lock lock = enter(__func__);
    Stream *stream = new Stream;
    stream->queue = choose_queue();
    stream->slot = std::find(streams.begin(), streams.end(), nullptr) - streams.begin();
    streams.resize(std::max(streams.size(), stream->slot + 1));
    *made = streams[stream->slot] = stream;
    std::thread(work, stream, ++last_stream).detach();
    return SUCCESS;
}

API cuStreamDestroy_v2(void *handle) {
    const Lock lock = enter(__func__);
    Stream &stream = stream_of(handle, __func__);
    stream.is_destroyed = true, stream.capture = nullptr;
    stream.wake.notify_one();
    return SUCCESS;
}

API cuStreamSynchronize(void *handle) {
    Lock lock = enter_outside_capture(__func__);
    Stream &stream = stream_of(handle, __func__);
    forbid_capture(stream, __func__);
    if (skips_waits())
        return status();
    const uint64_t last = stream.pending.empty() ? 0 : stream.pending.back().number;
    completion.wait(lock, [&] { return completed.of(stream.slot) >= last || is_broken; });
    tell_host(stream.clock);
    return status();
}

API cuStreamQuery(void *handle) {
    const Lock lock = enter_outside_capture(__func__);
    const Stream &stream = stream_of(handle, __func__);
    forbid_capture(stream, __func__);
    if (!stream.pending.empty() && !is_broken)
        return NOT_READY;
    tell_host(stream.clock);
    return status();
}

API cuStreamWaitValue32_v2(void *stream, const uint32_t *word, uint32_t value, unsigned) {
    Operation wait(Operation::GATE, "a wait at a gate");
    wait.gate = word, wait.gate_value = value;
    return enqueue_word_operation(__func__, stream, word, std::move(wait));
}

API cuStreamWriteValue32_v2(void *stream, uint32_t *word, uint32_t value, unsigned) {
    Operation write(Operation::SIGNAL, "a write of a flag",
                    [=](const Operation &) { __atomic_store_n(word, value, __ATOMIC_RELEASE); });
    write.signals = true;
    return enqueue_word_operation(__func__, stream, word, std::move(write));
}

// For NCCL: enqueues a callback, which may communicate with other processes, with a copy of its arguments.
API software_call(void *stream, Callback callback, const void *arguments, size_t bytes) {
    const Lock lock(mutex);
    Operation call = library_operation(Operation::COLLECTIVE, "NCCL", callback, arguments, bytes);
    call.signals = true;
    return enqueue(stream_of(stream, "NCCL"), std::move(call));
}

// For cuBLASLt: like `software_call`, for a callback that only computes.
API software_compute(void *stream, Callback callback, const void *arguments, size_t bytes) {
    const Lock lock = enter("cuBLASLt");
    return enqueue(stream_of(stream, "cuBLASLt"), library_operation(Operation::KERNEL, "cuBLASLt", callback, arguments, bytes));
}

} // namespace fake
