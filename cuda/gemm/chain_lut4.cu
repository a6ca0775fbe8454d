// Linear layers of few rows whose weights are places in a table, by the elements that share a scale.
#include "gemm/chain.cuh"

DISTKV_LINEAR_CODES(distkv::Places4By32, places4_by32)
DISTKV_LINEAR_CODES(distkv::Places4By16, places4_by16)
