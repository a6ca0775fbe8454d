// Entry points of the GEMM chain for 8-bit integer weights, with quantization groups of 32 and 16.
#include "gemm/chain.cuh"

DISTKV_LINEAR_CODES(distkv::Int8By32, codes8_by32)
DISTKV_LINEAR_CODES(distkv::Int8By16, codes8_by16)
