// Split-KV reduction: merges the partials of the sequences that attention/decode.cu split over several thread blocks.
//
// Launch: one thread block of 256 threads per SM, directly after attention_decode. Where registers and shared memory
// allow, it is already resident while that kernel runs.
//
// The merge order is fixed, so results are bit-reproducible. The kernel is latency-bound, so it maximizes the loads in
// flight: a warp loads all partials of a query column if there are few; otherwise lanes share the partials equally.
#include "attention/decode.cuh"

namespace distkv {
namespace {

constexpr uint32_t MERGE_WARPS = 8;

// Four output elements of a query column, merged over some of its split-KV partials.
struct Partial {
    float4 o = {0, 0, 0, 0};
    float max = NO_SCORE, sum = 0;
};

// Merges the split-KV partials begin, begin + step, and so on, for the four elements at `element` of N query columns.
// Loads AHEAD partials at a time.
template <uint32_t N, uint32_t AHEAD>
__device__ __forceinline__ void merge_parts(const DecodeMerge &p, const DecodeSplit &cut, const uint32_t (&columns)[N],
                                            uint32_t element, uint32_t begin, uint32_t step, Partial (&to)[N]) {
    // Floats per KV head's partial, and per thread block entry in `p.parts`; see `part_of` and `state_of`.
    const uint32_t head = DECODE_TILE * (p.head_dim + 2), block = p.heads_per_box * head;
    uint32_t at[N], state_at[N];
#pragma unroll
    for (uint32_t n = 0; n < N; n++) {
        const uint32_t from = cut.first * 2 * block + columns[n] / cut.columns * head, column = columns[n] % cut.columns;
        at[n] = from + column * p.head_dim + element, state_at[n] = from + DECODE_TILE * p.head_dim + column * 2;
    }
    for (uint32_t base = begin; base < cut.parts; base += AHEAD * step) {
        float4 add[AHEAD][N];
        float2 state[AHEAD][N];
#pragma unroll
        for (uint32_t i = 0; i < AHEAD; i++) {
            const uint32_t part = base + i * step, offset = (2 * part + (part == 0)) * block;
#pragma unroll
            for (uint32_t n = 0; n < N; n++) {
                add[i][n] = {0, 0, 0, 0}, state[i][n] = {NO_SCORE, 0};
                if (part < cut.parts && (N == 1 || columns[n] < p.heads_per_box * cut.columns)) {
                    add[i][n] = __ldcg(reinterpret_cast<const float4 *>(p.parts + at[n] + offset));
                    state[i][n] = __ldcg(reinterpret_cast<const float2 *>(p.parts + state_at[n] + offset));
                }
            }
        }
#pragma unroll
        for (uint32_t n = 0; n < N; n++) {
            float new_max = to[n].max;
#pragma unroll
            for (uint32_t i = 0; i < AHEAD; i++)
                new_max = fmaxf(new_max, state[i][n].x);
            const float rescale = fast_exp2(to[n].max - new_max);
            to[n].max = new_max, to[n].sum *= rescale;
            to[n].o.x *= rescale, to[n].o.y *= rescale, to[n].o.z *= rescale, to[n].o.w *= rescale;
#pragma unroll
            for (uint32_t i = 0; i < AHEAD; i++) {
                const float factor = fast_exp2(state[i][n].x - new_max);
                to[n].sum += state[i][n].y * factor;
                to[n].o.x += add[i][n].x * factor, to[n].o.y += add[i][n].y * factor;
                to[n].o.z += add[i][n].z * factor, to[n].o.w += add[i][n].w * factor;
            }
        }
    }
}

template <class T>
__device__ __forceinline__ void write(const DecodeMerge &p, const DecodeSplit &cut, uint32_t column, uint32_t element,
                                      const Partial &from) {
    const uint64_t head = head_of(cut.row, cut.head + column / cut.columns, column % cut.columns, p.heads, p.kv_heads);
    finish<T>(p.o, p.lse, head, p.head_dim, element, from.o, from.max, from.sum);
}

// For few split-KV partials: each warp merges all partials of N query columns at a time.
template <class T, uint32_t N, uint32_t AHEAD>
__device__ __forceinline__ void merge_columns(const DecodeMerge &p, const DecodeSplit &cut, uint32_t split, uint32_t splits) {
    const uint32_t all = p.heads_per_box * cut.columns, warps = splits * MERGE_WARPS;
    for (uint32_t c = split * MERGE_WARPS + threadIdx.x / 32; c < all; c += N * warps)
        for (uint32_t element = threadIdx.x % 32 * 4; element < p.head_dim; element += 128) {
            uint32_t columns[N];
            Partial merged[N];
#pragma unroll
            for (uint32_t n = 0; n < N; n++)
                columns[n] = c + n * warps;
            merge_parts<N, AHEAD>(p, cut, columns, element, 0, 1, merged);
#pragma unroll
            for (uint32_t n = 0; n < N; n++)
                if (columns[n] < all)
                    write<T>(p, cut, columns[n], element, merged[n]);
        }
}

// Merges `to` with the partial of the warp lane whose index differs in `bit`.
__device__ __forceinline__ void add_lanes(Partial &to, uint32_t bit) {
    const auto other = [&](float x) { return __shfl_xor_sync(~0u, x, bit); };
    const float4 o = {other(to.o.x), other(to.o.y), other(to.o.z), other(to.o.w)};
    add_part(to.o, to.max, to.sum, o, {other(to.max), other(to.sum)});
}

// For many split-KV partials: a group of WARPS warps (one, or the whole thread block) merges SLICE elements of a query
// column at a time. Each set of 8 lanes takes every (4 * WARPS)th partial.
constexpr uint32_t SLICE = 32;
template <class T, uint32_t WARPS>
__device__ __forceinline__ void merge_slices(const DecodeMerge &p, const DecodeSplit &cut, uint32_t split, uint32_t splits) {
    __shared__ float4 sums[MERGE_WARPS][SLICE / 4];
    __shared__ float2 states[MERGE_WARPS];
    const uint32_t warp = threadIdx.x / 32, lane = threadIdx.x % 32, slices = (p.head_dim + SLICE - 1) / SLICE;
    const uint32_t group = WARPS == 1 ? split * MERGE_WARPS + warp : split;
    const uint32_t groups = WARPS == 1 ? splits * MERGE_WARPS : splits;
    for (uint32_t i = group; i < p.heads_per_box * cut.columns * slices; i += groups) {
        const uint32_t columns[1] = {i / slices}, element = i % slices * SLICE + lane % 8 * 4;
        Partial merged[1];
        Partial &all = merged[0];
        if (element < p.head_dim)
            merge_parts<1, 5>(p, cut, columns, element, (WARPS == 1 ? 0 : warp * 4) + lane / 8, 4 * WARPS, merged);
        add_lanes(all, 8), add_lanes(all, 16);
        if constexpr (WARPS > 1) {
            __syncthreads();
            if (lane < 8)
                sums[warp][lane] = all.o;
            if (lane == 0)
                states[warp] = {all.max, all.sum};
            __syncthreads();
            if (warp == 0)
                for (uint32_t w = 1; w < WARPS; w++)
                    add_part(all.o, all.max, all.sum, sums[w][lane % 8], states[w]);
        }
        if (lane < 8 && element < p.head_dim && (WARPS == 1 || warp == 0))
            write<T>(p, cut, columns[0], element, all);
    }
}

template <class T> __device__ __forceinline__ void merge_splits(const DecodeMerge &p) {
    pdl_launch_dependents();
    // `decode_plan` wrote `p.cuts` before the previous kernel ran, so it can be read before `pdl_wait`.
    const uint32_t cuts = p.cuts[0].row;
    // Thread blocks are divided among the split sequences; a sequence's thread blocks divide its query columns.
    const uint32_t splits = max(gridDim.x / max(cuts, 1u), 1u), first = blockIdx.x / splits, split = blockIdx.x % splits;
    DecodeSplit next = {};
    if (first < cuts)
        next = p.cuts[1 + first];
    pdl_wait();
    for (uint32_t i = first; i < cuts; i += max(gridDim.x / splits, 1u)) {
        const DecodeSplit cut = i == first ? next : p.cuts[1 + i];
        const uint32_t columns = p.heads_per_box * cut.columns;
        if (cut.parts > 20 && 2 * SLICE * splits >= columns * p.head_dim)
            merge_slices<T, MERGE_WARPS>(p, cut, split, splits);
        else if (cut.parts > 5)
            merge_slices<T, 1>(p, cut, split, splits);
        else if (columns > splits * MERGE_WARPS)
            merge_columns<T, 2, 2>(p, cut, split, splits);
        else
            merge_columns<T, 1, 5>(p, cut, split, splits);
    }
}

} // namespace
} // namespace distkv

extern "C" __global__ void __launch_bounds__(256, 4) decode_join_bf16(const __grid_constant__ distkv::DecodeMerge p) {
    distkv::merge_splits<__nv_bfloat16>(p);
}
extern "C" __global__ void __launch_bounds__(256, 4) decode_join_f16(const __grid_constant__ distkv::DecodeMerge p) {
    distkv::merge_splits<__half>(p);
}
