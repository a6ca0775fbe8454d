// Fake cuBLASLt. Its GEMMs run on the fake driver's streams.
#include <math.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#ifdef __F16C__
#include <immintrin.h>
#endif

#define HANDLE ((void *)0x1000)

// The fake driver's functions. Null if it is not linked in, and nothing is computed then.
int software_compute(void *stream, void (*what)(const void *), const void *arguments, size_t bytes) __attribute__((weak));
int software_settle(void) __attribute__((weak));

struct layout {
    int type; // a cudaDataType
    int groups; // if above 0, the other fields are the device addresses of arrays with so many int32_t
    uint64_t rows, cols;
    int64_t stride; // leading dimension
};

// Scale mode (cuBLASLt's enum values) and scale pointer of each FP8 operand.
struct operation { int modes[2]; const float *scales[2]; };
enum { TENSOR = 0, OUTER = 3, RUNS = 4, BLOCKS = 5 };
enum { E4M3 = 28, EXECUTION_FAILED = 13, NOT_SUPPORTED = 15 };

// D = alpha * A^T * B + beta * C, column-major.
struct gemm {
    struct layout a, b, d;
    struct operation operation;
    const void *from[3];
    void *to;
    float alpha, beta;
};

static float codes[256]; // E4M3 decoding table
__attribute__((constructor)) static void know_codes(void) {
    for (int code = 0; code < 256; code++) {
        const int exponent = code >> 3 & 15;
        const float x = exponent ? ldexpf(8 + (code & 7), exponent - 10) : ldexpf(code & 7, -9);
        codes[code] = (code & 0x7f) == 0x7f ? NAN : code & 0x80 ? -x : x;
    }
}
static float number(const void *from, int type, size_t at) {
    if (type == 0) return ((const float *)from)[at];
#ifdef __F16C__
    if (type == 2) return _cvtsh_ss(((const uint16_t *)from)[at]); // the _Float16 conversion would be a library call
#else
    if (type == 2) return ((const _Float16 *)from)[at];
#endif
    if (type == E4M3) return codes[((const uint8_t *)from)[at]];
    const uint32_t bits = (uint32_t)((const uint16_t *)from)[at] << 16;
    float x;
    memcpy(&x, &bits, 4);
    return x;
}
// The scale of element `k` in column `i` of operand `factor`.
static float scale(const struct operation *operation, int factor, const struct layout *of, size_t i, size_t k) {
    if (of->type != E4M3) return 1;
    const float *scales = operation->scales[factor];
    switch (operation->modes[factor]) {
    case OUTER: return scales[i];
    case RUNS: return scales[k / 128 * of->cols + i];
    case BLOCKS: return scales[i / 128 * ((of->rows + 511) / 512 * 4) + k / 128];
    default: return scales ? *scales : 1;
    }
}
static void put(void *to, int type, size_t at, float x) {
    uint32_t bits;
    memcpy(&bits, &x, 4);
    if (type == 0) ((float *)to)[at] = x;
    else if (type == 2) ((_Float16 *)to)[at] = x;
    else ((uint16_t *)to)[at] = x != x ? 0x7fff : (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
}
// Converts column `i` of an operand to scaled f32.
static void upcast(float *to, const struct gemm *p, int factor, const struct layout *of, size_t i) {
    for (size_t k = 0; k < of->rows; k++)
        to[k] = number(p->from[factor], of->type, i * of->stride + k) * scale(&p->operation, factor, of, i, k);
}
static void multiply(const void *arguments) {
    struct gemm p;
    memcpy(&p, arguments, sizeof p);
    const size_t depth = p.a.rows;
    float *row = malloc((p.b.cols + 1) * depth * sizeof *row), *columns = row + depth;
    for (size_t j = 0; j < p.b.cols; j++) upcast(columns + j * depth, &p, 1, &p.b, j);
    for (size_t i = 0; i < p.a.cols; i++) {
        upcast(row, &p, 0, &p.a, i);
        for (size_t j = 0; j < p.b.cols; j++) {
            const float *column = columns + j * depth;
            float sums[16] = {0}, sum = 0;
            size_t k = 0;
            for (; k + 16 <= depth; k += 16)
                for (int lane = 0; lane < 16; lane++) sums[lane] += row[k + lane] * column[k + lane];
            for (; k < depth; k++) sum += row[k] * column[k];
            for (int lane = 0; lane < 16; lane++) sum += sums[lane];
            const size_t at = j * p.d.stride + i;
            put(p.to, p.d.type, at, p.alpha * sum + (p.beta ? p.beta * number(p.from[2], p.d.type, at) : 0));
        }
    }
    free(row);
}

size_t cublasLtGetVersion(void) { return atol(getenv("FAKE_CUDA_CUBLASLT") ?: "120901"); }
int cublasLtCreate(void **handle) { *handle = HANDLE; return 0; }
int cublasLtDestroy(void *handle) { return 0; }
int cublasLtMatmulDescCreate(void **operation, int compute, int scale) {
    *operation = calloc(1, sizeof(struct operation));
    return 0;
}
int cublasLtMatmulDescDestroy(void *operation) { free(operation); return 0; }
int cublasLtMatmulDescSetAttribute(struct operation *operation, int attribute, const void *value, size_t size) {
    if (attribute == 15 && getenv("FAKE_CUDA_TRACE")) fprintf(stderr, "cuBLASLt: SM count target %d\n", *(const int *)value);
    if (attribute == 17 || attribute == 18) memcpy(&operation->scales[attribute - 17], value, size);
    if (attribute == 31 || attribute == 32) memcpy(&operation->modes[attribute - 31], value, size);
    return 0;
}
int cublasLtMatrixLayoutCreate(void **layout, int type, uint64_t rows, uint64_t cols, int64_t stride) {
    struct layout *made = malloc(sizeof *made);
    *made = (struct layout){type, 0, rows, cols, stride};
    *layout = made;
    return 0;
}
int cublasLtMatrixLayoutDestroy(void *layout) { free(layout); return 0; }
int cublasLtMatrixLayoutSetAttribute(void *layout, int attribute, const void *value, size_t size) { return 0; }
int cublasLtMatmulPreferenceCreate(void **preference) { *preference = HANDLE; return 0; }
int cublasLtMatmulPreferenceDestroy(void *preference) { return 0; }
int cublasLtMatmulPreferenceSetAttribute(void *preference, int attribute, const void *value, size_t size) { return 0; }
// cuBLASLt's documented FP8 requirements: equal operand types, compatible scale modes, and alignment.
static int supported(const struct operation *operation, const struct layout *a, const struct layout *b) {
    if (a->type != E4M3 && b->type != E4M3) return 1;
    const int *modes = operation->modes;
    if (a->groups) return a->groups == b->groups && modes[0] >= RUNS && modes[1] == RUNS; // the shapes are on the device
    const int blocks = modes[0] == BLOCKS && modes[1] == RUNS || modes[0] == RUNS && modes[1] >= RUNS;
    const uintptr_t addresses = (uintptr_t)operation->scales[0] | (uintptr_t)operation->scales[1];
    return a->type == b->type && (blocks || modes[0] == modes[1] && modes[0] <= OUTER) && addresses % 16 == 0 &&
           a->rows % 16 == 0 && a->stride % 16 == 0 && b->stride % 16 == 0 && a->cols % 16 == 0 &&
           (!blocks || b->cols % 4 == 0);
}
int cublasLtGroupedMatrixLayoutCreate(void **layout, int type, int groups, uint64_t rows, uint64_t cols, int64_t stride) {
    cublasLtMatrixLayoutCreate(layout, type, rows, cols, stride);
    ((struct layout *)*layout)->groups = groups;
    return 0;
}
// A grouped GEMM: every pointer is to a device array of pointers. What cuBLASLt leaves undefined aborts.
static void multiply_groups(const void *arguments) {
    struct gemm all;
    memcpy(&all, arguments, sizeof all);
    for (int i = 0; i < all.a.groups; i++) {
        struct gemm p = all;
        struct layout *const layouts[] = {&p.a, &p.b, &p.d};
        for (int j = 0; j < 3; j++) {
            struct layout *of = layouts[j];
            *of = (struct layout){of->type, 0, ((int32_t *)of->rows)[i], ((int32_t *)of->cols)[i], ((int32_t *)of->stride)[i]};
            p.from[j] = ((void *const *)all.from[j])[i];
            if ((uintptr_t)p.from[j] % 16 || of->cols == 0 || (of->rows | of->cols | of->stride) % 16 || of->stride < of->rows) abort();
        }
        for (int j = 0; j < 2; j++) p.operation.scales[j] = ((float *const *)all.operation.scales[j])[i];
        p.to = ((void **)all.to)[i];
        if (!supported(&p.operation, &p.a, &p.b) || p.a.rows != p.b.rows || p.a.cols != p.d.rows || p.b.cols != p.d.cols) abort();
        multiply(&p);
    }
}
int cublasLtMatmulAlgoGetHeuristic(void *handle, const struct operation *operation, const struct layout *a, const struct layout *b,
                                   void *c, void *d, void *preference, int wanted, void *results, int *found) {
    *found = supported(operation, a, b);
    return *found ? 0 : NOT_SUPPORTED;
}
int cublasLtMatmulAlgoCheck(void *handle, void *operation, void *a, void *b, void *c, void *d, const void *algorithm,
                            void *needs) {
    return 0;
}
int cublasLtMatmul(void *handle, const struct operation *operation, const float *alpha, const void *a, struct layout *a_layout, const void *b,
                   struct layout *b_layout, const float *beta, const void *c, void *c_layout, void *d,
                   struct layout *d_layout, const void *algorithm, void *workspace, size_t size, void *stream) {
    if (!supported(operation, a_layout, b_layout)) return NOT_SUPPORTED;
    if (!software_compute) return 0;
    // cuBLASLt loads kernels lazily, which synchronizes the device. Emulated for every new shape.
    static uint64_t known[1 << 16];
    const uint64_t key = (d_layout->rows * 1000003 + d_layout->cols) * 1000003 + a_layout->rows;
    if (__atomic_exchange_n(&known[key % (1 << 16)], key, __ATOMIC_RELAXED) != key) software_settle();
    const struct gemm gemm = {*a_layout, *b_layout, *d_layout, *operation, {a, b, c}, d, *alpha, *beta};
    // The driver's error codes are not values of cublasStatus_t.
    return software_compute(stream, a_layout->groups ? multiply_groups : multiply, &gemm, sizeof gemm) ? EXECUTION_FAILED : 0;
}
