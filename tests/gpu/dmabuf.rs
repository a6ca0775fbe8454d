//! Exporting GPU memory as a dmabuf, for an RDMA adapter.

use std::os::fd::AsRawFd;

use distkv_cuda::driver::Context;
use distkv_cuda::{CudaDevice, CudaOptions, Element, ExportableMemory, Feature, Features};
use distkv_kv::rblock::{KvDtype, KvShape};
use rustix::fs::SeekFrom;

use crate::Settings;
use crate::kernels::ordinal;

/// Size of the allocation that is repeatedly exported and freed.
const PIECE: usize = 256 << 20;

/// A whole KV pool can be exported, ranges that are not page-aligned are refused, and nothing leaks. If the driver has
/// no dmabuf support, the error says so.
pub fn export(settings: &Settings) -> Result<String, String> {
    let ordinal = ordinal(settings)?;
    let options = CudaOptions {
        features: Features::BASIC.without(Feature::Graphs),
        ..CudaOptions::new(ordinal, Element::Bf16, 16, 16)
    };
    let device = CudaDevice::new(options).map_err(|e| e.to_string())?;
    // This pool's size is not a multiple of the host's page size.
    let shape = KvShape { layers: 3, kv_heads: 1, head_dim: 80, block_tokens: 16, dtype: KvDtype::Bf16 };
    let pool = device.pool(shape, 33).map_err(|e| e.to_string())?;
    let memory = pool.on_accelerator().ok_or("the pool is not in GPU memory")?;
    let range = memory.for_nic().ok_or("the pool has no range for a NIC")?;
    if range.device_address() != memory.address() || range.bytes() != memory.len() {
        return Err("the range for the NIC differs from the pool's".into());
    }
    range.prepare().map_err(|e| format!("preparing the range for a NIC: {e}"))?;
    let exported = range.export();
    if !device.properties().dma_buf {
        return match exported {
            Ok(_) => Err("the export succeeded although the driver reports no dmabuf support".into()),
            Err(why) if why.to_string().contains("CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED is 0") => {
                Ok(format!("this driver exports no dmabufs, and the error says so: {why}"))
            }
            Err(why) => Err(format!("the error does not name the missing driver feature: {why}")),
        };
    }
    let dmabuf = exported.map_err(|error| error.0)?;
    let page = rustix::param::page_size();
    let size = rustix::fs::seek(&dmabuf.file, SeekFrom::End(0)).map_err(|e| format!("lseek: {e}"))?;
    let stat = rustix::fs::fstat(&dmabuf.file).map_err(|e| format!("fstat: {e}"))?;
    let link = format!("/proc/self/fd/{}", dmabuf.file.as_raw_fd());
    let name = std::fs::read_link(link).map_err(|e| format!("readlink: {e}"))?;
    let whole = dmabuf.len >= memory.len() && dmabuf.len.is_multiple_of(page) && dmabuf.offset == 0;
    if !whole || size as usize != dmabuf.len {
        return Err(format!(
            "a pool of {} bytes gave a file of {size} bytes, with a range of {} bytes at offset {}",
            memory.len(),
            dmabuf.len,
            dmabuf.offset
        ));
    }
    drop(dmabuf);
    // The pool is still usable.
    pool.write(100, b"still here").map_err(|e| e.to_string())?;
    let mut read = [0; 10];
    memory.read(100, &mut read).map_err(crate::text)?;
    if &read != b"still here" {
        return Err(format!("the pool holds {read:?} after its export"));
    }

    let context = Context::open(ordinal).map_err(|e| e.to_string())?;
    let new = || ExportableMemory::new(&context, PIECE, "a piece").map_err(|e| e.to_string());
    let memory = new()?;
    for (at, len) in [(512, page), (0, page + 512), (page / 2, page / 2), (PIECE - page, 2 * page), (0, 0)] {
        match memory.export_part(at, len) {
            Ok(_) => return Err(format!("{len} bytes at the invalid offset {at} were exported")),
            Err(why) if why.to_string().contains("cannot export GPU memory as a dmabuf: ") => {}
            Err(why) => return Err(format!("{len} bytes at offset {at} were not refused by our own check: {why}")),
        }
    }
    let part = memory.export_part(2 << 20, 4 << 20).map_err(|e| format!("exporting a subrange: {e}"))?;
    let part = rustix::fs::seek(&part, SeekFrom::End(0)).map_err(|e| format!("lseek: {e}"))?;
    if part != 4 << 20 {
        return Err(format!("a subrange of 4 MiB gave a file of {part} bytes"));
    }
    drop(memory);
    // The file keeps its memory alive. All of it is freed, whichever is dropped first.
    let before = context.free_memory().map_err(|e| e.to_string())?;
    for first in [true, false].repeat(4) {
        let memory = new()?;
        let file = memory.export_part(0, PIECE).map_err(|e| e.to_string())?;
        if first { drop((file, memory)) } else { drop((memory, file)) }
    }
    let after = context.free_memory().map_err(|e| e.to_string())?;
    if after + PIECE / 2 < before {
        return Err(format!("GPU memory leaked: {before} bytes were free, now {after}"));
    }
    let name = name.display();
    Ok(format!(
        "a pool of {} bytes is exported as {name} of {size} bytes (fstat: {}); subranges work too",
        pool.blocks() as usize * shape.block_bytes(),
        stat.st_size
    ))
}
