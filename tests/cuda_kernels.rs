//! Checks the ptxas reports of the embedded CUDA kernels: no register spills on Hopper, the main target, and only small
//! ones on other architectures.

use distkv_cuda::images::{IMAGES, WITHOUT_KERNELS};

/// The ptxas statistics of one kernel for one architecture.
struct Kernel<'a> {
    name: &'a str,
    arch: &'a str,
    stack: u32,
    spills: u32,
    registers: u32,
}

fn number(text: &str, before: &str) -> Option<u32> {
    text.split(before).next()?.rsplit([' ', ',']).find(|word| !word.is_empty())?.parse().ok()
}

fn kernels(report: &str) -> Vec<Kernel<'_>> {
    let mut found = Vec::new();
    let mut name = None;
    let mut stack = 0;
    let mut spills = 0;
    for line in report.lines() {
        if let Some(rest) = line.split("Compiling entry function '").nth(1) {
            let mut words = rest.split('\'');
            name = Some((words.next().unwrap_or_default(), words.nth(1).unwrap_or_default()));
        } else if line.contains("bytes stack frame") {
            stack = number(line, " bytes stack frame").expect("ptxas reports the stack size");
            spills = number(line, " bytes spill stores").expect("ptxas reports the spill size");
        } else if line.contains("Used ") && line.contains(" registers") {
            let registers = number(line, " registers").expect("ptxas reports the register count");
            if let Some((name, arch)) = name.take() {
                found.push(Kernel { name, arch, stack, spills, registers });
            }
        }
    }
    found
}

/// Bytes that a kernel may spill on architectures other than Hopper.
const MAX_SPILL_BYTES: u32 = 128;

#[test]
fn no_kernel_spills() {
    assert!(!IMAGES.is_empty(), "this build has no CUDA kernels: {WITHOUT_KERNELS}");
    let mut count = 0;
    for image in IMAGES {
        let found = kernels(image.report);
        assert!(!found.is_empty(), "{}: no kernel in the ptxas report {:?}", image.name, image.report);
        for kernel in found {
            let Kernel { name, arch, stack, spills, registers } = kernel;
            let limit = if arch == "sm_90a" { 0 } else { MAX_SPILL_BYTES };
            assert!(spills <= limit, "{name} for {arch} spills {spills} bytes");
            assert!(stack <= limit, "{name} for {arch} uses {stack} bytes of stack");
            assert!(registers <= 255, "{name} for {arch}: {registers} registers");
            count += 1;
        }
    }
    assert!(count > 100, "only {count} kernels were compiled");
}

/// ptxas only warns when it makes each wgmma wait for the previous one, which leaves the tensor cores idle.
#[test]
fn no_wgmma_is_serialized() {
    assert!(!IMAGES.is_empty(), "this build has no CUDA kernels: {WITHOUT_KERNELS}");
    let lines = IMAGES.iter().flat_map(|image| image.report.lines());
    let warnings: Vec<_> = lines.filter(|line| line.contains("instructions are serialized")).collect();
    assert!(warnings.is_empty(), "{warnings:#?}");
}
