// Bidirectional attention within the inputs of an encoder's batch, on tensor cores, with an online softmax. Keys and
// values are read from the rows of the QKV projection. The paged kernels cannot do this job: they need a pool, their
// windows extend in one direction, and they add no bias to the scores.
#include "attention/partial.cuh"
#include "driver/mma.cuh"
#include "driver/rows.cuh"
#include "driver/shared_memory.cuh"

namespace distkv {

// A warp has 16 queries. A lane has two of them, 8 apart, and of each the columns 2 * (lane % 4) and the next of every
// 8 scores or outputs. Heads of fewer than D elements are padded with zeros.
template <class T, uint32_t D>
__device__ __forceinline__ void attend_packed(const AttendPacked &p) {
    // The padding of a row spreads the rows of an 8 x 8 matrix over all banks.
    constexpr uint32_t KEYS = D <= 64 ? 64 : D <= 128 ? 32 : 16, ROW = D + 8;
    __shared__ __align__(16) uint16_t keys[KEYS * ROW];
    __shared__ __align__(16) uint16_t values[KEYS * ROW];
    // The registers hold this many fragments of the queries. Each thread keeps any others in shared memory.
    constexpr uint32_t HELD = D <= 128 ? D / 16 : 2, THREADS = 2 * PACKED_TILE_QUERIES;
    __shared__ uint32_t other_queries[D > 128 ? (D / 16 - HELD) * 4 * THREADS : 1];
    const auto other = [&](uint32_t k, uint32_t i) -> uint32_t & {
        return other_queries[((k - HELD) * 4 + i) * THREADS + threadIdx.x];
    };
    begin_kernel();
    const QueryTile tile = p.tiles[blockIdx.x];
    const uint32_t lane = threadIdx.x % 32, head = blockIdx.y, d = p.head_dim, col = 2 * (lane % 4);
    const uint32_t stride = (p.heads + 2 * p.kv_heads) * d, key_col = (p.heads + head / (p.heads / p.kv_heads)) * d;
    const T *const qkv = static_cast<const T *>(p.qkv) + uint64_t(tile.first) * stride;
    const uint32_t warp_query = tile.query + threadIdx.x / 32 * 16, own = warp_query + lane / 4;
    // Queries beyond the input repeat its last one, and are not stored.
    const uint32_t query[2] = {min(own, tile.rows - 1), min(own + 8, tile.rows - 1)};
    uint32_t q[HELD][4];
#pragma unroll
    for (uint32_t k = 0; k < D / 16; k++) {
#pragma unroll
        for (uint32_t i = 0; i < 4; i++) {
            const uint32_t at = 16 * k + i / 2 * 8 + col;
            const T *const from = qkv + uint64_t(query[i % 2]) * stride + head * d + at;
            const uint32_t two = at < d ? *reinterpret_cast<const uint32_t *>(from) : 0;
            if (k < HELD) {
                q[k % HELD][i] = two;
            } else {
                other(k, i) = two;
            }
        }
    }
    float sums[D / 8][4] = {}, largest[2] = {-1e30f, -1e30f}, total[2] = {0.0f, 0.0f};
    const uint32_t begin = tile.query + 1 > p.window ? tile.query + 1 - p.window : 0;
    const uint32_t end = min(tile.rows, tile.query + PACKED_TILE_QUERIES + p.window - 1);
    for (uint32_t first = begin; first < end; first += KEYS) {
        __syncthreads();
        for (uint32_t i = threadIdx.x; i < KEYS * D / 8; i += blockDim.x) {
            const uint32_t row = i / (D / 8), at = i % (D / 8) * 8;
            const bool exists = first + row < end && at < d;
            const T *const key = exists ? qkv + uint64_t(first + row) * stride + key_col + at : qkv;
            cp_async_16_zfill(exists, shared_address(&keys[row * ROW + at]), key);
            cp_async_16_zfill(exists, shared_address(&values[row * ROW + at]), key + p.kv_heads * d);
        }
        cp_async_wait_all();
        __syncthreads();
        if (warp_query >= tile.rows) {
            continue;
        }
        float scores[KEYS / 8][4] = {};
#pragma unroll
        for (uint32_t n = 0; n < KEYS / 16; n++) {
#pragma unroll
            for (uint32_t k = 0; k < D / 16; k++) {
                uint32_t a[4], b[4];
#pragma unroll
                for (uint32_t i = 0; i < 4; i++) {
                    a[i] = k < HELD ? q[k % HELD][i] : other(k, i);
                }
                const uint32_t key = 16 * n + lane / 16 * 8 + lane % 8;
                ldmatrix_x4(b, shared_address(&keys[key * ROW + 16 * k + lane / 8 % 2 * 8]));
                mma<T>(scores[2 * n], a, b[0], b[1]);
                mma<T>(scores[2 * n + 1], a, b[2], b[3]);
            }
        }
#pragma unroll
        for (uint32_t r = 0; r < 2; r++) {
            float next = largest[r];
#pragma unroll
            for (uint32_t i = 0; i < KEYS / 4; i++) {
                const uint32_t key = first + i / 2 * 8 + col + i % 2;
                const bool visible = key < end && (key > query[r] ? key - query[r] : query[r] - key) < p.window;
                const bool biased = visible && p.bias != nullptr;
                const float bias = biased ? p.bias[head * p.bias_len + p.bias_len / 2 + query[r] - key] : 0.0f;
                float &score = scores[i / 2][2 * r + i % 2];
                score = visible ? (score * p.scale + bias) * LOG2_E : -INFINITY;
                next = fmaxf(next, score);
            }
            next = fmaxf(next, __shfl_xor_sync(0xffffffff, next, 1));
            next = fmaxf(next, __shfl_xor_sync(0xffffffff, next, 2));
            const float keep = fast_exp2(largest[r] - next);
            largest[r] = next;
            total[r] *= keep;
#pragma unroll
            for (uint32_t i = 0; i < KEYS / 4; i++) {
                float &score = scores[i / 2][2 * r + i % 2];
                score = fast_exp2(score - next);
                total[r] += score;
            }
#pragma unroll
            for (uint32_t i = 0; i < D / 4; i++) {
                sums[i / 2][2 * r + i % 2] *= keep;
            }
        }
#pragma unroll
        for (uint32_t k = 0; k < KEYS / 16; k++) {
            uint32_t weights[4];
#pragma unroll
            for (uint32_t i = 0; i < 4; i++) {
                weights[i] = pack<T>(scores[2 * k + i / 2][i % 2 * 2], scores[2 * k + i / 2][i % 2 * 2 + 1]);
            }
#pragma unroll
            for (uint32_t n = 0; n < D / 16; n++) {
                uint32_t b[4];
                ldmatrix_x4_trans(b, shared_address(&values[(16 * k + lane % 16) * ROW + 16 * n + lane / 16 * 8]));
                mma<T>(sums[2 * n], weights, b[0], b[1]);
                mma<T>(sums[2 * n + 1], weights, b[2], b[3]);
            }
        }
    }
#pragma unroll
    for (uint32_t r = 0; r < 2; r++) {
        const float factor = 1.0f / warp_reduce_sum(total[r], 4);
        T *const out = static_cast<T *>(p.out) + (uint64_t(tile.first + query[r]) * p.heads + head) * d + col;
#pragma unroll
        for (uint32_t n = 0; n < D / 8; n++) {
            if (own + 8 * r < tile.rows && 8 * n < d) {
                *reinterpret_cast<uint32_t *>(out + 8 * n) = pack<T>(sums[n][2 * r] * factor, sums[n][2 * r + 1] * factor);
            }
        }
    }
}

template <class T> __device__ __forceinline__ void attend_packed_d32(const AttendPacked &p) { attend_packed<T, 32>(p); }
template <class T> __device__ __forceinline__ void attend_packed_d64(const AttendPacked &p) { attend_packed<T, 64>(p); }
template <class T> __device__ __forceinline__ void attend_packed_d128(const AttendPacked &p) { attend_packed<T, 128>(p); }
template <class T> __device__ __forceinline__ void attend_packed_d256(const AttendPacked &p) { attend_packed<T, 256>(p); }

} // namespace distkv

// Grid: query tiles along x, heads along y; 2 * PACKED_TILE_QUERIES threads.
DISTKV_KERNELS(attend_packed_d32, AttendPacked, 128)
DISTKV_KERNELS(attend_packed_d64, AttendPacked, 128)
DISTKV_KERNELS(attend_packed_d128, AttendPacked, 128)
DISTKV_KERNELS(attend_packed_d256, AttendPacked, 128)
