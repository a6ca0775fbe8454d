// What differs between builds of the driver. -DARCHITECTURE=80 or 90 names the linked kernels, and -DCUDA_12 leaves out
// the functions that came after CUDA 12.0, or -DCUDA_12_8 those after 12.8. This file is compiled once per build, so it
// includes no large header.
#include <stddef.h>

#include "../cuda_on_cpu/software.h"

const software_kernel *software_kernels;

namespace fake {

extern const int LINKED_ARCHITECTURE = ARCHITECTURE;
int copy_blocks(const char *call, void *const *to, const void *const *from, const size_t *bytes, size_t count, void *stream);
int load_function(void *function);

#ifdef CUDA_12
extern const bool HAS_FUNC_LOAD = false;
#else
extern const bool HAS_FUNC_LOAD = true;

extern "C" int cuFuncLoad(void *function) { return load_function(function); }

extern "C" int cuEventElapsedTime(float *milliseconds, void *from, void *to);
extern "C" int cuEventElapsedTime_v2(float *milliseconds, void *from, void *to) {
    return cuEventElapsedTime(milliseconds, from, to);
}

extern "C" int cuMemcpyBatchAsync(void **to, const void **from, const size_t *bytes, size_t count, const int *attributes,
                                  const size_t *first, size_t sets, size_t *failed_at, void *stream) {
    constexpr int INVALID_VALUE = 1;
    *failed_at = (size_t)-1;
    // An attribute set begins with the source access order, which is required.
    if (!count || !sets || sets > count || first[0] || !attributes[0] || !stream)
        return INVALID_VALUE;
    return copy_blocks("cuMemcpyBatchAsync", to, from, bytes, count, stream);
}

#ifndef CUDA_12_8
extern "C" int cuMemcpyBatchAsync_v2(void **to, const void **from, const size_t *bytes, size_t count,
                                     const int *attributes, const size_t *first, size_t sets, void *stream) {
    size_t failed_at;
    return cuMemcpyBatchAsync(to, from, bytes, count, attributes, first, sets, &failed_at, stream);
}
#endif
#endif

} // namespace fake
