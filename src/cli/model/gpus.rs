//! The GPUs that can be named in `--gpu`, with their published rates.

use distkv_support::Bytes;

#[derive(Clone, Copy, Debug)]
pub struct Gpu {
    pub name: &'static str,
    /// The memory that CUDA reports. It differs a little between drivers.
    pub memory: usize,
    pub memory_bytes_s: f64,
    /// For dense 16-bit matrices.
    pub flops_s: f64,
    /// To the other GPUs of a host, in each direction.
    pub link_bytes_s: f64,
    /// The simulator's preset that has the network and the bus of a host with such GPUs.
    pub host: &'static str,
}

const fn gpu(name: &'static str, mib: usize, [memory_tb_s, tflops_s, link_gb_s]: [f64; 3], host: &'static str) -> Gpu {
    let memory_bytes_s = memory_tb_s * 1e12;
    let flops_s = tflops_s * 1e12;
    let link_bytes_s = link_gb_s * 1e9;
    Gpu { name, memory: mib << 20, memory_bytes_s, flops_s, link_bytes_s, host }
}

static GPUS: [Gpu; 6] = [
    gpu("gh200", 97_280, [4.0, 989.0, 450.0], "h200"),
    gpu("h200", 143_000, [4.8, 989.0, 450.0], "h200"),
    gpu("h100", 81_000, [3.35, 989.0, 450.0], "h200"),
    gpu("a100", 81_000, [2.04, 312.0, 300.0], "a100"),
    gpu("a100-40gb", 40_400, [1.555, 312.0, 300.0], "a100"),
    gpu("l40s", 45_500, [0.864, 362.0, 32.0], "a100"),
];

/// The GPUs of a host, unless an option says otherwise.
pub const HOST_GPUS: usize = 8;

/// `NAME`, or `NAME:SIZE` for one with another size of memory.
pub fn named(text: &str) -> Result<Gpu, String> {
    let (name, size) = text.split_once(':').map_or((text, None), |(name, size)| (name, Some(size)));
    let unknown = || format!("name one of {}, or add its memory as in h100:94GiB", GPUS.map(|gpu| gpu.name).join(", "));
    let gpu = GPUS.into_iter().find(|gpu| gpu.name.eq_ignore_ascii_case(name)).ok_or_else(unknown)?;
    let Some(size) = size else { return Ok(gpu) };
    let memory = size.parse::<Bytes>().ok().map(|size| size.0).filter(|size| (1 << 30..=1 << 42).contains(size));
    Ok(Gpu { memory: memory.ok_or("write the GPU's memory as in h100:94GiB")?, ..gpu })
}

impl Gpu {
    pub fn is_hopper(&self) -> bool {
        matches!(self.name, "h100" | "h200" | "gh200")
    }
}
