// Entry points of the GEMM chain for MXFP4 and NVFP4 weights.
#include "gemm/chain.cuh"

DISTKV_LINEAR_CODES(distkv::Fp4By32, fp4_by32)
DISTKV_LINEAR_CODES(distkv::Fp4By16, fp4_by16)
