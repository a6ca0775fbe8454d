//! Prints a command's results. `println!` would panic once a reader such as `head` has closed the pipe.

use std::fmt::Arguments;
use std::io::ErrorKind;

/// What a shell reports for a program that SIGPIPE has ended. It is not 0, because the command has not finished.
const BROKEN_PIPE: i32 = 128 + 13;

/// Like `println!`, but ends the process if stdout cannot be written.
macro_rules! outln {
    ($($argument:tt)+) => { $crate::cli::output::line(format_args!($($argument)+)) };
}
pub(crate) use outln;

pub(crate) fn line(text: Arguments<'_>) {
    match distkv_support::write_stdout(&format!("{text}\n")) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(BROKEN_PIPE),
        Err(error) => {
            _ = super::fail(&anyhow::Error::from(error).context("cannot write to stdout"));
            std::process::exit(1)
        }
    }
}
