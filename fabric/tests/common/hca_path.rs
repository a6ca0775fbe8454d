//! Locates the software HCA library.

/// Returns the library path for `DISTKV_LIBIBVERBS` or `Lib::open`. The library is a Cargo example, so it is built into
/// `examples/`, next to the `deps/` directory that holds the test binary.
pub fn path() -> String {
    let test = std::env::current_exe().expect("the test binary has a path");
    let folder = test.parent().and_then(|deps| deps.parent()).expect("the test binary is in target/*/deps");
    let library = folder.join("examples/libsoftware_hca.so");
    assert!(
        library.exists(),
        "{} is missing: run cargo build -p distkv-fabric --example software_hca",
        library.display()
    );
    library.into_os_string().into_string().expect("the library path is UTF-8")
}
