// Entry points of the GEMM chain for 4-bit lookup-table weights, with quantization groups of 32 and 16.
#include "gemm/chain.cuh"

DISTKV_LINEAR_CODES(distkv::Lut4By32, places4_by32)
DISTKV_LINEAR_CODES(distkv::Lut4By16, places4_by16)
