// Entry points of the GEMM chain for 4-bit weights, with quantization groups of 32 and 16.
#include "gemm/chain.cuh"

DISTKV_LINEAR_CODES(distkv::Int4By32, codes4_by32)
DISTKV_LINEAR_CODES(distkv::Int4By16, codes4_by16)
