// Linear layers of few rows whose weights are codes of 4 bits, by the elements that share a scale.
#include "gemm/chain.cuh"

DISTKV_LINEAR_CODES(distkv::Codes4By32, codes4_by32)
DISTKV_LINEAR_CODES(distkv::Codes4By16, codes4_by16)
