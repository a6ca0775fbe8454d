// Feed-forwards of experts for few rows: an expert has a row or two, and the weights' way from
// memory is the time.
//
// So a block has one stream of weights from its beginning to its end, which one warp keeps going.
// It goes through the experts that have rows, a tile of up to 16 features of each at a time. These
// are whole and follow each other in memory, as the copy engine is slow with short runs. The other
// warps are teams, each with a slot for such an item, which waits for no other team. A team's warps
// go through `in` side by side, and ask for x of their next item while its weights are on their way.
// Which element of `in` goes where in the matrix unit does not matter, as the rows of x are read
// alike. Quantised weights (moe/quantized.cuh) come the same way, and are widened in registers.
//
// `gate`: half of a tile are gates, the other half what belongs to them: a lane has both. `down`:
// a block has the same features of all experts, and adds up what they make of a row; its weights
// are on their way while `gate` is still at work.
#pragma once
#include "driver/tma.cuh"
#include "gemm/activation.cuh"
#include "driver/mma.cuh"
#include "driver/rows.cuh"
#include "moe/quantized.cuh"

namespace distkv {

namespace few {

constexpr uint32_t WARPS = EXPERTS_FEW_WARPS; // that multiply; one more brings weights
constexpr uint32_t THREADS = 32 * (WARPS + 1);
constexpr uint32_t CHUNK = 32; // elements of `in` that are multiplied at once
template <bool PACKED> constexpr uint32_t GROUP = PACKED ? 16 : 32; // rows of an expert that are multiplied together
constexpr uint32_t PLACES = EXPERTS_FEW_PLACES, EXPERTS = 512, ALL = 0xffffffff;

// Rows of an expert, up to GROUP of them.
struct Part {
    uint64_t weights;
    const float *bias;
    uint32_t begin, count; // places
};

// What the blocks of a launch go through.
constexpr uint32_t PARTS = EXPERTS + (PLACES - EXPERTS) / GROUP<true>;
struct List {
    Part parts[PARTS];
    uint32_t count;
    uint16_t rows[PLACES];          // by place, of `gate`
    float scales[EXPERTS_FEW_ROWS]; // of x, of `gate`
    uint64_t barriers[2][WARPS];
    float sums[2][WARPS][2][8][8]; // of a tile's halves: by feature, then row
};

// By one warp, of parts of up to MOST rows. What it is made of is older than the kernel before this one, but newer
// than what the multiprocessor may still have of the last layer's.
template <uint32_t MOST> __device__ __forceinline__ void make_list(const ExpertsFew &p, List &list) {
    constexpr uint32_t AT_ONCE = 4; // of a lane's that are on their way together
    const uint32_t lane = threadIdx.x % 32;
    uint32_t parts = 0;
    for (uint32_t base = 0; base < p.experts; base += 32 * AT_ONCE) {
        uint32_t begin[AT_ONCE], end[AT_ONCE];
        uint64_t weights[AT_ONCE], bias[AT_ONCE];
#pragma unroll
        for (uint32_t i = 0; i < AT_ONCE; i++) {
            const uint32_t expert = base + i * 32 + lane;
            const bool there = expert < p.experts;
            begin[i] = there ? __ldcg(p.first + expert) : 0, end[i] = there ? __ldcg(p.first + expert + 1) : 0;
            weights[i] = there ? p.weights[2 * expert] : 0, bias[i] = there ? p.weights[2 * expert + 1] : 0;
        }
#pragma unroll
        for (uint32_t i = 0; i < AT_ONCE; i++) {
            const uint32_t own = (end[i] - begin[i] + MOST - 1) / MOST;
            uint32_t with = own; // those of the lanes before
            for (uint32_t step = 1; step < 32; step *= 2) {
                const uint32_t other = __shfl_up_sync(ALL, with, step);
                with += lane >= step ? other : 0;
            }
            for (uint32_t n = 0; n < own; n++) {
                const uint32_t first = begin[i] + n * MOST;
                list.parts[parts + with - own + n] = {weights[i], reinterpret_cast<const float *>(bias[i]), first,
                                                      min(end[i] - first, MOST)};
            }
            parts += __shfl_sync(ALL, with, 31);
        }
    }
    if (lane == 0) {
        list.count = parts;
    }
}

// The slots of a block.
struct Slots {
    uint32_t full, empty;  // addresses of barriers, one a slot
    uint32_t memory, size; // bytes of one

    __device__ __forceinline__ Slots(uint32_t size, const void *memory, const uint64_t (&barriers)[2][WARPS])
        : full(shared_address(barriers[0])), empty(shared_address(barriers[1])), memory(shared_address(memory)), size(size) {}

    __device__ __forceinline__ void make(const ExpertsFew &p) const {
        if (threadIdx.x < p.slots) {
#if __CUDA_ARCH__ >= 900
            barrier_init(full + threadIdx.x * 8, 1);
#else
            barrier_init(full + threadIdx.x * 8, 32); // a lane's copies arrive by themselves
#endif
            barrier_init(empty + threadIdx.x * 8, WARPS / p.slots);
            barrier_init_done();
        }
    }
};

__device__ __forceinline__ uint32_t item_bytes(const ExpertsFew &p) { return p.tile * p.feature_bytes; }

// A block's items: `tiles` of the features of each of `parts`, of which it has every `step`th.
struct Items {
    const Part *parts;
    uint32_t first, end, step, tiles;
};

// Of an item from feature `first` on.
__device__ __forceinline__ const uint8_t *item_at(const ExpertsFew &p, const Items &items, uint32_t item, uint32_t first) {
    return reinterpret_cast<const uint8_t *>(items.parts[item / items.tiles].weights) + uint64_t(first) * p.feature_bytes;
}

// The warp that brings weights, an item in `runs`, of which the second begins `features` behind the first; so
// many there are for each. It asks at the pace of its fair share, as gemm/chain.cu does, but is one item ahead.
struct Bringer {
    uint32_t used = 0; // of each slot, whether it was used an odd number of times
    uint32_t due;

    __device__ __forceinline__ explicit Bringer(const ExpertsFew &p) : due(nanoseconds() - pause(p)) {}
    static __device__ __forceinline__ uint32_t pause(const ExpertsFew &p) { return item_bytes(p) / 1024 * p.pace / 1000; }
    __device__ __forceinline__ void await_empty(const Slots &slots, uint32_t slot) const {
        barrier_wait(slots.empty + slot * 8, ~used >> slot & 1);
    }
    // `make_room(slot)`: until nothing else lies there.
    template <class F>
    __device__ __forceinline__ void bring(const ExpertsFew &p, const Items &items, const Slots &slots, uint32_t runs, uint32_t features,
                                          F make_room);
};

template <class F>
__device__ __forceinline__ void Bringer::bring(const ExpertsFew &p, const Items &items, const Slots &slots, uint32_t runs,
                                               uint32_t features, F make_room) {
    const uint32_t lane = threadIdx.x % 32, own = p.tile / runs, row = p.feature_bytes;
    const uint32_t pause = Bringer::pause(p);
    uint32_t slot = 0;
    for (uint32_t item = items.first; item < items.end; item += items.step) {
        const uint32_t first = item % items.tiles * own, bytes = min(own, features - first) * row;
        const uint32_t full = slots.full + slot * 8, to = slots.memory + slot * slots.size;
        const uint8_t *const from = item_at(p, items, item, first), *const other = from + uint64_t(features) * row;
        make_room(slot);
        await_empty(slots, slot);
        __syncwarp(); // before it is full and empty again: who had not looked yet would wait for ever
        used ^= 1u << slot;
        uint32_t now = nanoseconds();
        while (int32_t(due - now) > 0) {
            now = nanoseconds();
        }
        due = now - due > pause ? now : due + pause;
#if __CUDA_ARCH__ >= 900
        if (lane == 0) {
            barrier_arrive_expect(full, runs * bytes);
            copy_run(to, from, bytes, full);
            if (runs == 2) {
                copy_run(to + own * row, other, bytes, full);
            }
        }
#else
        for (uint32_t at = lane * 16; at < bytes; at += 512) {
            copy_16(to + at, from + at);
            if (runs == 2) {
                copy_16(to + own * row + at, other + at);
            }
        }
        barrier_arrive_copies(full);
#endif
        slot = slot + 1 == p.slots ? 0 : slot + 1;
    }
}

// N times 8 rows.
template <uint32_t COUNT> struct Rows {
    static constexpr uint32_t N = COUNT;
};

// A warp of a team, and x of what it multiplies next: AT_ONCE chunks of N times 8 rows, HELD in all; of 32 rows
// there are no registers for as many. Warps that are left over have a slot that is not there.
template <bool PACKED_, uint32_t HELD = 16> struct Member {
    static constexpr bool PACKED = PACKED_;
    static constexpr uint32_t RUN = PACKED ? STRIP / 8 : 1; // chunks in which a lane's elements follow each other
    template <uint32_t N> static constexpr uint32_t AT_ONCE = N == 4 ? HELD / 4 - 1 : PACKED ? (N == 1 ? 12 : 4) : HELD / N;
    uint32_t team, own, slot; // its warps, which of them this is, and their slot
    uint32_t parity = 0;      // of what that will hold next
    uint4 x[HELD];

    __device__ __forceinline__ explicit Member(const ExpertsFew &p)
        : team(WARPS / p.slots), own(threadIdx.x / 32 % team), slot(threadIdx.x / 32 / team) {}

    // The place in `in` of this lane's elements of a run of chunks.
    __device__ __forceinline__ uint32_t at(uint32_t chunk) const { return (chunk * team + own * RUN) * CHUNK + threadIdx.x % 4 * 8 * RUN; }
    // For places and rows that are not there the last ones are read, and come to nothing: a branch for each
    // would have reads wait for each other.
    static __device__ __forceinline__ uint32_t inside(const ExpertsFew &p, uint32_t at) { return min(at, p.in_features - 8 * RUN); }

    // Chunks `begin` to `end` of those from `chunk` on. `row_of(place)`: where x of it lies.
    template <uint32_t N, class RowOf>
    __device__ __forceinline__ void ask(const ExpertsFew &p, const Part &part, uint32_t chunk, RowOf row_of, uint32_t begin = 0,
                                        uint32_t end = AT_ONCE<N>) {
#pragma unroll
        for (uint32_t t = 0; t < N; t++) {
            const uint16_t *const from = row_of(part.begin + min(t * 8 + threadIdx.x % 32 / 4, part.count - 1));
#pragma unroll
            for (uint32_t i = begin; i < end; i++) {
                x[t * AT_ONCE<N> + i] = reinterpret_cast<const uint4 *>(from + inside(p, at(chunk + i / RUN * RUN)))[i % RUN];
            }
        }
    }
};

// `MOST`: rows of a part, 8 or GROUP.
template <uint32_t MOST, class F> __device__ __forceinline__ void by_rows(uint32_t count, F f) {
    if constexpr (MOST > 8) {
        if (count <= MOST / 2) {
            return by_rows<MOST / 2>(count, f);
        }
    }
    f(Rows<MOST / 8>());
}

// A team's item, times N times 8 rows: c[t][0] and [1] of feature lane / 4 of the first half, the others
// of the second.
template <class T, uint32_t N, uint32_t C, class M, class RowOf>
__device__ __forceinline__ void multiply_item(float (&c)[C][4], const ExpertsFew &p, const Part &part, const Slots &slots,
                                              M &member, RowOf row_of) {
    constexpr uint32_t AT_ONCE = M::template AT_ONCE<N>;
    const uint32_t lane = threadIdx.x % 32, in = p.in_features, half = p.tile / 2;
    const uint32_t weights = slots.memory + member.slot * slots.size + min(lane / 4, half - 1) * p.feature_bytes;
    float other[4] = {}; // of 8 rows: else there is enough to do while a product is on its way
    // 8 elements of both features, and the ith chunk of x that is held.
    const auto add = [&](uint32_t i, uint4 a, uint4 b, bool is) {
        const uint32_t left[4] = {a.x, b.x, a.y, b.y}, right[4] = {a.z, b.z, a.w, b.w};
#pragma unroll
        for (uint32_t t = 0; t < N; t++) {
            const uint4 x = is ? member.x[t * AT_ONCE + i] : uint4{0, 0, 0, 0};
            multiply<T>(c[t], left, x.x, x.y);
            multiply<T>(N == 1 ? other : c[t], right, x.z, x.w);
        }
    };
    barrier_wait(slots.full + member.slot * 8, member.parity);
    if constexpr (M::PACKED) {
        const uint8_t *const feature = static_cast<const uint8_t *>(__cvta_shared_to_generic(weights));
        with_strip<T>(p.coding, [&](auto strip) {
            for (uint32_t chunk = 0; chunk * member.team * CHUNK < in; chunk += AT_ONCE) {
#pragma unroll
                for (uint32_t i = 0; i < AT_ONCE; i += M::RUN) {
                    const uint32_t its = (chunk + i) / M::RUN * member.team + member.own;
                    if (its * PACKED_CHUNK < in) {
                        decltype(strip) a, b;
                        a.read(p.coding, feature, its, lane % 4), b.read(p.coding, feature + half * p.feature_bytes, its, lane % 4);
#pragma unroll
                        for (uint32_t word = 0; word < M::RUN; word++) {
                            add(i + word, a.widen(p.coding, word), b.widen(p.coding, word), true);
                        }
                        if ((chunk + AT_ONCE + i) * member.team * CHUNK < in) {
                            member.template ask<N>(p, part, chunk + AT_ONCE, row_of, i, i + M::RUN);
                        }
                    }
                }
            }
        });
    } else {
        for (uint32_t chunk = 0; chunk * member.team * CHUNK < in; chunk += AT_ONCE) {
            if (chunk > 0) {
                member.template ask<N>(p, part, chunk, row_of);
            }
#pragma unroll
            for (uint32_t i = 0; i < AT_ONCE; i++) {
                if (i % 4 == 0 && (chunk + i) * member.team * CHUNK >= in) {
                    break;
                }
                const uint32_t at = member.at(chunk + i), from = weights + M::inside(p, at) * 2;
                add(i, shared_load_4(from), shared_load_4(from + half * p.feature_bytes), at < in);
            }
        }
    }
    __syncwarp();
    if (lane == 0) {
        barrier_arrive(slots.empty + member.slot * 8);
    }
#pragma unroll
    for (uint32_t i = 0; i < 4; i++) {
        c[0][i] += other[i];
    }
}

// The warps that multiply take a block's items in turn. `row_of(place)`: as above; `done(part, tile, place,
// feature, a, b)`: what came of a feature of each half.
template <class T, uint32_t MOST, class M, class RowOf, class Done>
__device__ __forceinline__ void go_through(const ExpertsFew &p, List &list, const Items &items, const Slots &slots, M &member,
                                           RowOf row_of, Done done) {
    const uint32_t warp = threadIdx.x / 32, lane = threadIdx.x % 32, first = member.slot * member.team, step = p.slots * items.step;
    uint32_t turn = 0;
    const auto ask = [&](uint32_t item) {
        if (item < items.end) {
            const Part part = items.parts[item / items.tiles];
            by_rows<MOST>(part.count, [&](auto rows) { member.template ask<decltype(rows)::N>(p, part, 0, row_of); });
        }
    };
    uint32_t item = member.slot < p.slots ? items.first + member.slot * items.step : items.end;
    ask(item);
    for (; item < items.end; item += step) {
        const Part part = items.parts[item / items.tiles];
        float c[MOST / 8][4] = {};
        by_rows<MOST>(part.count, [&](auto rows) { multiply_item<T, decltype(rows)::N>(c, p, part, slots, member, row_of); });
#pragma unroll
        for (uint32_t t = 0; t < MOST / 8; t++) {
            if (t * 8 < part.count) {
#pragma unroll
                for (uint32_t i = 0; i < 4; i++) {
                    list.sums[turn][warp][i / 2][lane / 4][lane % 4 * 2 + i % 2] = c[t][i];
                }
                named_wait(1 + member.slot, member.team * 32);
                for (uint32_t i = member.own * 32 + lane; i < 64; i += member.team * 32) {
                    const uint32_t feature = i % 8, row = i / 8;
                    if (t * 8 + row < part.count && feature < p.tile / 2) {
                        float sums[2] = {};
                        for (uint32_t w = first; w < first + member.team; w++) {
                            sums[0] += list.sums[turn][w][0][feature][row], sums[1] += list.sums[turn][w][1][feature][row];
                        }
                        done(part, item % items.tiles, part.begin + t * 8 + row, feature, sums[0], sums[1]);
                    }
                }
                turn ^= 1; // who writes there next has waited for all that read it
            }
        }
        ask(item + step);
        member.parity ^= 1;
    }
}

// What the sums of each row's features are still to be multiplied by.
__device__ __forceinline__ void scale_rows(const ExpertsFew &p, List &list, uint32_t rows) {
    for (uint32_t row = threadIdx.x / 32; row < rows; row += WARPS) {
        float sum = 0.0f;
        for (uint32_t i = threadIdx.x % 32; p.squares != nullptr && i < p.in_features / 32; i += 32) {
            sum += p.squares[row * (p.in_features / 32) + i];
        }
        sum = lanes_sum(sum);
        list.scales[row] = p.squares != nullptr ? rsqrtf(sum / float(p.in_features) + p.eps) : 1.0f;
    }
}

__device__ __forceinline__ Items gate_items(const ExpertsFew &p, const List &list) {
    const uint32_t half = p.tile / 2, tiles = (p.out_features / 2 + half - 1) / half;
    return {list.parts, blockIdx.x, list.count * tiles, gridDim.x, tiles};
}

template <class T, uint32_t MOST, class M>
__device__ __forceinline__ void open_gates(const ExpertsFew &p, List &list, const Items &items, const Slots &slots, M &member) {
    const uint32_t outs = p.out_features / 2, half = p.tile / 2;
    const auto row_of = [&](uint32_t place) {
        return static_cast<const uint16_t *>(p.x) + uint64_t(list.rows[place]) * p.in_features;
    };
    go_through<T, MOST>(p, list, items, slots, member, row_of,
                  [&](const Part &part, uint32_t tile, uint32_t place, uint32_t own, float gate, float up) {
                      const uint32_t out = tile * half + own;
                      if (out < outs) {
                          const float scale = list.scales[list.rows[place]];
                          gate = gate * scale + (part.bias != nullptr ? part.bias[out] : 0.0f);
                          up = up * scale + (part.bias != nullptr ? part.bias[outs + out] : 0.0f);
                          static_cast<T *>(p.out)[uint64_t(place) * outs + out] = from_float<T>(gated(p.gating, gate, up));
                      }
                  });
}

// What a block has behind its slots: what became of each place, and for each pick its place and its share.
struct Sums {
    uint32_t picks;
    float *made;
    uint32_t *places;
    float *shares;

    __device__ __forceinline__ Sums(const ExpertsFew &p, uint32_t picks, uint8_t *behind)
        : picks(picks), made(reinterpret_cast<float *>(behind)), places(reinterpret_cast<uint32_t *>(made + picks * p.tile)),
          shares(reinterpret_cast<float *>(places + picks)) {}
};

__device__ __forceinline__ Items down_items(const ExpertsFew &p, const Part *parts, uint32_t count, uint32_t tile) {
    const uint32_t tiles = (p.out_features + p.tile - 1) / p.tile;
    return {parts, tile, count * tiles, tiles, tiles};
}

// A tile of the features, of all experts.
template <class T, uint32_t MOST, class M>
__device__ __forceinline__ void sum_up(const ExpertsFew &p, List &list, const Items &items, const Slots &slots, M &member,
                                       const Sums &sums) {
    const uint32_t half = p.tile / 2, first = items.first * p.tile;
    const auto row_of = [&](uint32_t place) { return static_cast<const uint16_t *>(p.x) + uint64_t(place) * p.in_features; };
    go_through<T, MOST>(p, list, items, slots, member, row_of,
                  [&](const Part &part, uint32_t, uint32_t place, uint32_t own, float a, float b) {
                      const uint32_t out = first + own;
                      a += part.bias != nullptr && out < p.out_features ? part.bias[out] : 0.0f;
                      b += part.bias != nullptr && out + half < p.out_features ? part.bias[out + half] : 0.0f;
                      sums.made[place * p.tile + own] = a, sums.made[place * p.tile + own + half] = b;
                  });
    named_wait(WARPS + 1, WARPS * 32);
    for (uint32_t i = threadIdx.x; i < sums.picks / p.chosen * p.tile; i += WARPS * 32) {
        const uint32_t row = i / p.tile, at = i % p.tile;
        if (first + at < p.out_features) {
            float *const out = static_cast<float *>(p.out) + uint64_t(row) * p.out_features + first + at;
            float sum = 0.0f;
            for (uint32_t pick = row * p.chosen; pick < (row + 1) * p.chosen; pick++) {
                sum += sums.shares[pick] * sums.made[sums.places[pick] * p.tile + at];
            }
            atomicAdd(out, sum); // nobody else adds to it, but so nobody waits for what is there
        }
    }
}

} // namespace few

} // namespace distkv
