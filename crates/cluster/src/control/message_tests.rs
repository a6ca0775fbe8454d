//! Round-trip and malformed-input tests for control messages and datagrams.

use distkv_kv::rblock::{InstanceId, KvDtype, KvShape, NodeId};
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::control::perf::PerfModel;
use crate::control::residency_row::{ModelId, ResidencyRow, SeatOf, SeatRow};
use crate::control::row::ListingRow;
use crate::control::row::*;
use distkv_schedule::lendable::{Claim, Seniority};

fn shape() -> impl Strategy<Value = KvShape> {
    let count = 1u32..=4096;
    let size = 1u32..=1024;
    let dtype = prop_oneof![Just(KvDtype::Bf16), Just(KvDtype::F16), Just(KvDtype::F32), Just(KvDtype::Fp8)];
    (count.clone(), size.clone(), size, count, dtype).prop_map(|(layers, kv_heads, head_dim, block_tokens, dtype)| {
        KvShape { layers, kv_heads, head_dim, block_tokens, dtype }
    })
}

fn address() -> impl Strategy<Value = String> {
    "[a-z:/.0-9é]{0,40}"
}

fn addresses() -> impl Strategy<Value = Vec<String>> {
    vec(address(), 0..=MAX_ADDRESSES)
}

fn tier() -> impl Strategy<Value = TierRow> {
    (any::<bool>(), any::<[u32; 5]>()).prop_map(|(device, [total, free, cached, lent, lend_cap])| TierRow {
        tier: if device { Tier::Device } else { Tier::Host },
        total,
        free,
        cached,
        lent,
        lend_cap,
    })
}

fn debts() -> impl Strategy<Value = Vec<Debt>> {
    vec((any::<u64>(), any::<u32>()).prop_map(|(i, blocks)| Debt { debtor: InstanceId(i), blocks }), 0..=MAX_DEBTORS)
}

fn perf() -> impl Strategy<Value = Option<PerfModel>> {
    let times = [0f32..1e9, 0f32..1e9, 0f32..1e9];
    prop::option::of(times.prop_map(|[fixed_ns, row_ns, key_ns]| PerfModel { fixed_ns, row_ns, key_ns }))
}

fn profile() -> BoxedStrategy<Profile> {
    let identity = (any::<bool>(), prop::option::of(any::<[u8; 32]>()), any::<u64>(), any::<u32>());
    let layout = (any::<[u32; 2]>(), vec(any::<u32>(), 0..9)).prop_map(|([tensor, pipeline], cuts)| RankLayout {
        tensor,
        pipeline,
        cuts,
    });
    (identity, layout, addresses(), addresses(), addresses(), address(), prop::option::of(address()))
        .prop_map(|((engine, model, host, rank), layout, control, creditor, cache, http, peers)| {
            let role = if engine { Role::Engine } else { Role::Lender };
            let location = Location { host_name: http.clone(), device: format!("cuda:{rank}") };
            Profile { role, model, host, location, rank, layout, control, creditor, cache, http, peers, updates: None }
        })
        .boxed()
}

fn row() -> BoxedStrategy<Row> {
    let link =
        (any::<u64>(), any::<[u32; 2]>()).prop_map(|(i, n)| LinkRow { peer: InstanceId(i), rtt_us: n[0], mb_s: n[1] });
    let host_tier =
        (tier(), addresses(), debts(), prop::option::of(0f32..1e9)).prop_map(|(usage, creditor, debts, key_ns)| {
            HostTier { spare: usage.cached / 2, usage, creditor, debts, key_ns }
        });
    let backlog = (any::<[u64; 3]>(), perf()).prop_map(|([prefill_rows, prefill_pairs, keys], prefill)| Backlog {
        prefill_rows,
        prefill_pairs,
        keys,
        max_running: (keys as u16).checked_sub(1000),
        remote_wait_us: keys as u32,
        background: distkv_schedule::interface::BackgroundLoad { running: keys as u32, waiting: 7, blocks: 1 },
        prefill,
    });
    let lists = (vec(tier(), 0..=MAX_TIERS), debts(), vec(link, 0..=MAX_LINKS));
    let options = (prop::option::of(shape()), perf(), prop::option::of(host_tier.boxed()));
    (any::<([u32; 7], [u64; 3], bool)>(), profile(), backlog, options, lists)
        .prop_map(|((n, wide, serving), profile, backlog, (shape, perf, host_tier), (tiers, debts, links))| Row {
            instance: InstanceId(wide[0]),
            stamp: Stamp { incarnation: n[0], version: n[1] },
            profile,
            service: if serving { Service::Serving } else { Service::Draining },
            shape,
            is_unloading: !serving && n[0] % 2 == 0,
            index_span: std::num::NonZeroU16::new(wide[2] as u16 % 5),
            others: crate::control::row::OtherModels {
                shapeable_bytes: wide[1],
                guests: Vec::from_iter(shape.zip(host_tier.as_ref()).map(|(shape, host)| {
                    crate::control::row::GuestRow { shape, usage: host.usage, spare: host.spare }
                })),
                is_isolated: wide[1] % 3 == 0,
                is_recalling: wide[1] % 5 == 0,
            },
            tiers,
            debts,
            borrowed: n[2],
            running: n[3],
            waiting: n[4],
            claim: (n[5] % 3 > 0).then(|| Claim {
                seniority: Seniority { arrived_us: wide[1], request: wide[2] },
                blocks: n[5],
                of: n[6],
                is_urgent: n[5] % 3 == 1,
            }),
            tokens_s: n[6],
            perf,
            links,
            host_tier,
            backlog,
            cleared_at: wide[2],
            clear_proof: (n[3] % 2 == 0).then(|| wide[1].to_le_bytes()),
            updates: serving.then_some(crate::control::row::UpdateRow {
                known: wide[1],
                is_applied: n[0] % 2 == 0,
                weights: Some(wide[2]),
            }),
            listing: (n[2] % 2 == 0).then(|| ListingRow { authority: [n[2] as u8; 4], digest: [n[1] as u8; 8] }),
            seat: (n[1] % 3 == 0).then(SeatRow::default),
            seat_of: (n[1] % 3 == 0).then(|| SeatOf { node: NodeId(n[1].into()), port: n[1] as u16 }),
            residency: (n[1] % 2 == 0).then(|| ResidencyRow::fixed(ModelId([n[1] as u8; 6])).into()),
        })
        .boxed()
}

fn packet() -> impl Strategy<Value = Packet> {
    let stamp =
        (any::<u64>(), any::<[u32; 2]>()).prop_map(|(i, n)| (NodeId(i), Stamp { incarnation: n[0], version: n[1] }));
    let digest = (any::<u64>(), prop::option::of(any::<u64>()), vec(stamp, 0..=MAX_STAMPS), any::<bool>()).prop_map(
        |(from, until, stamps, answer)| {
            Packet::Digest(Digest { from: NodeId(from), until: until.map(NodeId), stamps, is_reply: answer })
        },
    );
    let join = (any::<u64>(), vec(any::<u8>(), 0..99)).prop_map(|(job, swim)| Packet::Join { job, swim });
    let hints =
        (any::<[u64; 3]>(), vec((0..SLOTS as u16, any::<u32>()), 0..=MAX_HINT_SLOTS)).prop_map(|([i, a, b], slots)| {
            Packet::Hints(HintDelta { instance: InstanceId(i), after: a.min(b), version: a.max(b), slots })
        });
    let missing = any::<[u64; 2]>().prop_map(|[i, version]| Packet::HintsMissing { node: NodeId(i), version });
    prop_oneof![
        vec(any::<u8>(), 0..99).prop_map(Packet::Swim),
        join,
        digest,
        hints,
        missing,
        vec(row(), 0..4).prop_map(Packet::Rows)
    ]
}

pub(crate) fn message() -> impl Strategy<Value = Message> {
    let hello = any::<([u8; 16], u64)>().prop_map(|(cluster, i)| Message::Hello { cluster, instance: InstanceId(i) });
    let about_loans = (loan_message(), any::<bool>()).prop_map(|(message, host_tier)| message.for_pool(host_tier));
    prop_oneof![1 => hello, 10 => about_loans.boxed()]
}

fn loan_message() -> impl Strategy<Value = Message> {
    let loan = || (any::<u32>().prop_map(LoanId), any::<u32>());
    let refusal = prop_oneof![
        Just(Refusal::NoRoom),
        Just(Refusal::LendCap),
        Just(Refusal::Shape),
        Just(Refusal::Draining),
        Just(Refusal::Invalid),
        Just(Refusal::NotLending),
    ];
    let renewal = (loan(), any::<u32>()).prop_map(|((loan, epoch), blocks)| Renewal { loan, epoch, blocks });
    let ranges = vec((0u32..100, 1u32..100), 0..20).prop_map(|steps| {
        let mut end = 0;
        let next = |(gap, count)| {
            let range = BlockRange { start: end + gap, count };
            end = range.start + count;
            range
        };
        steps.into_iter().map(next).collect::<Vec<_>>()
    });
    let wanted = vec((any::<u32>(), any::<[u8; 16]>().prop_map(BlockHash)), 0..9);
    let pinned =
        (loan(), vec(any::<(u32, u32)>(), 0..9)).prop_map(|((loan, epoch), blocks)| Pinned { loan, epoch, blocks });
    prop_oneof![
        (any::<[u64; 2]>(), shape(), wanted).prop_map(|([ticket, request], shape, wanted)| Message::Pin {
            ticket,
            request,
            shape,
            wanted
        }),
        (any::<u64>(), any::<u32>(), prop::option::of(pinned)).prop_map(|(ticket, lease_ms, grant)| Message::Pinned {
            ticket,
            lease_ms,
            grant
        }),
        (any::<u64>(), vec(renewal, 0..9)).prop_map(|(sent_us, loans)| Message::Heartbeat { sent_us, loans }),
        any::<u64>().prop_map(|sent_us| Message::HeartbeatAck { sent_us }),
        (any::<u64>(), any::<u64>(), any::<u32>(), shape()).prop_map(|(ticket, request, blocks, shape)| {
            Message::TryMoveKvCache { ticket, request, blocks, shape }
        }),
        (any::<u64>(), loan(), any::<u32>(), ranges).prop_map(|(ticket, (loan, epoch), lease_ms, blocks)| {
            Message::Granted { ticket, loan, epoch, lease_ms, blocks }
        }),
        (any::<u64>(), refusal, any::<u32>()).prop_map(|(ticket, reason, free)| Message::Refused {
            ticket,
            reason,
            free
        }),
        loan().prop_map(|(loan, epoch)| Message::Repay { loan, epoch }),
        loan().prop_map(|(loan, epoch)| Message::Repaid { loan, epoch }),
        loan().prop_map(|(loan, epoch)| Message::Lapsed { loan, epoch }),
    ]
}

proptest! {
    #[test]
    fn messages_round_trip(message in message()) {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        prop_assert_eq!(Message::decode(&bytes), Ok(message));
        // Every truncation is an error, and so is a trailing byte.
        for end in 0..bytes.len() {
            prop_assert!(Message::decode(&bytes[..end]).is_err());
        }
        bytes.push(0);
        prop_assert!(Message::decode(&bytes).is_err());
    }

    #[test]
    fn datagrams_round_trip(packet in packet(), damage in vec((any::<prop::sample::Index>(), any::<u8>()), 1..8)) {
        let mut bytes = Vec::new();
        packet.encode(&mut bytes);
        if let Packet::Rows(rows) = &packet {
            prop_assert_eq!(rows.iter().map(Row::encoded_len).sum::<usize>() + 3, bytes.len());
        }
        prop_assert_eq!(Packet::decode(&bytes), Ok(packet));
        for end in 0..bytes.len() {
            prop_assert!(Packet::decode(&bytes[..end]).is_err());
        }
        for (at, value) in damage {
            let at = at.index(bytes.len());
            bytes[at] = value;
        }
        if let Ok(packet) = Packet::decode(&bytes) {
            let mut again = Vec::new();
            packet.encode(&mut again);
            prop_assert_eq!(again, bytes, "the datagram encoding must be canonical");
        }
    }

    #[test]
    fn corrupted_messages_do_not_panic(message in message(), damage in vec((any::<prop::sample::Index>(), any::<u8>()), 1..8)) {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        for (at, value) in damage {
            let at = at.index(bytes.len());
            bytes[at] = value;
        }
        if let Ok(message) = Message::decode(&bytes) {
            let mut again = Vec::new();
            message.encode(&mut again);
            prop_assert_eq!(again, bytes, "the message encoding must be canonical");
        }
    }

    #[test]
    fn random_bytes_do_not_panic(mut bytes in vec(any::<u8>(), 0..300), kind in 0u8..14) {
        let _ = Message::decode(&bytes);
        if bytes.len() > 1 {
            bytes[..2].copy_from_slice(&[VERSION, kind]);
            let _ = Packet::decode(&bytes);
            bytes.insert(1, kind % 2);
            let _ = Message::decode(&bytes);
        }
    }
}

fn recode(message: &Message) -> Result<Message, DecodeError> {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    Message::decode(&bytes)
}

/// The variant index of [`Message::Heartbeat`].
const HEARTBEAT: u8 = 1;

#[test]
fn oversized_list_is_rejected_before_reading() {
    let heartbeat = |count: usize, elements: &[u8]| {
        let mut bytes = Vec::new();
        PROTOCOL.encode(&(false, HEARTBEAT, 1u64, count), &mut bytes);
        Message::decode(&[&bytes, elements].concat())
    };
    assert!(heartbeat(MAX_RENEWALS, &[0; 3 * MAX_RENEWALS]).is_ok());
    // These elements are malformed, so reading one would give another error.
    let too_many = heartbeat(MAX_RENEWALS + 1, &[0xff; 4096]);
    assert!(matches!(too_many, Err(DecodeError::TooMany { count: 1025, limit: MAX_RENEWALS, .. })), "{too_many:?}");
    assert_eq!(heartbeat(u32::MAX as usize, &[0xff; 4096]), Err(DecodeError::Truncated));
    assert!(matches!(Message::decode(&[VERSION, 0, 99]), Err(DecodeError::Invalid(_))));
}

#[test]
fn a_host_tier_message_contains_only_a_loan_message() {
    assert!(recode(&Message::Hello { cluster: [1; 16], instance: InstanceId(1) }.for_pool(true)).is_err());
    // 11 would be the variant index of a nested `HostTier`.
    assert!(Message::decode(&[VERSION, 1, 2, 1]).is_ok() && Message::decode(&[VERSION, 1, 11, 2, 1]).is_err());
}

#[test]
fn invalid_grants_and_shapes_are_rejected() {
    for ranges in [&[(0, 0)][..], &[(5, 2), (6, 1)], &[(5, 1), (1, 1)], &[(u32::MAX, 1)]] {
        let blocks = ranges.iter().map(|&(start, count)| BlockRange { start, count }).collect();
        assert!(recode(&Message::Granted { ticket: 1, loan: LoanId(1), epoch: 1, lease_ms: 1, blocks }).is_err());
    }
    for block_tokens in [0, KvShape::MAX_BLOCK_TOKENS + 1] {
        let shape = KvShape { layers: 1, kv_heads: 1, head_dim: 1, block_tokens, dtype: KvDtype::F16 };
        assert!(recode(&Message::TryMoveKvCache { ticket: 1, request: 1, blocks: 1, shape }).is_err());
        assert!(recode(&Message::Pin { ticket: 1, request: 1, shape, wanted: Vec::new() }.for_pool(true)).is_err());
    }
}

#[test]
fn the_largest_digest_fits_in_a_datagram() {
    let last = InstanceId(u64::MAX);
    let stamp = Stamp { incarnation: u32::MAX, version: u32::MAX };
    let last = NodeId(last.0);
    let digest = Digest { from: last, until: Some(last), stamps: vec![(last, stamp); MAX_STAMPS], is_reply: true };
    let mut bytes = Vec::new();
    Packet::Digest(digest).encode(&mut bytes);
    assert!(bytes.len() + crate::control::seal::OVERHEAD <= 1400, "{} bytes", bytes.len());
}

proptest! {
    #[test]
    fn rows_with_invalid_values_are_rejected(mut row in row(), field in 0..10) {
        let (long, perf) = ("a".repeat(MAX_ADDRESS + 1), PerfModel::of_memory(100.0));
        let host = HostTier {
            usage: TierRow { tier: Tier::Host, total: 1, free: 1, cached: 0, lent: 0, lend_cap: 1 },
            creditor: Vec::new(),
            debts: Vec::new(),
            key_ns: None,
            spare: 0,
        };
        match field {
            0 => row.perf = Some(PerfModel { row_ns: f32::NAN, ..perf }),
            1 => row.backlog.prefill = Some(PerfModel { fixed_ns: -1.0, ..perf }),
            2 => row.host_tier = Some(HostTier { key_ns: Some(f32::INFINITY), ..host }),
            3 => row.host_tier = Some(HostTier { creditor: vec![long], ..host }),
            4 => row.profile.peers = Some(long),
            5 => row.profile.control = vec![String::new(); MAX_ADDRESSES + 1],
            6 => row.tiers = vec![host.usage; MAX_TIERS + 1],
            7 => row.profile.location.host_name = long,
            8 => row.profile.location.device = long,
            _ => row.shape = Some(KvShape { layers: 0, kv_heads: 1, head_dim: 1, block_tokens: 1, dtype: KvDtype::F16 }),
        }
        let mut bytes = Vec::new();
        Packet::Rows(vec![row]).encode(&mut bytes);
        prop_assert!(Packet::decode(&bytes).is_err());
    }
}

#[test]
fn hints_outside_the_table_or_with_reversed_versions_are_rejected() {
    for (after, slot, valid) in [(1, SLOTS - 1, true), (1, SLOTS, false), (3, 0, false)] {
        let delta = HintDelta { instance: InstanceId(1), after, version: 2, slots: vec![(slot as u16, 7)] };
        let mut bytes = Vec::new();
        Packet::Hints(delta).encode(&mut bytes);
        assert_eq!(Packet::decode(&bytes).is_ok(), valid);
    }
}

#[test]
fn version_mismatch_error_says_what_to_do() {
    let refused = Message::decode(&[VERSION + 1, 0]).unwrap_err().to_string();
    let expected = format!("version {} of the control protocol, this node speaks {VERSION}: run the same", VERSION + 1);
    assert!(refused.contains(&expected), "{refused}");
}
