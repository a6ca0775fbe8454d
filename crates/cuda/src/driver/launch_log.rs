//! Records the names of the kernels that a thread launches, so that a wrong result can be attributed to them.

use std::cell::RefCell;
use std::marker::PhantomData;

thread_local! {
    static NAMES: RefCell<Option<Vec<&'static str>>> = const { RefCell::new(None) };
}

/// While this exists, the launches of its thread are recorded. A thread has one at a time.
pub struct LaunchLog(PhantomData<*const ()>);

impl LaunchLog {
    pub fn start() -> Self {
        NAMES.set(Some(Vec::new()));
        Self(PhantomData)
    }
}

impl Drop for LaunchLog {
    fn drop(&mut self) {
        NAMES.set(None);
    }
}

/// The distinct kernels that this thread has launched since the last call, in launch order. Empty without a
/// [`LaunchLog`].
pub fn take() -> Vec<&'static str> {
    NAMES.with_borrow_mut(|names| names.as_mut().map(std::mem::take).unwrap_or_default())
}

pub(crate) fn record(kernel: &'static str) {
    NAMES.with_borrow_mut(|names| {
        if let Some(names) = names.as_mut().filter(|names| !names.contains(&kernel)) {
            names.push(kernel);
        }
    });
}
