//! The HTTP server over real sockets, with a toy model and a scripted engine.

mod access;
mod bench;
mod chat;
mod completions;
mod errors;
mod fields;
mod http;
mod life;
mod python;
mod real;
mod tools;
mod toy;
