//! Checks every struct and constant of `verbs::sys` and `ofi::sys` against the C headers, by generating and running a C
//! program that prints their sizes, offsets and values.
//!
//! Needs a C compiler, libibverbs-dev and libfabric-dev (`scripts/setup --test`); the tests fail without them.

/// Expands to a field's C name: the second argument if given, otherwise the Rust name.
macro_rules! c_name {
    ($name:expr) => {
        $name
    };
    ($name:expr, $other:expr) => {
        $other
    };
}

/// Describes a struct's layout. Omitting a field is a compile error, because the pattern must be exhaustive.
macro_rules! layout {
    ($rust:ident, $c:literal, $extent:ident, { $($field:ident $(= $path:literal)?),* $(,)? }) => {{
        #[allow(dead_code)]
        fn all($rust { $($field: _),* }: &$rust) {}
        let fields = vec![$(crate::layout::Field {
            path: c_name!(stringify!($field) $(, $path)?),
            offset: std::mem::offset_of!($rust, $field),
            size: crate::layout::size_of_field(|s: &$rust| &raw const s.$field),
        }),*];
        crate::layout::Layout { c_type: $c, extent: crate::layout::Extent::$extent, size: std::mem::size_of::<$rust>(), fields }
    }};
}

macro_rules! constants {
    ($($name:ident),* $(,)?) => {
        vec![$((stringify!($name), $name as u64)),*]
    };
}

mod ofi;
mod verbs;

use std::fmt::Write;
use std::process::Command;

use Extent::{Grows, Tail, Whole};

/// The headers to include, each with the Debian package that provides it.
const HEADERS: [(&str, &str); 5] = [
    ("infiniband/verbs.h", "libibverbs-dev"),
    ("rdma/fabric.h", "libfabric-dev"),
    ("rdma/fi_endpoint.h", "libfabric-dev"),
    ("rdma/fi_domain.h", "libfabric-dev"),
    ("rdma/fi_cm.h", "libfabric-dev"),
];

/// The part of a struct's layout that is stable across header versions.
#[derive(Clone, Copy, PartialEq)]
enum Extent {
    /// The size and all offsets are fixed.
    Whole,
    /// Newer headers may append fields, so the C struct may be larger.
    Grows,
    /// Newer headers may prepend fields, so offsets are fixed relative to the end.
    Tail,
}

struct Layout {
    c_type: &'static str,
    extent: Extent,
    size: usize,
    fields: Vec<Field>,
}

struct Field {
    /// The member designator in C, such as `attr.pci`.
    path: &'static str,
    offset: usize,
    size: usize,
}

fn size_of_field<S, F>(_field: fn(&S) -> *const F) -> usize {
    size_of::<F>()
}

/// Compiles and runs a C program that evaluates the expressions, and returns their values in order.
fn evaluate_in_c(expressions: &[String]) -> Vec<u64> {
    let folder = tempfile::tempdir().expect("a temporary directory can be created");
    let source = folder.path().join("layout.c");
    let program = folder.path().join("layout");
    let mut text = String::from("#include <stdio.h>\n");
    for (header, _) in HEADERS {
        writeln!(text, "#include <{header}>").expect("writing to a String cannot fail");
    }
    text.push_str("int main(void) {\n");
    for expression in expressions {
        writeln!(text, "printf(\"%llu\\n\", (unsigned long long)({expression}));").unwrap();
    }
    text.push_str("return 0; }\n");
    std::fs::write(&source, text).expect("the temporary directory is writable");
    let compiler = std::env::var("CC").unwrap_or_else(|_| "cc".into());
    let compiled = Command::new(&compiler).arg(&source).arg("-o").arg(&program).output();
    let compiled = compiled.unwrap_or_else(|e| panic!("no C compiler {compiler} ({e}): run scripts/setup --test"));
    let stderr = String::from_utf8_lossy(&compiled.stderr);
    for (header, package) in HEADERS {
        let missing = stderr.contains(&format!("{header}: No such file"));
        assert!(!missing, "{header} is missing: run scripts/setup --test, or install {package}\n{stderr}");
    }
    assert!(compiled.status.success(), "compilation failed; the headers may lack a listed name\n{stderr}");
    let printed = Command::new(&program).output().expect("the compiled program runs").stdout;
    let printed = String::from_utf8(printed).expect("the output is ASCII");
    printed.lines().map(|line| line.parse().expect("each line is a number")).collect()
}

/// Returns a description of each expression whose value in C differs from the expected one.
fn differences(claims: &[(String, u64)]) -> Vec<String> {
    let expressions: Vec<String> = claims.iter().map(|(expression, _)| expression.clone()).collect();
    let values = evaluate_in_c(&expressions);
    assert_eq!(values.len(), claims.len(), "the C program prints one value per expression");
    let wrong = claims.iter().zip(values).filter(|((_, in_rust), in_c)| in_rust != in_c);
    wrong.map(|((expression, in_rust), in_c)| format!("{expression}: {in_rust} here, {in_c} in C")).collect()
}

/// Converts layouts and constants into pairs of a C expression and its expected value.
fn claims(layouts: Vec<Layout>, constants: Vec<(&str, u64)>) -> Vec<(String, u64)> {
    let mut claims = Vec::new();
    for layout in layouts {
        let c = layout.c_type;
        match layout.extent {
            Whole => claims.push((format!("sizeof({c})"), layout.size as u64)),
            Grows => claims.push((format!("sizeof({c}) >= {}", layout.size), 1)),
            Tail => {}
        }
        for field in layout.fields {
            claims.push((format!("sizeof((({c} *)0)->{})", field.path), field.size as u64));
            if layout.extent == Tail {
                let distance = layout.size - field.offset;
                claims.push((format!("sizeof({c}) - offsetof({c}, {})", field.path), distance as u64));
            } else {
                claims.push((format!("offsetof({c}, {})", field.path), field.offset as u64));
            }
        }
    }
    claims.extend(constants.into_iter().map(|(name, value)| (name.to_string(), value)));
    claims
}

#[test]
fn mismatch_is_detected() {
    let wrong = [("sizeof(struct ibv_sge)".to_string(), 17), ("offsetof(struct ibv_sge, lkey)".to_string(), 12)];
    assert_eq!(differences(&wrong), ["sizeof(struct ibv_sge): 17 here, 16 in C"]);
}
