//! A software HCA (host channel adapter): a `libibverbs` replacement that emulates reliable connections (RC) between
//! the queue pairs (QPs) of one process, for tests on machines without RDMA. Load it by path with `DISTKV_LIBIBVERBS`.
//!
//! Where real devices differ, it implements the strictest behavior, so that code tested on it stays portable:
//!
//! - A send queue slot is freed only when the completion of its work request, or of a later one, has been *polled*. A
//!   receive queue slot is freed when its own completion has been polled (as on mlx5).
//! - Queues have exactly the requested depth. A full completion queue (CQ) drops new completions and raises `CQ_ERR`.
//! - Arming a CQ requests an event for future completions only, not for those already queued.
//! - Destroying a QP removes its unpolled send and receive completions from the CQs (as on mlx5).
//! - A request to an unreachable peer fails once its retries are exhausted, in real time. A request to a peer with no
//!   posted receive is retried (RNR, receiver not ready).
//! - Connecting a RoCE queue pair to a device on another rail blocks for a second, and then fails with `ETIMEDOUT`.
//! - Binding a freed memory window, or binding to a deregistered memory region, moves the QP to the error state. A
//!   region with bound windows cannot be deregistered.
//! - Destroying an object that is in use fails with `EBUSY`. Destruction blocks until the object's events have been
//!   acknowledged.
//!
//! Environment variables, read on first use:
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `SOFTWARE_HCA_ASYNC` | 0 | 1: a background thread executes requests one by one, instead of the posting call |
//! | `SOFTWARE_HCA_DEVICES` | 2 | number of devices |
//! | `SOFTWARE_HCA_INLINE` | 220 | maximum inline data, in bytes |
//! | `SOFTWARE_HCA_WINDOWS` | 1 | 0: no memory windows |
//! | `SOFTWARE_HCA_DMABUFS` | 1 | 0: no dmabuf support; 1: accepts only dmabufs of the software GPU |
//! | `SOFTWARE_HCA_BAR_BYTES` | 4 GiB | larger dmabufs are rejected, as by a GPU with a small BAR |
//! | `SOFTWARE_HCA_KEEP_COMPLETIONS` | 0 | 1: completions outlive their QP, as on rxe (Soft-RoCE) |
//!
//! Tests inject faults through the functions in `knobs`. A panic in this library aborts the process with a message,
//! because `extern "C"` functions do not unwind.

mod addresses;
mod completion;
mod device;
mod engine;
mod event_queue;
mod knobs;
mod memory;
mod queue_pair;
mod receive;
mod slab;
mod state;
mod text;
