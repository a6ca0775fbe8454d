//! Checks NCCL between the ranks of an instance against values that each rank computes on its host.
#![allow(unsafe_code)]

use distkv_compute::device::{DeviceError, Result};
use distkv_cuda::{BareGpu, Element};
use distkv_fabric::nccl::instance::{DataType, Elements, Operation};

use super::NcclHandle;
use super::teams::Teams;
use crate::share::Layout;

/// Elements per operation. NCCL selects its algorithm and protocol by size: these resemble a decode and a prefill step.
const COUNTS: [usize; 2] = [1000, 1 << 20];
/// A rank's values repeat after this many. It is prime, so that a misplaced chunk shows.
const PERIOD: usize = 251;
/// bf16 holds all integers up to this, so sums are exact in any order.
const MAX_SUM: usize = 256;

/// Opens GPU `ordinal`, joins the communicators as rank `index`, and runs every operation that steps use. All ranks call
/// this together. It blocks forever if one of them hangs or fails, so run it in a process that has a time limit.
///
/// `exchange` is called once, unless this rank fails earlier. It gets the NCCL id on rank 0 and no bytes on the others,
/// and returns rank 0's bytes.
pub fn check_nccl(
    ordinal: usize,
    layout: Layout,
    index: usize,
    exchange: impl FnOnce(Vec<u8>) -> Result<Vec<u8>>,
) -> Result<()> {
    NcclHandle::version()?;
    let gpu = BareGpu::open(ordinal, 2 * COUNTS[1] * size_of::<f32>())?;
    let id = exchange(if index == 0 { Teams::unique_id(layout, 1)? } else { Vec::new() })?;
    let teams = Teams::open(gpu.stream.context(), &id, layout, 1, index, NcclHandle::default())?;
    let mut check = Check { teams, gpu, round: 0, mismatch: None };
    for count in COUNTS {
        check.teams.receive().map_or(Ok(()), |receive| check.run(receive, DataType::F32, count))?;
        if layout.tensor > 1 {
            for data_type in [DataType::F32, DataType::Bf16, DataType::F16] {
                check.run(Operation::Sum, data_type, count)?;
                check.run(Operation::GatherFrom(0), data_type, count / layout.tensor * layout.tensor)?;
                check.run(Operation::ScatterTo(0), data_type, count / layout.tensor * layout.tensor)?;
            }
            check.run(Operation::Gather, DataType::F32, count / layout.tensor * layout.tensor)?;
            check.run(Operation::Broadcast, DataType::U32, count)?;
        }
        check.teams.send().map_or(Ok(()), |send| check.run(send, DataType::F32, count))?;
    }
    check.teams.handle.0.close()?;
    check.mismatch.map_or(Ok(()), |mismatch| Err(DeviceError::System(mismatch)))
}

struct Check {
    // Dropped first: freeing the GPU's memory waits for NCCL's kernels.
    teams: Teams,
    gpu: BareGpu,
    /// Varies the values between the runs of an operation.
    round: usize,
    /// The first wrong result. The check continues after it, because the other ranks would wait.
    mismatch: Option<String>,
}

impl Check {
    /// Runs `operation` eagerly. If steps capture it, also replays it twice from a CUDA graph. This rank's part of
    /// an operation that is not in place follows the array, whatever address `operation` has.
    fn run(&mut self, operation: Operation, data_type: DataType, count: usize) -> Result<()> {
        let enqueue = |Self { teams, gpu, .. }: &Self| {
            assert!(count <= COUNTS[1], "the buffer holds the elements");
            // SAFETY: the buffer is large enough, and only this stream accesses it.
            gpu.communicate(|stream, address| unsafe {
                let operation = match operation {
                    Operation::GatherFrom(_) => Operation::GatherFrom(address + (count * data_type.size()) as u64),
                    Operation::ScatterTo(_) => Operation::ScatterTo(address + (count * data_type.size()) as u64),
                    in_place => in_place,
                };
                teams.enqueue(operation, Elements { address, count, data_type }, stream);
            });
            teams.check()
        };
        self.round = 0;
        self.compare((operation, data_type, count), enqueue)?;
        if !matches!(operation, Operation::Broadcast | Operation::Send(_) | Operation::Receive(_)) {
            self.gpu.stream.begin_capture()?;
            let captured = enqueue(self);
            let graph = self.gpu.stream.end_capture();
            let graph = captured.and(graph)?;
            for round in 1..3 {
                self.round = round;
                self.compare((operation, data_type, count), |check| check.gpu.stream.launch(&graph))?;
            }
        }
        Ok(())
    }

    fn compare(
        &mut self,
        (operation, data_type, count): (Operation, DataType, usize),
        launch: impl FnOnce(&Self) -> Result<()>,
    ) -> Result<()> {
        let Self { teams: Teams { layout, index, .. }, round, .. } = *self;
        let first = index - layout.tensor_rank(index);
        let value = |rank: usize, at: usize| (at * (2 * rank + 1) + 7 * rank + 31 * round) % PERIOD;
        let sum = |ranks: std::ops::Range<usize>| {
            let term = |rank, at| value(rank, at) % (MAX_SUM / layout.tensor + 1);
            encode(data_type, count, |at| ranks.clone().map(|rank| term(rank, at)).sum())
        };
        let of = |rank: usize| sum(rank..rank + 1);
        let len = count / layout.tensor * data_type.size();
        let part = |array: Vec<u8>, rank: usize| array[(rank - first) * len..][..len].to_vec();
        let expected = match operation {
            Operation::Sum => sum(first..first + layout.tensor),
            Operation::Gather | Operation::GatherFrom(_) => {
                (first..first + layout.tensor).flat_map(|rank| part(of(rank), rank)).collect()
            }
            Operation::ScatterTo(_) => [of(index), part(sum(first..first + layout.tensor), index)].concat(),
            Operation::Broadcast => of(first),
            Operation::Send(_) => of(index),
            Operation::Receive(_) => of(index - layout.tensor),
        };
        self.gpu.write(&[of(index), part(of(index), index)].concat())?;
        launch(self)?;
        if self.gpu.read(expected.len())? != expected {
            let mode = if round > 0 { " in a CUDA graph" } else { "" };
            let problem = format!("NCCL gave a wrong result: {operation:?} of {count} {data_type:?} elements{mode}");
            self.mismatch.get_or_insert(problem);
        }
        self.teams.check()
    }
}

/// The bytes of `count` elements, which repeat the first [`PERIOD`] values.
fn encode(data_type: DataType, count: usize, value: impl Fn(usize) -> usize) -> Vec<u8> {
    let bytes = |value: usize| match data_type {
        DataType::U32 => (value as u32).to_ne_bytes().to_vec(),
        DataType::F32 => (value as f32).to_ne_bytes().to_vec(),
        DataType::Bf16 => Element::Bf16.downcast(value as f32).to_ne_bytes().to_vec(),
        DataType::F16 => Element::F16.downcast(value as f32).to_ne_bytes().to_vec(),
    };
    let mut all = (0..PERIOD).map(value).flat_map(bytes).collect::<Vec<_>>().repeat(count.div_ceil(PERIOD));
    all.truncate(count * data_type.size());
    all
}
