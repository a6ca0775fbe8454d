//! Decisions by the [cost model](crate::control::cost): where a request runs or resumes, how it gets its cached blocks,
//! which instances help with its prompt, and whether a step is split.

pub mod locator;
pub mod resumption;
pub mod routing;
pub mod split;
mod survey;
mod team;
#[cfg(test)]
mod tests;
