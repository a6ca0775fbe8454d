//! Locates the software HCA library, and other files that Cargo builds as examples.

use std::path::PathBuf;

/// Returns the library path for `DISTKV_LIBIBVERBS` or `Lib::open`.
pub fn path() -> String {
    example("libsoftware_hca.so").into_os_string().into_string().expect("the library path is UTF-8")
}

/// The folder of a profile has `examples/` and, further down, this test's binary.
pub fn example(file: &str) -> PathBuf {
    let test = std::env::current_exe().expect("the test binary has a path");
    let found = test.ancestors().map(|folder| folder.join("examples").join(file)).find(|path| path.exists());
    found.unwrap_or_else(|| panic!("{file} is missing: run cargo build --workspace --examples"))
}
