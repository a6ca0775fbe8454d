//! Control-plane tests, mostly of several controllers on a simulated network.

mod cases;
mod membership;
mod network;
mod plan;
mod seeds;

use crate::kv::rblock::{KvDtype, KvShape};

fn shape(layers: u32) -> KvShape {
    KvShape { layers, kv_heads: 1, head_dim: 8, block_tokens: 4, dtype: KvDtype::Bf16 }
}
