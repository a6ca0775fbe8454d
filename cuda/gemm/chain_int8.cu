// Linear layers of few rows whose weights are codes of 8 bits, by the elements that share a scale.
#include "gemm/chain.cuh"

DISTKV_LINEAR_CODES(distkv::Codes8By32, codes8_by32)
DISTKV_LINEAR_CODES(distkv::Codes8By16, codes8_by16)
