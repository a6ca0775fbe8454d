//! The [`Collectives`] of GPUs, through NCCL.
//!
//! Each stage has a communicator for its all-reduces, and the ranks with the same tensor rank have one for the hidden
//! states. All operations run on the stream of the steps, in the same order on every rank, and hidden states only move
//! forward, so waits cannot form a cycle. A send holds up its stream until the next stage receives, but not the host.
//!
//! All-reduces are captured in the CUDA graphs of decode steps. NCCL then needs all ranks of the stage to capture and
//! replay together, which they do if they run the same steps with the same [`settings`]. Hidden states travel outside
//! the graphs and without padding, so stages need not agree on either.
#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_fabric::nccl::instance::{self, Communicators, DataType, Elements, ID_BYTES, Operation, Team};

use super::{Collectives, Layout};
use crate::device::cuda::{Buffer, CudaDevice, Element, RankLinks};
use crate::device::{DeviceError, Result, Storage};

/// One rank's NCCL communicators.
pub struct Nccl {
    layout: Layout,
    index: usize,
    /// `None` without tensor parallelism.
    stage: Option<Arc<Team>>,
    /// `None` with one stage.
    pipeline: Option<Arc<Team>>,
    handle: NcclHandle,
}

/// Lets any thread check and abort a rank's communicators.
#[derive(Clone)]
pub struct NcclHandle(Arc<Communicators>);

impl NcclHandle {
    /// Ends the kernels that wait for other ranks, so that threads that wait for the GPU return. Steps and downloads
    /// then fail with `reason`, unless there was an earlier failure. Does not block.
    pub fn abort(&self, reason: &str) {
        self.0.abort(reason);
    }

    /// The first failure, after which the communicators are aborted. NCCL reports network errors only when it is asked,
    /// and its kernels keep waiting until then. Does not block.
    pub fn failure(&self) -> Option<String> {
        self.0.failure()
    }
}

impl RankLinks for NcclHandle {
    fn failure(&self) -> Option<String> {
        self.0.failure()
    }

    fn close(&self) {
        self.abort("the GPU was closed");
    }
}

/// The numbers of communicators for all-reduces, and for hidden states.
fn communicators(Layout { tensor, pipeline }: Layout) -> [usize; 2] {
    [if tensor > 1 { pipeline } else { 0 }, if pipeline > 1 { tensor } else { 0 }]
}

/// Everything besides the steps that determines a rank's padding, CUDA graphs and data types.
fn settings(device: &CudaDevice) -> [(&'static str, usize); 8] {
    let (options, gpu) = (device.options(), device.properties());
    [
        ("number of SMs", gpu.multiprocessors as usize),
        ("compute capability", (gpu.capability.0 * 10 + gpu.capability.1) as usize),
        ("use of the Hopper kernels", device.kernel_code().is_hopper().into()),
        ("use of f16", (options.element == Element::F16).into()),
        ("maximum rows per step", options.max_rows),
        ("maximum sequences per step", options.max_seqs),
        ("use of CUDA graphs", options.graphs.into()),
        ("batch invariance", options.batch_invariant.into()),
    ]
}

fn check_options(device: &CudaDevice, layout: Layout) -> Result<()> {
    let options = device.options();
    options.allow_experimental("tensor and pipeline parallelism")?;
    let problem = if layout.tensor > 2 && options.batch_invariant {
        "--batch-invariant with a tensor-parallel size above 2, because NCCL's order of summation depends on the batch"
    } else if layout.tensor > 1 && options.lending.reserved_sms > 0 {
        "--reserve-sms with tensor parallelism, because the ranks would not capture their CUDA graphs together"
    } else {
        return Ok(());
    };
    Err(DeviceError::Unsupported(problem.into()))
}

impl Nccl {
    /// Creates the id that all ranks of an instance pass to [`connect`](Self::connect). Whoever knows it can join. This
    /// process must live until they have connected.
    pub fn unique_id(device: &CudaDevice, layout: Layout) -> Result<Vec<u8>> {
        check_options(device, layout)?;
        device.stream().context().bind()?;
        let ids = (0..communicators(layout).iter().sum()).map(|_| instance::unique_id());
        Ok(ids.collect::<std::result::Result<Vec<_>, _>>().map_err(DeviceError::System)?.concat())
    }

    /// Connects rank `index` to the others, for a residual stream of size `hidden`. Waits for them until `is_cancelled`.
    /// NCCL allocates its GPU memory here, so call this before sizing the KV pool.
    pub fn connect(
        device: &mut CudaDevice,
        id: &[u8],
        layout: Layout,
        index: usize,
        hidden: usize,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Self> {
        assert!(index < layout.ranks(), "the layout has this rank");
        check_options(device, layout)?;
        let ([stages, pipelines], (ids, rest)) = (communicators(layout), id.as_chunks::<ID_BYTES>());
        if ids.len() != stages + pipelines || !rest.is_empty() {
            return Err(DeviceError::System(format!("an NCCL id of {} bytes is not for layout {layout}", id.len())));
        }
        device.stream().context().bind()?;
        let (handle, stage, tensor_rank) = (NcclHandle(Arc::default()), layout.stage(index), layout.tensor_rank(index));
        let open = |id: Option<&[u8; ID_BYTES]>, place| {
            id.map(|id| handle.0.open(*id, place, is_cancelled)).transpose().map_err(DeviceError::System)
        };
        let nccl = Self {
            layout,
            index,
            stage: open(ids[..stages].get(stage), (tensor_rank, layout.tensor))?,
            pipeline: open(ids[stages..].get(tensor_rank), (stage, layout.pipeline))?,
            handle,
        };
        device.set_rank_links(Arc::new(nccl.handle()));
        let ready = nccl.compare_settings(device, is_cancelled);
        let ready = ready.and_then(|()| nccl.warm_up(device, hidden, is_cancelled));
        ready.inspect_err(|error| nccl.handle.abort(&error.to_string()))?;
        Ok(nccl)
    }

    pub fn handle(&self) -> NcclHandle {
        self.handle.clone()
    }

    /// See [`NcclHandle::failure`].
    pub fn failure(&self) -> Option<String> {
        self.handle.failure()
    }

    /// Each rank fills one row of a table, and an all-reduce gives them all rows.
    fn compare_settings(&self, device: &mut CudaDevice, is_cancelled: &dyn Fn() -> bool) -> Result<()> {
        let (own, ranks) = (settings(device), self.layout.tensor);
        let (mut table, mut x) = (vec![own.map(|_| 0.0); ranks], device.buffer_f32(ranks, own.len())?);
        table[self.layout.tensor_rank(self.index)] = own.map(|(_, value)| value as f32);
        device.upload(&mut x, table.as_flattened())?;
        self.enqueue(device, Operation::Sum, &x, ranks, is_cancelled);
        self.finish(device, is_cancelled)?;
        device.download(&x, ranks, table.as_flattened_mut())?;
        let mut pairs = table.iter().flat_map(|row| own.iter().zip(row));
        match pairs.find(|((_, own), other)| *own as f32 != **other) {
            None => Ok(()),
            Some(((name, own), other)) => Err(DeviceError::Unsupported(format!(
                "tensor-parallel ranks that differ in their {name} ({own} and {other}), because they must capture the \
                 same CUDA graphs"
            ))),
        }
    }

    /// NCCL selects an algorithm by size, and connects and allocates when it first uses one.
    fn warm_up(&self, device: &mut CudaDevice, hidden: usize, is_cancelled: &dyn Fn() -> bool) -> Result<()> {
        let (max_rows, stage) = (device.options().max_rows, self.layout.stage(self.index));
        let x = device.buffer_f32(max_rows, hidden)?;
        let receive = stage.checked_sub(1).map(Operation::Receive);
        let send = (stage + 1 < self.layout.pipeline).then_some(Operation::Send(stage + 1));
        for rows in (0..=max_rows.next_power_of_two().ilog2()).map(|power| max_rows.min(1 << power)) {
            for operation in [receive, Some(Operation::Sum), send].into_iter().flatten() {
                self.enqueue(device, operation, &x, rows, is_cancelled);
                self.finish(device, is_cancelled)?;
            }
        }
        Ok(())
    }

    fn finish(&self, device: &CudaDevice, is_cancelled: &dyn Fn() -> bool) -> Result<()> {
        let is_done = || device.stream().is_done().map_err(|error| error.to_string());
        self.handle.0.wait(is_cancelled, is_done).map_err(DeviceError::System)
    }

    fn enqueue(
        &self,
        device: &mut CudaDevice,
        operation: Operation,
        x: &Buffer,
        rows: usize,
        is_cancelled: &dyn Fn() -> bool,
    ) {
        let team = match operation {
            // The sum over one rank is what it has.
            Operation::Sum if self.layout.tensor == 1 => return,
            Operation::Sum => &self.stage,
            Operation::Send(_) | Operation::Receive(_) => &self.pipeline,
        };
        let team = team.as_ref().expect("only an instance with several stages passes on hidden states");
        assert!(rows <= x.rows(), "NCCL: too many rows");
        let data_type = match device.options().element {
            _ if x.is_f32() => DataType::F32,
            Element::Bf16 => DataType::Bf16,
            Element::F16 => DataType::F16,
        };
        let elements = Elements { address: x.address(), count: rows * x.cols(), data_type };
        device.communicate(|stream| {
            // SAFETY: `x` holds the elements. Only this stream accesses activations, and freeing them waits for it.
            // A failure is recorded for `failure`.
            let _ = unsafe { self.handle.0.enqueue(team, (operation, elements), stream, is_cancelled) };
        });
    }
}

impl Collectives<CudaDevice> for Nccl {
    fn all_reduce(&mut self, device: &mut CudaDevice, x: &mut Buffer, rows: usize, _: Option<usize>) {
        self.enqueue(device, Operation::Sum, x, rows, &|| false);
    }

    fn receive_hidden(&mut self, device: &mut CudaDevice, x: &mut Buffer, rows: usize) {
        self.enqueue(device, Operation::Receive(self.layout.stage(self.index) - 1), x, rows, &|| false);
    }

    fn send_hidden(&mut self, device: &mut CudaDevice, x: &Buffer, rows: usize) {
        self.enqueue(device, Operation::Send(self.layout.stage(self.index) + 1), x, rows, &|| false);
    }
}
