//! The GPU side of DistAttention: queries, partials and KV between debtor and creditor. The kernels are in
//! `cuda/exchange/`.

pub mod batched_copy;
mod gather;
pub mod holder;
pub mod host_tier;
pub mod inbox;
pub mod lanes;
pub mod responder;
pub mod sm_reserve;
pub mod transfers;
