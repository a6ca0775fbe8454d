//! The lane's messages: what is encoded is decoded, and nothing else.

use proptest::prelude::*;

use super::*;
use crate::kv::rblock::KvDtype;

fn message() -> impl Strategy<Value = LaneMessage> {
    let key = prop::collection::vec(any::<u8>(), 0..=MAX_KEY).prop_map(RemoteKey);
    let placement = any::<(u32, u32, u32, [u8; BlockName::BYTES])>().prop_map(|(l, block, position, name)| Placement {
        loan: LoanId(l),
        block,
        position,
        name: BlockName::from_bytes(name),
    });
    let view = any::<(u32, u32, u32)>().prop_map(|(l, epoch, visible)| LoanView { loan: LoanId(l), epoch, visible });
    let entry = (any::<u32>(), any::<u32>(), prop::collection::vec(view, 0..4))
        .prop_map(|(rows, position, loans)| PlanEntry { rows, position, loans });
    let plan = (any::<(u64, bool)>(), prop::collection::vec(entry, 0..6))
        .prop_map(|((step, direct), entries)| LaneMessage::Plan(StepPlan { step, direct, entries }));
    prop_oneof![
        (key.clone(), key.clone(), any::<u32>(), 0..=MAX_RING as u32, prop::option::of(key), 0..3u32).prop_map(
            |(query_key, pool_key, blocks, ring, device_key, first_layer)| {
                LaneMessage::Accept { query_key, pool_key, blocks, ring, device_key, first_layer }
            }
        ),
        prop_oneof![Just(LaneMessage::Reached), Just(LaneMessage::ReachedForPrompts), Just(LaneMessage::Placed)],
        prop::collection::vec(placement, 0..6).prop_map(LaneMessage::Place),
        any::<u32>().prop_map(LaneMessage::Stored),
        prop::collection::vec("[a-z:/]{0,20}", 0..4).prop_map(LaneMessage::Redirect),
        (any::<(u32, u32)>(), prop::collection::vec(any::<u32>(), 0..6))
            .prop_map(|((layer, first), blocks)| LaneMessage::Store(Store { layer, first, blocks })),
        "[a-zä ]{0,40}".prop_map(|reason| LaneMessage::Refuse { reason }),
        (any::<u64>(), "[a-z ]{0,40}").prop_map(|(step, reason)| LaneMessage::StepRefused { step, reason }),
        plan,
        any::<(u64, u32, u32, u32, u8)>().prop_map(|(ticket, loan, epoch, block, slot)| {
            LaneMessage::Fetch(Fetch { ticket, loan: LoanId(loan), epoch, block, slot })
        }),
        (any::<u64>(), "[a-z ]{0,40}").prop_map(|(ticket, reason)| LaneMessage::FetchRefused { ticket, reason }),
    ]
}

fn hello() -> LaneHello {
    LaneHello {
        debtor: InstanceId(7),
        shape: KvShape { layers: 2, kv_heads: 2, head_dim: 64, block_tokens: 16, dtype: KvDtype::Bf16 },
        heads: 6,
        scale: 0.125,
        windows: vec![0, 4096],
        keys: Vec::new(),
        latent: None,
        max_rows: 320,
        queries: QueryDtype::Bf16,
        partial_key: RemoteKey(vec![1, 2, 3]),
        landing_key: RemoteKey(vec![4, 5]),
        part: None,
        device_key: Some(RemoteKey(vec![6])),
    }
}

proptest! {
    #[test]
    fn every_message_comes_back_and_no_part_of_it_does(message in message()) {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        prop_assert_eq!(LaneMessage::decode(&bytes), Ok(message));
        prop_assert!((0..bytes.len()).all(|cut| LaneMessage::decode(&bytes[..cut]).is_err()));
    }

    #[test]
    fn any_bytes_are_a_message_or_an_error(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut again = Vec::new();
        if let Ok(message) = LaneMessage::decode(&bytes) {
            message.encode(&mut again);
            prop_assert_eq!(again, bytes);
        }
    }
}

#[test]
fn a_hello_that_cannot_be_served_is_refused() {
    let decode = |hello: &LaneHello| {
        let mut bytes = Vec::new();
        hello.encode(&mut bytes);
        LaneHello::decode(&bytes)
    };
    assert_eq!(decode(&hello()), Ok(hello()));
    let shape = hello().shape;
    let part = |first_layer, index, count| LaneHello {
        part: Some(BlockPart { first_layer, total_layers: 4, tokens: TokenPart { index, count } }),
        ..hello()
    };
    let whole = decode(&part(2, 1, 2)).unwrap().instance_shape();
    assert_eq!((whole.block_tokens, whole.block_bytes()), (32, 2 * shape.block_bytes()));
    let wrong = [
        LaneHello { heads: 5, ..hello() },
        LaneHello { heads: 0, ..hello() },
        part(3, 0, 1),
        part(2, 0, 0),
        part(2, 2, 2),
        part(2, 0, 3),
        LaneHello { scale: f32::NAN, ..hello() },
        LaneHello { windows: vec![1], ..hello() },
        LaneHello { max_rows: 0, ..hello() },
        LaneHello { max_rows: u32::MAX, ..hello() },
        LaneHello { shape: KvShape { layers: 0, ..shape }, ..hello() },
        LaneHello { shape: KvShape { head_dim: u32::MAX, ..shape }, ..hello() },
    ];
    for hello in wrong {
        assert!(decode(&hello).is_err(), "{hello:?}");
    }

    let latent = LaneHello { shape: KvShape { kv_heads: 1, head_dim: 288, ..shape }, latent: Some(512), ..hello() };
    let heads = decode(&latent).unwrap().layers()[1].heads;
    assert_eq!((heads.head_dim, heads.latent), (576, Some(512)));
    assert_eq!(LaneHello::describe(&latent.layers(), &latent.shape).3, []);
    for (latent, shape) in [(Some(0), latent.shape), (Some(577), latent.shape), (Some(64), shape)] {
        assert!(decode(&LaneHello { latent, shape, ..hello() }).is_err(), "{latent:?} in {shape:?}");
    }

    // Layers of two kinds, the last with the keys of the first.
    let keys = |kv_heads, head_dim, kv| LayerKeys { kv_heads, head_dim, kv };
    let all = vec![keys(2, 64, 0), keys(1, 64, 1), keys(2, 64, 0)];
    let mixed = LaneHello { windows: vec![9, 0, 9], keys: all.clone(), ..hello() };
    assert_eq!(decode(&mixed), Ok(mixed.clone()));
    let (heads, scale, windows, keys_again) = LaneHello::describe(&mixed.layers(), &mixed.shape);
    assert_eq!((heads, scale, windows, keys_again), (6, 0.125, vec![9, 0, 9], all));
    for of in [keys(0, 64, 0), keys(4, 32, 0), keys(2, 48, 0), keys(2, 64, 2), keys(1, u32::MAX, 0)] {
        let wrong = LaneHello { keys: vec![of, keys(2, 64, 1)], ..hello() };
        assert!(decode(&wrong).is_err(), "{wrong:?}");
    }
    let kinds = [keys(2, 64, 0), keys(1, 64, 0), keys(2, 32, 0), keys(1, 32, 0), keys(2, 16, 0)];
    assert!(decode(&LaneHello { windows: Vec::new(), keys: kinds[..4].to_vec(), ..hello() }).is_ok());
    assert!(decode(&LaneHello { windows: Vec::new(), keys: kinds.to_vec(), ..hello() }).is_err());
    // Who knows nothing of such layers understands all others.
    assert_eq!(LaneHello::describe(&hello().layers(), &shape).3, []);
    let mut bytes = Vec::new();
    hello().encode(&mut bytes);
    assert_eq!(bytes[4..8], VERSION.to_le_bytes());
}

#[test]
fn slots_are_told_by_their_notifications() {
    for slot in [0, 1, 255] {
        for notify in [SlotNotify::Query(slot), SlotNotify::Partial(slot), SlotNotify::Landed(slot)] {
            assert_eq!(SlotNotify::decode(notify.encode()), Some(notify));
        }
    }
    assert_eq!(SlotNotify::decode(Notify(0)), None);
    let header = SlotHeader { step: 9, layer: 3, rows: 17, near: false, taken_ns: 5, answered_ns: 6 };
    assert_eq!(SlotHeader::decode(&header.encode()), Ok(header));
    assert!(SlotHeader::decode(&[0; SlotHeader::BYTES]).is_err());
}
