//! Runs a node from its start to its exit, whether it has no model, one or many.
//!
//! A process first learns its [`Role`] in its job. One that is a node then starts [`Serving`]: it opens its `entrance`,
//! describes the models of its `list`, and lets the `driver` carry out what the node's
//! [state machine](distkv_cluster::residency) decides. The other ranks of an instance are `follower`s. The program
//! supplies the [`Options`].

mod driver;
mod entrance;
mod exit;
mod files;
mod follower;
mod formation;
mod list;
mod load;
mod loaders;
mod options;
mod regroup;
mod report;
mod role;
mod seats;
mod serving;
mod threads;

pub use entrance::Purpose;
pub use list::Entry;
pub use options::{Allotment, Options, Settings, Sizes};
pub use role::Role;
pub use serving::{Interrupt, Serving, serve};
pub use threads::{runtime, within};
