// Faults that tests plant through environment variables.
#include <unistd.h>

#include "driver.h"

namespace fake {
namespace {

void break_device() {
    is_broken = true;
    cancel_watches();
    completion.notify_all();
}

} // namespace

bool is_listed(const char *variable, const char *name, Match match) {
    for (const char *next = getenv(variable); next && *next; next += strspn(next, ",")) {
        const std::string item(next, strcspn(next, ","));
        // `copy` does not mean the kernel `copy_parts`.
        if (match == Match::WHOLE ? item == name : !item.empty() && item != "copy" && begins_with(name, item.c_str()))
            return true;
        next += item.size();
    }
    return false;
}

void count_launch() {
    static long launches;
    if (++launches == setting("FAKE_CUDA_BREAKS"))
        break_device();
}

bool skips_waits() { return getenv("FAKE_CUDA_SKIP_WAITS") && thread_name() == getenv("FAKE_CUDA_SKIP_WAITS"); }

bool plant_faults(const char *name, Match match) {
    while (is_listed("FAKE_CUDA_HANG", name, match))
        pause();
    if (is_listed("FAKE_CUDA_CRASH", name, match)) {
        const Lock lock(mutex);
        break_device();
    }
    if (is_listed("FAKE_CUDA_SLOW", name, match))
        std::this_thread::sleep_for(1ms * setting("FAKE_CUDA_SLOW_MS", 200));
    return is_listed("FAKE_CUDA_WRONG", name, match);
}

// The same for libraries, which call it from the callback of `software_call`.
API software_fault(const char *name) { return plant_faults(name, Match::WHOLE); }

// Runs the kernel, then flips the sign of each word that it changed near the start of a buffer among its arguments.
void run_wrongly(const software_kernel &kernel, const software_grid &grid, const void *arguments) {
    constexpr size_t MAX_WORDS = 32;
    std::vector<std::pair<uint32_t *, uint32_t>> before;
    Lock lock(mutex);
    for (size_t i = 0; i < kernel.size[0] / sizeof(void *); i++) {
        uint32_t *const address = static_cast<uint32_t *const *>(arguments)[i];
        for (size_t j = 0; j < MAX_WORDS && uintptr_t(address) % sizeof *address == 0; j++) {
            const Place place = place_of({address + j, sizeof *address});
            if (place == Place::GPU || place == Place::PINNED)
                before.push_back({address + j, 0});
        }
    }
    lock.unlock();
    for (auto &[word, value] : before)
        value = *word;
    kernel.run(&kernel, &grid, arguments);
    for (const auto &[word, value] : before)
        if (*word != value)
            *word ^= 1u << 31;
}

} // namespace fake
