//! Wire format of control messages and datagrams: a version byte, a type byte, then the fields in order.

use super::gossip::MAX_STAMPS;
use super::hints::SLOTS;
use super::message::*;
use super::perf::PerfModel;
use super::rmanager::Pinned;
use super::row::*;
use crate::codec::{DecodeError, Reader, Result, WriteExt};
use crate::kv::name::BlockHash;
use crate::kv::rblock::{InstanceId, LoanId};
use crate::lendable::{Claim, Seniority};

/// Protocol name used in version-mismatch errors.
const PROTOCOL: &str = "control protocol";

const HELLO: u8 = 1;
const HEARTBEAT: u8 = 2;
const HEARTBEAT_ACK: u8 = 3;
const TRY_MOVE: u8 = 4;
const GRANTED: u8 = 5;
const REFUSED: u8 = 6;
const REPAY: u8 = 7;
const REPAID: u8 = 8;
const LAPSED: u8 = 9;
const PIN: u8 = 10;
const PINNED: u8 = 11;
/// Precedes the type byte of another message.
const HOST_TIER: u8 = 12;

const SWIM: u8 = 1;
const DIGEST: u8 = 2;
const ROWS: u8 = 3;
const JOIN: u8 = 4;
const HINTS: u8 = 5;
const HINTS_MISSING: u8 = 6;

impl Reader<'_> {
    fn loan(&mut self) -> Result<(LoanId, u32)> {
        Ok((LoanId(self.u32()?), self.u32()?))
    }

    fn instance(&mut self) -> Result<InstanceId> {
        self.u64().map(InstanceId)
    }

    fn stamp(&mut self) -> Result<Stamp> {
        Ok(Stamp { incarnation: self.u32()?, version: self.u32()? })
    }

    fn row(&mut self) -> Result<Row> {
        Ok(Row {
            instance: self.instance()?,
            stamp: self.stamp()?,
            profile: self.profile()?,
            service: match self.u8()? {
                0 => Service::Serving,
                1 => Service::Draining,
                _ => return Err(DecodeError::Invalid("unknown service state in a ledger row")),
            },
            shape: self.option(Self::shape)?,
            shapeable_bytes: self.u64()?,
            tiers: self.list("tiers", MAX_TIERS, 21, Self::tier)?,
            debts: self.debts()?,
            borrowed: self.u32()?,
            running: self.u32()?,
            waiting: self.u32()?,
            tokens_s: self.u32()?,
            claim: self.option(|r| {
                let seniority = Seniority { arrived_us: r.u64()?, request: r.u64()? };
                Ok(Claim { seniority, blocks: r.u32()?, of: r.u32()?, is_urgent: r.bool()? })
            })?,
            perf: self.option(Self::perf)?,
            links: self.list("links", MAX_LINKS, 16, |r| {
                Ok(LinkRow { peer: r.instance()?, rtt_us: r.u32()?, mb_s: r.u32()? })
            })?,
            host_tier: self.option(|r| {
                Ok(HostTier {
                    usage: r.tier()?,
                    creditor: r.addresses()?,
                    debts: r.debts()?,
                    key_ns: r.option(Self::ns)?,
                    spare: r.u32()?,
                })
            })?,
            backlog: Backlog {
                prefill_rows: self.u64()?,
                prefill_pairs: self.u64()?,
                keys: self.u64()?,
                prefill: self.option(Self::perf)?,
            },
            cleared_at: self.u64()?,
        })
    }

    fn tier(&mut self) -> Result<TierRow> {
        let tier = match self.u8()? {
            0 => Tier::Device,
            1 => Tier::Host,
            _ => return Err(DecodeError::Invalid("unknown memory tier in a ledger row")),
        };
        let (total, free, cached) = (self.u32()?, self.u32()?, self.u32()?);
        Ok(TierRow { tier, total, free, cached, lent: self.u32()?, lend_cap: self.u32()? })
    }

    fn debts(&mut self) -> Result<Vec<Debt>> {
        self.list("debts", MAX_DEBTORS, 12, |r| Ok(Debt { debtor: r.instance()?, blocks: r.u32()? }))
    }

    fn addresses(&mut self) -> Result<Vec<String>> {
        self.list("addresses", MAX_ADDRESSES, 4, |r| r.text("address", MAX_ADDRESS))
    }

    /// Reads a time in ns, bounded so that sums of such times stay finite.
    fn ns(&mut self) -> Result<f32> {
        let ns = Some(f32::from_bits(self.u32()?)).filter(|ns| (0.0..=f32::MAX / 4.0).contains(ns));
        ns.ok_or(DecodeError::Invalid("a time in a performance model is negative or not finite"))
    }

    fn perf(&mut self) -> Result<PerfModel> {
        Ok(PerfModel { fixed_ns: self.ns()?, row_ns: self.ns()?, key_ns: self.ns()? })
    }

    fn profile(&mut self) -> Result<Profile> {
        Ok(Profile {
            role: match self.u8()? {
                0 => Role::Engine,
                1 => Role::Lender,
                _ => return Err(DecodeError::Invalid("unknown instance role in a ledger row")),
            },
            model: self.option(|r| r.array())?,
            host: self.u64()?,
            rank: self.u32()?,
            layout: RankLayout {
                tensor: self.u32()?,
                pipeline: self.u32()?,
                cuts: self.list("ranks", MAX_RANKS, 4, Self::u32)?,
            },
            control: self.list("control addresses", MAX_ADDRESSES, 4, |r| r.text("control address", MAX_ADDRESS))?,
            creditor: self.list("creditor addresses", MAX_ADDRESSES, 4, |r| r.text("creditor address", MAX_ADDRESS))?,
            cache: self.addresses()?,
            http: self.text("http address", MAX_ADDRESS)?,
            peers: self.option(|r| r.text("peer address", MAX_ADDRESS))?,
        })
    }

    fn refusal(&mut self) -> Result<Refusal> {
        Ok(match self.u8()? {
            0 => Refusal::NoRoom,
            1 => Refusal::LendCap,
            2 => Refusal::Shape,
            3 => Refusal::Draining,
            4 => Refusal::Invalid,
            5 => Refusal::NotLending,
            _ => return Err(DecodeError::Invalid("unknown reason for refusing a loan")),
        })
    }

    fn pinned(&mut self) -> Result<Pinned> {
        let (loan, epoch) = self.loan()?;
        Ok(Pinned { loan, epoch, blocks: self.list("pinned blocks", MAX_PINS, 8, |r| Ok((r.u32()?, r.u32()?)))? })
    }

    fn hints(&mut self) -> Result<HintDelta> {
        let (instance, after, version) = (self.instance()?, self.u64()?, self.u64()?);
        let slots = self.list("hints", MAX_HINT_SLOTS, 6, |r| Ok((r.u16()?, r.u32()?)))?;
        if after > version || slots.iter().any(|(slot, _)| usize::from(*slot) >= SLOTS) {
            return Err(DecodeError::Invalid("hints have a reversed version range or a slot outside the table"));
        }
        Ok(HintDelta { instance, after, version, slots })
    }

    /// Reads block ranges, which must be non-empty, ascending and disjoint.
    fn ranges(&mut self) -> Result<Vec<BlockRange>> {
        let mut end = 0;
        self.list("blocks", MAX_RANGES, 8, |r| {
            let range = BlockRange { start: r.u32()?, count: r.u32()? };
            if range.count == 0 || range.start < end {
                return Err(DecodeError::Invalid("granted block ranges are empty, unsorted or overlapping"));
            }
            end = range
                .start
                .checked_add(range.count)
                .ok_or(DecodeError::Invalid("granted block range overflows u32"))?;
            Ok(range)
        })
    }
}

pub(super) fn decode(bytes: &[u8]) -> Result<Message> {
    let mut r = Reader::new(bytes);
    r.version(PROTOCOL, VERSION)?;
    let message = match r.u8()? {
        HELLO => Message::Hello { cluster: r.array()?, instance: r.instance()? },
        HOST_TIER => decode_loan_message(r.u8()?, &mut r)?.for_pool(true),
        kind => decode_loan_message(kind, &mut r)?,
    };
    r.finish()?;
    Ok(message)
}

fn decode_loan_message(kind: u8, r: &mut Reader<'_>) -> Result<Message> {
    Ok(match kind {
        HEARTBEAT => Message::Heartbeat {
            sent_us: r.u64()?,
            loans: r.list("loans", MAX_RENEWALS, 12, |r| {
                let (loan, epoch) = r.loan()?;
                Ok(Renewal { loan, epoch, blocks: r.u32()? })
            })?,
        },
        HEARTBEAT_ACK => Message::HeartbeatAck { sent_us: r.u64()? },
        TRY_MOVE => {
            Message::TryMoveKvCache { ticket: r.u64()?, request: r.u64()?, blocks: r.u32()?, shape: r.shape()? }
        }
        GRANTED => {
            let ticket = r.u64()?;
            let (loan, epoch) = r.loan()?;
            Message::Granted { ticket, loan, epoch, lease_ms: r.u32()?, blocks: r.ranges()? }
        }
        REFUSED => Message::Refused { ticket: r.u64()?, reason: r.refusal()?, free: r.u32()? },
        REPAY => r.loan().map(|(loan, epoch)| Message::Repay { loan, epoch })?,
        REPAID => r.loan().map(|(loan, epoch)| Message::Repaid { loan, epoch })?,
        LAPSED => r.loan().map(|(loan, epoch)| Message::Lapsed { loan, epoch })?,
        PIN => Message::Pin {
            ticket: r.u64()?,
            request: r.u64()?,
            shape: r.shape()?,
            wanted: r.list("blocks to pin", MAX_PINS, 20, |r| Ok((r.u32()?, BlockHash(r.array()?))))?,
        },
        PINNED => Message::Pinned { ticket: r.u64()?, lease_ms: r.u32()?, grant: r.option(Reader::pinned)? },
        _ => return Err(DecodeError::Invalid("unknown control message type")),
    })
}

pub(super) fn decode_packet(bytes: &[u8]) -> Result<Packet> {
    let mut r = Reader::new(bytes);
    r.version(PROTOCOL, VERSION)?;
    let packet = match r.u8()? {
        SWIM => Packet::Swim(r.rest().to_vec()),
        JOIN => Packet::Join { job: r.u64()?, swim: r.rest().to_vec() },
        DIGEST => Packet::Digest(Digest {
            from: r.instance()?,
            until: r.option(Reader::instance)?,
            stamps: r.list("stamps", MAX_STAMPS, 16, |r| Ok((r.instance()?, r.stamp()?)))?,
            is_reply: r.bool()?,
        }),
        ROWS => Packet::Rows(r.list("rows", MAX_ROWS, 8, Reader::row)?),
        HINTS => Packet::Hints(r.hints()?),
        HINTS_MISSING => Packet::HintsMissing { instance: r.instance()?, version: r.u64()? },
        _ => return Err(DecodeError::Invalid("unknown control datagram type")),
    };
    r.finish()?;
    Ok(packet)
}

fn put_loan(out: &mut Vec<u8>, loan: LoanId, epoch: u32) {
    out.put_u32(loan.0);
    out.put_u32(epoch);
}

fn put_stamp(out: &mut Vec<u8>, stamp: Stamp) {
    out.put_u32(stamp.incarnation);
    out.put_u32(stamp.version);
}

fn put_text(out: &mut Vec<u8>, text: &String) {
    out.put_bytes(text.as_bytes());
}

fn put_row(out: &mut Vec<u8>, row: &Row) {
    out.put_u64(row.instance.0);
    put_stamp(out, row.stamp);
    put_profile(out, &row.profile);
    out.put_u8(match row.service {
        Service::Serving => 0,
        Service::Draining => 1,
    });
    out.put_option(&row.shape, |out, shape| out.put_shape(shape));
    out.put_u64(row.shapeable_bytes);
    out.put_list(&row.tiers, put_tier);
    out.put_list(&row.debts, put_debt);
    [row.borrowed, row.running, row.waiting, row.tokens_s].into_iter().for_each(|count| out.put_u32(count));
    out.put_option(&row.claim, |out, claim| {
        out.put_u64(claim.seniority.arrived_us);
        out.put_u64(claim.seniority.request);
        out.put_u32(claim.blocks);
        out.put_u32(claim.of);
        out.put_u8(claim.is_urgent.into());
    });
    out.put_option(&row.perf, put_perf);
    out.put_list(&row.links, |out, link| {
        out.put_u64(link.peer.0);
        out.put_u32(link.rtt_us);
        out.put_u32(link.mb_s);
    });
    out.put_option(&row.host_tier, |out, host| {
        put_tier(out, &host.usage);
        out.put_list(&host.creditor, put_text);
        out.put_list(&host.debts, put_debt);
        out.put_option(&host.key_ns, |out, ns| out.put_f32(*ns));
        out.put_u32(host.spare);
    });
    let Backlog { prefill_rows, prefill_pairs, keys, prefill } = row.backlog;
    [prefill_rows, prefill_pairs, keys].into_iter().for_each(|count| out.put_u64(count));
    out.put_option(&prefill, put_perf);
    out.put_u64(row.cleared_at);
}

fn put_tier(out: &mut Vec<u8>, tier: &TierRow) {
    out.put_u8(match tier.tier {
        Tier::Device => 0,
        Tier::Host => 1,
    });
    [tier.total, tier.free, tier.cached, tier.lent, tier.lend_cap].into_iter().for_each(|count| out.put_u32(count));
}

fn put_debt(out: &mut Vec<u8>, debt: &Debt) {
    out.put_u64(debt.debtor.0);
    out.put_u32(debt.blocks);
}

fn put_perf(out: &mut Vec<u8>, perf: &PerfModel) {
    [perf.fixed_ns, perf.row_ns, perf.key_ns].into_iter().for_each(|ns| out.put_f32(ns));
}

fn put_profile(out: &mut Vec<u8>, profile: &Profile) {
    out.put_u8(match profile.role {
        Role::Engine => 0,
        Role::Lender => 1,
    });
    out.put_option(&profile.model, |out, model| out.put(model));
    out.put_u64(profile.host);
    [profile.rank, profile.layout.tensor, profile.layout.pipeline].into_iter().for_each(|number| out.put_u32(number));
    out.put_list(&profile.layout.cuts, |out, cut| out.put_u32(*cut));
    out.put_list(&profile.control, put_text);
    out.put_list(&profile.creditor, put_text);
    out.put_list(&profile.cache, put_text);
    put_text(out, &profile.http);
    out.put_option(&profile.peers, put_text);
}

/// Encoded size of a ledger row in bytes.
pub(super) fn row_len(row: &Row) -> usize {
    let mut bytes = Vec::with_capacity(512);
    put_row(&mut bytes, row);
    bytes.len()
}

pub(super) fn encode_packet(packet: &Packet, out: &mut Vec<u8>) {
    out.put_u8(VERSION);
    match packet {
        Packet::Swim(bytes) => {
            out.put_u8(SWIM);
            out.put(bytes);
        }
        Packet::Join { job, swim } => {
            out.put_u8(JOIN);
            out.put_u64(*job);
            out.put(swim);
        }
        Packet::Digest(digest) => {
            out.put_u8(DIGEST);
            out.put_u64(digest.from.0);
            out.put_option(&digest.until, |out, until| out.put_u64(until.0));
            out.put_list(&digest.stamps, |out, (instance, stamp)| {
                out.put_u64(instance.0);
                put_stamp(out, *stamp);
            });
            out.put_u8(digest.is_reply.into());
        }
        Packet::Rows(rows) => {
            out.put_u8(ROWS);
            out.put_list(rows, put_row);
        }
        Packet::Hints(delta) => {
            out.put_u8(HINTS);
            [delta.instance.0, delta.after, delta.version].into_iter().for_each(|field| out.put_u64(field));
            out.put_list(&delta.slots, |out, (slot, value)| {
                out.put(&slot.to_le_bytes());
                out.put_u32(*value);
            });
        }
        Packet::HintsMissing { instance, version } => {
            out.put_u8(HINTS_MISSING);
            out.put_u64(instance.0);
            out.put_u64(*version);
        }
    }
}

pub(super) fn encode(message: &Message, out: &mut Vec<u8>) {
    out.put_u8(VERSION);
    put_message(out, message);
}

fn put_pinned(out: &mut Vec<u8>, grant: &Pinned) {
    put_loan(out, grant.loan, grant.epoch);
    out.put_list(&grant.blocks, |out, (index, block)| {
        out.put_u32(*index);
        out.put_u32(*block);
    });
}

fn put_message(out: &mut Vec<u8>, message: &Message) {
    match message {
        Message::Hello { cluster, instance } => {
            out.put_u8(HELLO);
            out.put(cluster);
            out.put_u64(instance.0);
        }
        Message::Heartbeat { sent_us, loans } => {
            out.put_u8(HEARTBEAT);
            out.put_u64(*sent_us);
            out.put_list(loans, |out, renewal| {
                put_loan(out, renewal.loan, renewal.epoch);
                out.put_u32(renewal.blocks);
            });
        }
        Message::HeartbeatAck { sent_us } => {
            out.put_u8(HEARTBEAT_ACK);
            out.put_u64(*sent_us);
        }
        Message::TryMoveKvCache { ticket, request, blocks, shape } => {
            out.put_u8(TRY_MOVE);
            out.put_u64(*ticket);
            out.put_u64(*request);
            out.put_u32(*blocks);
            out.put_shape(shape);
        }
        Message::Granted { ticket, loan, epoch, lease_ms, blocks } => {
            out.put_u8(GRANTED);
            out.put_u64(*ticket);
            put_loan(out, *loan, *epoch);
            out.put_u32(*lease_ms);
            out.put_list(blocks, |out, range| {
                out.put_u32(range.start);
                out.put_u32(range.count);
            });
        }
        Message::Refused { ticket, reason, free } => {
            out.put_u8(REFUSED);
            out.put_u64(*ticket);
            out.put_u8(match reason {
                Refusal::NoRoom => 0,
                Refusal::LendCap => 1,
                Refusal::Shape => 2,
                Refusal::Draining => 3,
                Refusal::Invalid => 4,
                Refusal::NotLending => 5,
            });
            out.put_u32(*free);
        }
        Message::Repay { loan, epoch } => {
            out.put_u8(REPAY);
            put_loan(out, *loan, *epoch);
        }
        Message::Repaid { loan, epoch } => {
            out.put_u8(REPAID);
            put_loan(out, *loan, *epoch);
        }
        Message::Lapsed { loan, epoch } => {
            out.put_u8(LAPSED);
            put_loan(out, *loan, *epoch);
        }
        Message::Pin { ticket, request, shape, wanted } => {
            out.put_u8(PIN);
            out.put_u64(*ticket);
            out.put_u64(*request);
            out.put_shape(shape);
            out.put_list(wanted, |out, (index, hash)| {
                out.put_u32(*index);
                out.put(&hash.0);
            });
        }
        Message::Pinned { ticket, lease_ms, grant } => {
            out.put_u8(PINNED);
            out.put_u64(*ticket);
            out.put_u32(*lease_ms);
            out.put_option(grant, put_pinned);
        }
        Message::HostTier(message) => {
            out.put_u8(HOST_TIER);
            put_message(out, message);
        }
    }
}

#[cfg(test)]
#[path = "codec_tests.rs"]
pub(super) mod tests;
