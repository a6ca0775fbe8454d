//! The engine: the handle through which requests reach it, and the thread that runs the step loop.

pub(crate) mod backend;
pub mod by_hand;
mod command;
mod decode_queue;
pub mod encoder;
pub mod handle;
mod head_steps;
mod host_loads;
mod images;
mod lost;
mod masks;
mod preparer;
mod queue_limit;
mod requests;
mod results;
mod routing;
mod scores;
mod shared;
mod slots;
pub mod speculation;
mod thread;
mod timing;
mod turn;
mod worker;

pub use command::{Command, ControlPlane, Failure, GrantedLoan, LatestSlack, STEP_NOTICE_INTERVAL, Update};
pub use distkv_schedule::failure::{FinishReason, Rejected, RequestError};
pub use distkv_schedule::fairness::Flow;
pub use distkv_schedule::interface::Counters;
pub use distkv_schedule::tokens::PromptTokens;
pub use handle::{
    BlockStats, EngineHandle, EngineOutput, EngineRequest, EngineStats, EngineStream, InputSpan, Submission, Submit,
};
pub use head_steps::DraftTap;
pub use images::ImageParts;
pub use lost::Lost;
pub use requests::LogitTap;
pub use thread::{Engine, EngineConfig, Intake, Parts, Running};
