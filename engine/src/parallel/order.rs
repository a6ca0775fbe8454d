//! What the leader tells its followers, and what they report.

use distkv_fabric::Address;

use super::page_tables::PageTables;
use super::sampling::Request;
use super::step::{self, Limits, Step, ensure};
use crate::codec::{DecodeError, Reader, Result, WriteExt};
use crate::control::row::{MAX_ADDRESS, MAX_ADDRESSES};
use crate::device::SampleRequest;
use crate::kv::rblock::{BlockIndex, InstanceId, LoanId};
use crate::kv::step::StepInput;
use crate::kv::table::BlockRef;
use crate::lane::debtor::{BlockMove, RemotePart};
use crate::lane::wire::{Placement, PlanEntry};
use crate::schedule::migration::Fetch;

const MAX_REASON_BYTES: usize = 1 << 16;

/// A follower does on its lanes what the leader does on its own. It answers `Open`, `Write`, `Land` and `Step` with the
/// [`Losses`] since its last report.
#[derive(Debug)]
pub(super) enum Order {
    /// A loan was granted, so a lane is needed.
    Open(InstanceId, Vec<Address>),
    Close(InstanceId),
    Write(Vec<BlockMove>),
    Place(Vec<BlockMove>),
    Fetch(Fetch),
    /// Ends the fetch with this ticket, by copying it to a block or discarding it.
    Land(u64, Option<BlockIndex>),
    Step {
        step: Step,
        parts: Vec<RemotePart>,
        streaming: Vec<BlockMove>,
    },
    /// The last stage sends its logits of the latest step, and with `true` the final hidden states.
    Logits(bool),
    /// The last stage's first rank samples from the latest step, and sends the tokens.
    Sample(Vec<Request>),
}

/// Lost creditors, and why.
pub(super) type Losses = Vec<(InstanceId, String)>;

pub(super) fn open(creditor: InstanceId, addresses: &[&Address]) -> Vec<u8> {
    let mut out = vec![0];
    out.put_u64(creditor.0);
    out.put_list(addresses, |out, address| out.put_bytes(address.0.as_bytes()));
    out
}

pub(super) fn close(creditor: InstanceId) -> Vec<u8> {
    let mut out = vec![1];
    out.put_u64(creditor.0);
    out
}

pub(super) fn write(moves: &[BlockMove]) -> Vec<u8> {
    with_moves(2, moves)
}

pub(super) fn place(moves: &[BlockMove]) -> Vec<u8> {
    with_moves(3, moves)
}

pub(super) fn fetch(fetch: &Fetch) -> Vec<u8> {
    let mut out = vec![5];
    [fetch.ticket, fetch.creditor.0].into_iter().for_each(|value| out.put_u64(value));
    [fetch.loan.0, fetch.epoch, fetch.block].into_iter().for_each(|value| out.put_u32(value));
    out
}

pub(super) fn land(ticket: u64, to: Option<BlockIndex>) -> Vec<u8> {
    let mut out = vec![6];
    out.put_u64(ticket);
    out.put_option(&to, |out, block| out.put_u32(*block));
    out
}

/// The beginning of a step's order, which [`finish_step`] completes.
pub(super) fn begin_step(parts: &[RemotePart], streaming: &[BlockMove]) -> Vec<u8> {
    let mut out = with_moves(4, streaming);
    out.put_list(parts, |out, part| {
        out.put_u64(part.creditor.0);
        out.put_u32(part.rows.start);
        part.entry.encode(out);
    });
    out
}

pub(super) fn finish_step(mut out: Vec<u8>, step: &StepInput<'_>, tables: &mut PageTables) -> Vec<u8> {
    step::encode(&mut out, step, tables);
    out
}

pub(super) fn logits(with_hidden: bool) -> Vec<u8> {
    vec![7, with_hidden.into()]
}

pub(super) fn sample(requests: &[SampleRequest<'_>]) -> Vec<u8> {
    let mut out = vec![8];
    out.put_list(requests, Request::encode);
    out
}

fn with_moves(kind: u8, moves: &[BlockMove]) -> Vec<u8> {
    let mut out = vec![kind];
    out.put_list(moves, |out, moved| {
        out.put_u64(moved.creditor.0);
        out.put_u32(moved.local);
        moved.placement.encode(out);
    });
    out
}

impl Order {
    /// Accepts only an order that stays within `limits`.
    pub fn decode(bytes: &[u8], limits: &Limits, tables: &mut PageTables) -> Result<Self> {
        let mut r = Reader::new(bytes);
        let address = |r: &mut Reader<'_>| r.text("address", MAX_ADDRESS).map(Address);
        let order = match r.u8()? {
            0 => Self::Open(InstanceId(r.u64()?), r.list("addresses", MAX_ADDRESSES, 4, address)?),
            1 => Self::Close(InstanceId(r.u64()?)),
            2 => Self::Write(moves(&mut r, limits)?),
            3 => Self::Place(moves(&mut r, limits)?),
            4 => {
                let (streaming, parts) = (moves(&mut r, limits)?, r.list("remote parts", usize::MAX, 24, part)?);
                let step = Step::decode(r.rest(), limits, tables)?;
                check_parts(&parts, step.input().tokens.len())?;
                return Ok(Self::Step { step, parts, streaming });
            }
            5 => {
                let (ticket, creditor, loan) = (r.u64()?, InstanceId(r.u64()?), LoanId(r.u32()?));
                // Only the leader's scheduler uses the sequence and the destination.
                let (seq, local) = (0, BlockRef { index: 0, generation: 0 });
                Self::Fetch(Fetch { ticket, seq, creditor, loan, epoch: r.u32()?, block: r.u32()?, local })
            }
            6 => {
                let (ticket, to) = (r.u64()?, r.option(Reader::u32)?);
                ensure(to.is_none_or(|block| block < limits.blocks), "a fetched block is outside the pool")?;
                Self::Land(ticket, to)
            }
            7 => Self::Logits(r.bool()?),
            8 => Self::Sample(r.list("sampling requests", limits.logits, 40, Request::decode)?),
            _ => return Err(DecodeError::Invalid("an unknown order")),
        };
        r.finish().map(|()| order)
    }
}

fn moves(r: &mut Reader<'_>, limits: &Limits) -> Result<Vec<BlockMove>> {
    r.list("moves", usize::MAX, 12 + Placement::BYTES, |r| {
        let moved = BlockMove { creditor: InstanceId(r.u64()?), local: r.u32()?, placement: Placement::decode(r)? };
        ensure(moved.local < limits.blocks, "a moved block is outside the pool").map(|()| moved)
    })
}

fn part(r: &mut Reader<'_>) -> Result<RemotePart> {
    let (creditor, first, entry) = (InstanceId(r.u64()?), r.u32()?, PlanEntry::decode(r)?);
    Ok(RemotePart { creditor, half: 0, rows: first..first.saturating_add(entry.rows), entry })
}

/// Each creditor gets a row at most once, so that its queries fit its mailbox.
fn check_parts(parts: &[RemotePart], rows: usize) -> Result<()> {
    let mut ends = std::collections::BTreeMap::new();
    parts.iter().try_for_each(|part| {
        let previous_end = ends.insert(part.creditor, part.rows.end).unwrap_or(0);
        let is_valid = previous_end <= part.rows.start && !part.rows.is_empty() && part.rows.end as usize <= rows;
        ensure(is_valid, "the rows of a remote part are not in the step")
    })
}

pub(super) fn encode_losses(losses: &Losses) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_list(losses, |out, (creditor, reason)| {
        out.put_u64(creditor.0);
        out.put_bytes(reason.as_bytes());
    });
    out
}

pub(super) fn decode_losses(bytes: &[u8]) -> Result<Losses> {
    let mut r = Reader::new(bytes);
    let losses =
        r.list("losses", usize::MAX, 12, |r| Ok((InstanceId(r.u64()?), r.text("reason", MAX_REASON_BYTES)?)))?;
    r.finish().map(|()| losses)
}
