//! Send queue work requests, and their conversion to `ibv_send_wr`.
#![allow(unsafe_code)]

use std::ptr;

use super::device::Mr;
use super::objects::Window;
use super::sys::*;

/// The operation of a work request.
#[derive(Clone, Copy)]
pub enum Work<'a> {
    /// RDMA WRITE.
    Write {
        address: u64,
        rkey: u32,
        /// If set, the write consumes a receive buffer at the peer and delivers this value in the completion.
        immediate: Option<u32>,
    },
    /// SEND WITH IMMEDIATE, which consumes a receive buffer at the peer.
    Send { immediate: u32 },
    /// Binds a memory window, which lets the peer use its rkey.
    Bind(&'a Window),
}

/// The payload of a work request.
#[derive(Clone, Copy)]
pub enum LocalData<'a> {
    Nothing,
    /// Copied during the call; at most [`Qp::inline`](super::objects::Qp::inline) bytes.
    Inline(&'a [u8]),
    /// Like `Inline`, for registered memory that may be modified concurrently and so cannot be borrowed as a slice.
    InlineFrom {
        mr: &'a Mr,
        offset: u64,
        len: u32,
    },
    /// Read by the NIC until the work request completes.
    Registered {
        mr: &'a Mr,
        offset: u64,
        len: u32,
    },
}

/// A send queue work request.
#[derive(Clone, Copy)]
pub struct WorkRequest<'a> {
    /// The `wr_id`, returned in the completion.
    pub id: u64,
    pub work: Work<'a>,
    pub source: LocalData<'a>,
    /// Generates a completion on success too.
    pub signaled: bool,
}

impl WorkRequest<'_> {
    /// Writes the `ibv_send_wr` to `to` and its scatter/gather entry to `run`.
    ///
    /// # Safety
    /// `run` and `to` are valid for writes.
    #[inline(always)]
    pub(super) unsafe fn write_raw(&self, run: *mut ibv_sge, to: *mut ibv_send_wr, next: *mut ibv_send_wr) {
        let mut send_flags = if self.signaled { IBV_SEND_SIGNALED } else { 0 };
        let (sge, num_sge) = match self.source {
            LocalData::Nothing => (ibv_sge::default(), 0),
            LocalData::Inline(bytes) => {
                send_flags |= IBV_SEND_INLINE;
                (ibv_sge { addr: bytes.as_ptr().addr() as u64, length: bytes.len() as u32, lkey: 0 }, 1)
            }
            LocalData::InlineFrom { mr, offset, len } => {
                send_flags |= IBV_SEND_INLINE;
                (ibv_sge { addr: mr.address() + offset, length: len, lkey: mr.lkey() }, 1)
            }
            LocalData::Registered { mr, offset, len } => {
                (ibv_sge { addr: mr.address() + offset, length: len, lkey: mr.lkey() }, 1)
            }
        };
        let no_target = ibv_wr_target { rdma: ibv_wr_rdma { remote_addr: 0, rkey: 0 } };
        // Only memory window binds use this union; all zeros is a valid value for the other opcodes.
        let mut extra = ibv_wr_extra { tso: ibv_wr_tso { hdr: ptr::null_mut(), hdr_sz: 0, mss: 0 } };
        let (opcode, imm_data, wr) = match self.work {
            Work::Write { address, rkey, immediate } => {
                let wr = ibv_wr_target { rdma: ibv_wr_rdma { remote_addr: address, rkey } };
                match immediate {
                    Some(immediate) => (IBV_WR_RDMA_WRITE_WITH_IMM, immediate.to_be(), wr),
                    None => (IBV_WR_RDMA_WRITE, 0, wr),
                }
            }
            Work::Send { immediate } => (IBV_WR_SEND_WITH_IMM, immediate.to_be(), no_target),
            Work::Bind(window) => {
                extra = ibv_wr_extra { bind_mw: window.bind() };
                (IBV_WR_BIND_MW, 0, no_target)
            }
        };
        // SAFETY: the caller guarantees that both pointers are valid for writes.
        unsafe {
            run.write(sge);
            to.write(ibv_send_wr {
                wr_id: self.id,
                next,
                sg_list: run,
                num_sge,
                opcode,
                send_flags,
                imm_data,
                wr,
                xrc_remote_srqn: 0,
                extra,
            });
        }
    }
}
