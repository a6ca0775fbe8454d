//! The [`Collectives`] of GPUs, through NCCL.
//!
//! All operations run on the stream of the steps, in the same order on every rank, and hidden states only move forward,
//! so waits cannot form a cycle. A send holds up its stream until the next stage receives, but not the host.
//!
//! Collectives are captured in the CUDA graphs of decode steps. NCCL then needs all ranks of the stage to capture and
//! replay together, so they [agree](GraphPeers) on it in each step. Hidden states travel outside the graphs and without
//! padding, so stages need not agree on either.
#![allow(unsafe_code)]

mod check;
mod teams;

use std::sync::Arc;

use distkv_compute::device::{DeviceError, LayerKernels, PartOrder, Result, Storage};
use distkv_cuda::{Buffer, CudaDevice, Element, Feature, Part, RankLinks};
pub use distkv_cuda::{GraphPeers, GraphState};
use distkv_fabric::nccl::instance::{self, Communicators, DataType, Elements, Operation};

use self::teams::Teams;
use super::{Collectives, GatheredLogits, Layout, Parts};

pub use self::check::check_nccl;

const CLOSED: &str = "the GPU was closed";

/// One rank's NCCL communicators.
pub struct Nccl {
    teams: Teams,
    /// Without them, the ranks of a stage must never differ in their CUDA graphs.
    pub graph_peers: Option<Arc<dyn GraphPeers>>,
}

/// Lets any thread check and abort a rank's communicators.
#[derive(Clone, Default)]
pub struct NcclHandle(Arc<Communicators>);

impl NcclHandle {
    /// Loads NCCL and returns its version. Fails if it is missing or too old.
    pub fn version() -> Result<String> {
        Ok(instance::version()?.to_string())
    }

    /// Ends the kernels that wait for other ranks, so that threads that wait for the GPU return. Steps and downloads
    /// then fail with `reason`, unless there was an earlier failure. Does not block, and does not interrupt a call in
    /// which NCCL connects to a peer.
    pub fn abort(&self, reason: &str) {
        self.0.abort(reason);
    }

    /// The first failure, after which the communicators are aborted. NCCL reports network errors only when it is asked,
    /// and its kernels keep waiting until then. Does not block.
    ///
    /// Closing the device is no failure. If an error has caused that, the device's owner is about to report the error.
    pub fn failure(&self) -> Option<String> {
        self.0.failure().filter(|failure| failure != CLOSED)
    }
}

impl RankLinks for NcclHandle {
    fn failure(&self) -> Option<String> {
        self.0.failure()
    }

    fn close(&self) {
        self.abort(CLOSED);
    }
}

/// Everything besides the steps that determines a rank's padding, CUDA graphs and data types.
fn settings(device: &CudaDevice) -> [(&'static str, usize); 8] {
    let options = device.options();
    let gpu = device.properties();
    [
        ("number of SMs", gpu.multiprocessors as usize),
        ("compute capability", (gpu.capability.0 * 10 + gpu.capability.1) as usize),
        ("use of the Hopper kernels", device.kernel_code().is_hopper().into()),
        ("use of f16", (options.element == Element::F16).into()),
        ("maximum rows per step", options.max_rows),
        ("maximum sequences per step", options.max_seqs),
        ("use of CUDA graphs", options.features.has(Feature::Graphs).into()),
        ("batch invariance", options.batch_invariant.into()),
    ]
}

fn check_options(device: &CudaDevice, layout: Layout) -> Result<()> {
    let options = device.options();
    let problem = if layout.tensor > 2 && options.batch_invariant {
        "--batch-invariant with a tensor-parallel size above 2, because NCCL's order of summation depends on the batch"
    } else if layout.tensor > 1 && options.lending.reserved_sms > 0 {
        "--reserve-sms with tensor parallelism, because all ranks would capture their CUDA graphs again whenever one lends"
    } else {
        return Ok(());
    };
    Err(DeviceError::Unsupported(problem.into()))
}

impl Nccl {
    /// Creates the id that all ranks of an instance pass to [`connect`](Self::connect). Any process that knows it can
    /// join. This process must live until they have connected. Groups of `token_ranks` ranks
    /// [divide the tokens](super::Share::token_part).
    pub fn unique_id(device: &CudaDevice, (layout, token_ranks): (Layout, usize)) -> Result<Vec<u8>> {
        check_options(device, layout)?;
        device.stream().context().bind()?;
        Teams::unique_id(layout, token_ranks)
    }

    /// Connects rank `index` to the others, for a residual stream of size `hidden`. This blocks forever if one of them
    /// hangs, so a watchdog with `handle` must end the process. NCCL allocates its GPU memory here, so call this before
    /// sizing the KV pool.
    pub fn connect(
        device: &mut CudaDevice,
        id: &[u8],
        (layout, token_ranks): (Layout, usize),
        index: usize,
        hidden: usize,
        handle: NcclHandle,
    ) -> Result<Self> {
        check_options(device, layout)?;
        device.stream().context().bind()?;
        let teams = Teams::open(device.stream().context(), id, layout, token_ranks, index, handle.clone())?;
        let nccl = Self { teams, graph_peers: None };
        device.set_rank_links(Arc::new(handle.clone()));
        let ready = nccl.compare_settings(device).and_then(|()| nccl.warm_up(device, hidden, token_ranks));
        ready.inspect_err(|error| handle.abort(&error.to_string()))?;
        Ok(nccl)
    }

    /// Each rank fills one row of a table, and an all-reduce gives them all rows.
    fn compare_settings(&self, device: &mut CudaDevice) -> Result<()> {
        let own = settings(device);
        let ranks = self.teams.layout.tensor;
        let mut table = vec![own.map(|_| 0.0); ranks];
        let mut x = device.buffer_f32(ranks, own.len())?;
        table[self.teams.layout.tensor_rank(self.teams.index)] = own.map(|(_, value)| value as f32);
        device.upload(&mut x, table.as_flattened())?;
        self.enqueue(device, Operation::Sum, &x, ranks);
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
    fn warm_up(&self, device: &mut CudaDevice, hidden: usize, token_ranks: usize) -> Result<()> {
        let max_rows = device.options().max_rows;
        let x = device.buffer_f32(max_rows, hidden)?;
        let mut collectives = vec![Operation::Sum, Operation::Gather, Operation::Broadcast];
        let own = (token_ranks > 1).then(|| device.buffer_f32(max_rows, hidden.div_ceil(token_ranks))).transpose()?;
        collectives.extend(
            own.iter().flat_map(|own| [Operation::GatherFrom, Operation::ScatterTo].map(|it| it(own.address()))),
        );
        for rows in (0..=max_rows.next_power_of_two().ilog2()).map(|power| max_rows.min(1 << power)) {
            for operation in
                self.teams.receive().into_iter().chain(collectives.iter().copied()).chain(self.teams.send())
            {
                self.enqueue(device, operation, &x, rows);
                device.stream().synchronize()?;
                self.teams.check()?;
            }
        }
        Ok(())
    }

    fn enqueue(&self, device: &mut CudaDevice, operation: Operation, x: &Buffer, rows: usize) {
        assert!(rows <= x.rows(), "NCCL: too many rows");
        let data_type = match device.options().element {
            _ if x.is_f32() => DataType::F32,
            Element::Bf16 => DataType::Bf16,
            Element::F16 => DataType::F16,
        };
        let elements = Elements { address: x.address(), count: rows * x.cols(), data_type };
        // SAFETY: `x` holds the elements, and callers name only a part that holds its share of them. Only this stream accesses activations, and freeing them waits for it.
        device.communicate(|stream| unsafe { self.teams.enqueue(operation, elements, stream) });
    }
}

/// # Panics
///
/// Unless this rank's buffer holds its part of `rows` rows.
fn own_address(Parts { place, own, all, staging, .. }: &Parts<'_, CudaDevice>, rows: usize) -> u64 {
    let is_whole = |x: &Buffer| x.cols() == own.cols() * place.count as usize && x.is_f32() == own.is_f32();
    assert!(rows <= own.rows() && is_whole(all) && is_whole(staging), "NCCL: a part does not match its array");
    own.address()
}

impl Collectives<CudaDevice> for Nccl {
    fn announce_step(&mut self, device: &mut CudaDevice) {
        self.graph_peers.iter().for_each(|peers| device.share_next_step(peers.clone()));
    }

    fn all_reduce(&mut self, device: &mut CudaDevice, x: &mut Buffer, rows: usize, _: Option<usize>) {
        self.enqueue(device, Operation::Sum, x, rows);
    }

    /// The parts of a single row need no reordering.
    fn all_gather(&mut self, device: &mut CudaDevice, parts: Parts<'_, CudaDevice>, rows: usize) {
        let operation = Operation::GatherFrom(own_address(&parts, rows));
        let Parts { place, all, staging, .. } = parts;
        if rows == 1 {
            return self.enqueue(device, operation, all, rows);
        }
        self.enqueue(device, operation, staging, rows);
        device.reorder_parts(staging, rows, place.count as usize, PartOrder::ByRow, all);
    }

    fn reduce_scatter(&mut self, device: &mut CudaDevice, parts: Parts<'_, CudaDevice>, rows: usize) {
        let operation = Operation::ScatterTo(own_address(&parts, rows));
        let Parts { place, all, staging, .. } = parts;
        if rows == 1 {
            return self.enqueue(device, operation, all, rows);
        }
        device.reorder_parts(all, rows, place.count as usize, PartOrder::ByPart, staging);
        self.enqueue(device, operation, staging, rows);
    }

    /// The ranks' parts may differ in width, and arrive one after the other instead of side by side.
    fn gather_logits(
        &mut self,
        device: &mut CudaDevice,
        own: &Buffer,
        rows: usize,
        to: &mut GatheredLogits<CudaDevice>,
    ) {
        let GatheredLogits { all, parts, columns, tensor_rank } = &*to;
        let stride = rows * parts.cols() / columns.len();
        let part = |rank: usize| Part { buffer: parts, start: rank * stride, cols: columns[rank].len() };
        device.place_slice(Part::whole(own), rows, 0, part(*tensor_rank));
        self.enqueue(device, Operation::Gather, parts, rows);
        for (rank, columns) in columns.iter().enumerate() {
            device.place_slice(part(rank), rows, columns.start, Part::whole(all));
        }
    }

    fn share_sampled(&mut self, device: &mut CudaDevice) {
        let (address, count) = device.sampled_tokens();
        let elements = Elements { address, count, data_type: DataType::U32 };
        // SAFETY: the device keeps the tokens, and only this stream accesses them.
        device.communicate(|stream| unsafe { self.teams.enqueue(Operation::Broadcast, elements, stream) });
    }

    fn receive_hidden(&mut self, device: &mut CudaDevice, x: &mut Buffer, rows: usize) {
        self.enqueue(device, self.teams.receive().expect("an earlier stage sends hidden states"), x, rows);
    }

    fn send_hidden(&mut self, device: &mut CudaDevice, x: &Buffer, rows: usize) {
        self.enqueue(device, self.teams.send().expect("a later stage receives hidden states"), x, rows);
    }
}
