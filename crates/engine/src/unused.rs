//! The features that this process would use, if its model or an option did not rule them out. Each is reported once, at
//! the start or when it first makes a difference, and `distkv status` lists them all.

use std::sync::{Mutex, PoisonError};

use distkv_support::log::status_line;
use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Unused {
    pub feature: &'static str,
    pub reason: &'static str,
}

static REPORTED: Mutex<Vec<Unused>> = Mutex::new(Vec::new());

pub fn report(feature: &'static str, reason: &'static str) {
    let mut reported = REPORTED.lock().unwrap_or_else(PoisonError::into_inner);
    let unused = Unused { feature, reason };
    if !reported.contains(&unused) {
        reported.push(unused);
        drop(reported);
        status_line(format_args!("{feature} is not used: {reason}"));
    }
}

/// They have been about a model that is unloaded now.
pub fn clear() {
    REPORTED.lock().unwrap_or_else(PoisonError::into_inner).clear();
}

/// In the order in which they were reported.
pub fn all() -> Vec<Unused> {
    REPORTED.lock().unwrap_or_else(PoisonError::into_inner).clone()
}
