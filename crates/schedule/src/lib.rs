//! Decides which tokens each step computes and where their KV is stored. Pure bookkeeping: no device, clock or thread.
//!
//! [`scheduler`] is the entry point, and [`interface`] has its inputs and outputs. Each other module owns one part of
//! the state:
//!
//! | module | state |
//! |---|---|
//! | [`sequence`] | one sequence: its state, and the next four parts |
//! | [`tokens`], [`naming`], [`ngrams`] | its tokens, and the block names and n-grams that the choices of a request share |
//! | [`block_map`] | its blocks: in any pool ([`block_table`]), or never lent ([`local`], [`windows`], `state`, `index`) |
//! | [`progress`], [`gaps`], `flight` | its computed tokens, its missing KV, and its steps that are not committed yet |
//! | [`lookup`], `stem` | what it has found in the prefix cache, and the hits that it shares with others |
//! | `queue`, `waiting`, [`fairness`] | the sequences that are not admitted yet, and their order |
//! | `memory`, [`capacity`], `exclusions` | the local pool, what the cluster can lend, and the outputs to the driver |
//! | `admission` | the prefix cache lookup, and the decision to run, borrow or wait |
//! | `blocked` | what admission saw when it last had to wait |
//! | `affinity` | the contexts that have just ended, and the preference for resident ones |
//! | `loads`, `checkpoint_search` | cached blocks on their way from slower tiers and peers |
//! | [`batch`], `batcher`, `chunk`, [`halves`] | the step, the policy that fills it, its prefill budget, and its split |
//! | `step_time`, [`prompt_cost`] | how long a step may take, and what prompt tokens add to it |
//! | [`cooperative`], [`turn_blocks`] | a long prompt that several instances compute together |
//! | [`migration`], [`relay`], `pace` | planned moves of running sequences |
//! | `replication` | second copies of pinned blocks |
//!
//! `borrowing`, [`claims`], `oversized` and `recovery` are policies over that state, [`locate`] and [`pricing`] ask the
//! cost model, and [`waits`] watches the scheduler from outside. No two files import each other, directly or indirectly.
//!
//! [`tuning`] has the constants of policy, each with the experiment that chose it.
//!
//! An encoder has no KV, so it needs none of this: [`encoding`] fills its steps.

// The markets of the tests are also used by the tests of the planner, in another crate.
#[cfg(test)]
extern crate self as distkv_schedule;

mod admission;
mod affinity;
mod background;
pub mod batch;
mod batcher;
pub mod block_map;
pub mod block_table;
mod blocked;
mod borrowing;
pub mod capacity;
mod checkpoint;
mod checkpoint_search;
mod chunk;
pub mod claims;
pub mod cooperative;
pub mod encoding;
mod exclusions;
pub mod failure;
pub mod fairness;
mod flight;
pub mod gaps;
pub mod halves;
pub mod head;
pub mod images;
mod index;
#[cfg(test)]
mod index_tests;
pub mod interface;
pub mod lendable;
mod loads;
pub mod local;
pub mod locate;
pub mod lookup;
pub mod market;
mod memory;
pub mod migration;
pub mod naming;
pub mod ngrams;
mod oversized;
mod pace;
pub mod planted;
pub mod pricing;
pub mod progress;
pub mod prompt_cost;
mod queue;
mod recovery;
pub mod relay;
mod replication;
pub mod scheduler;
pub mod sequence;
pub mod speculation;
#[cfg(test)]
mod speculation_tests;
mod state;
mod stem;
mod step_time;
pub mod tokens;
pub mod tuning;
pub mod turn_blocks;
mod variants;
mod waiting;
pub mod waits;
pub mod windows;

#[cfg(test)]
mod affinity_tests;
#[cfg(test)]
mod background_tests;
#[cfg(test)]
mod cache_tests;
#[cfg(test)]
mod claim_tests;
#[cfg(test)]
mod encoding_tests;
#[cfg(test)]
mod exclusion_tests;
#[cfg(test)]
mod fairness_tests;
#[cfg(test)]
mod fake_model;
#[cfg(test)]
mod image_tests;
#[cfg(test)]
mod overlap_tests;
#[cfg(test)]
mod oversized_tests;
#[cfg(test)]
mod pricing_tests;
#[cfg(test)]
mod recovery_tests;
#[cfg(test)]
mod serving_tests;
#[cfg(test)]
mod stage_tests;
#[cfg(test)]
mod state_tests;
#[cfg(test)]
mod step_time_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod window_tests;
