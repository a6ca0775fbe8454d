//! The HTTP server over real sockets, with a toy model and a scripted engine.

mod access;
mod accounts;
mod agent_tools;
mod agents;
mod bench;
mod cache;
mod chat;
mod completions;
mod errors;
mod fairness;
mod fields;
pub mod http;
mod lifecycle;
mod limits;
mod long_text;
mod python;
mod real_engine;
mod reply_fields;
mod token_details;
mod token_rules;
mod tools;
pub mod toy;
