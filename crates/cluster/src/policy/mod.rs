//! Decisions by the [cost model](crate::control::cost): where a request runs, how it gets its cached blocks,
//! which instances help with its prompt, and whether a step is split.

mod forecast;
pub mod locator;
pub mod routing;
pub mod split;
mod survey;
mod team;
#[cfg(test)]
pub(crate) mod tests;
