//! The lane's messages round-trip, and damaged ones are rejected.

use distkv_kv::exchange::QueryDtype;
use distkv_kv::heads::Window;
use distkv_kv::rblock::{InstanceId, KvDtype, KvShape};
use distkv_kv::step::TokenPart;
use proptest::prelude::*;

use super::*;
use crate::lane::hello::{BlockPart, LaneHello, LayerKeys};

fn message() -> impl Strategy<Value = LaneMessage> {
    let key = prop::collection::vec(any::<u8>(), 0..=MAX_KEY).prop_map(Key);
    let placement = any::<(u32, u32, u32, [u8; BlockName::BYTES])>().prop_map(|(l, block, position, name)| Placement {
        loan: LoanId(l),
        block,
        position,
        name: BlockName::from_bytes(name),
    });
    let view = any::<(u32, u32, u32)>().prop_map(|(l, epoch, visible)| LoanView { loan: LoanId(l), epoch, visible });
    let entry = (any::<u32>(), any::<u32>(), prop::collection::vec(view, 0..4))
        .prop_map(|(rows, position, loans)| PlanEntry { rows, position, loans });
    let plan = (any::<(u64, bool, bool)>(), prop::collection::vec(entry, 0..6)).prop_map(
        |((step, direct, relayed_graph), entries)| LaneMessage::Plan(StepPlan { step, direct, relayed_graph, entries }),
    );
    let selection = (any::<(u64, u32)>(), prop::collection::vec(prop::collection::vec(any::<u32>(), 0..6), 0..4))
        .prop_map(|((step, first_row), gaps)| LaneMessage::Select(SelectedRows { step, first_row, gaps }));
    prop_oneof![
        (key.clone(), key.clone(), any::<u32>(), 0..=MAX_RING_SLOTS as u32, prop::option::of(key), 0..3u32).prop_map(
            |(query_key, pool_key, blocks, ring_slots, device_key, first_layer)| {
                LaneMessage::Accept(Accept { query_key, pool_key, blocks, ring_slots, device_key, first_layer })
            }
        ),
        prop_oneof![Just(LaneMessage::Mapped), Just(LaneMessage::MappedForPrefill), Just(LaneMessage::Placed)],
        prop::collection::vec(placement, 0..6).prop_map(LaneMessage::Place),
        any::<u32>().prop_map(LaneMessage::Stored),
        prop::collection::vec("[a-z:/]{0,20}", 0..4).prop_map(LaneMessage::Redirect),
        (any::<(u32, u32)>(), prop::collection::vec(any::<u32>(), 0..6))
            .prop_map(|((layer, first_slot), blocks)| LaneMessage::Store(Store { layer, first_slot, blocks })),
        "[a-zä ]{0,40}".prop_map(|reason| LaneMessage::Refuse { reason }),
        (any::<u64>(), "[a-z ]{0,40}").prop_map(|(step, reason)| LaneMessage::StepRefused { step, reason }),
        prop_oneof![plan, selection],
    ]
}

fn keys(kv_heads: u32, head_dim: u32, kv: u32) -> LayerKeys {
    LayerKeys { kv_heads, head_dim, kv, window: None }
}

fn hello() -> LaneHello {
    LaneHello {
        debtor: InstanceId(7),
        shape: KvShape { layers: 2, kv_heads: 2, head_dim: 64, block_tokens: 16, dtype: KvDtype::Bf16 },
        heads: 6,
        scale: 0.125,
        layers: vec![keys(2, 64, 0), LayerKeys { window: Some(Window::Sliding(4096)), ..keys(2, 64, 1) }],
        latent: None,
        top_k: None,
        max_rows: 320,
        queries: QueryDtype::Bf16,
        partial_key: Key(vec![1, 2, 3]),
        part: None,
        device_key: Some(Key(vec![6])),
    }
}

proptest! {
    #[test]
    fn messages_round_trip_and_truncated_ones_are_rejected(message in message()) {
        let bytes = message.encode();
        prop_assert_eq!(LaneMessage::decode(&bytes), Ok(message));
        prop_assert!((0..bytes.len()).all(|cut| LaneMessage::decode(&bytes[..cut]).is_err()));
    }

    #[test]
    fn any_bytes_are_a_message_or_an_error(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(message) = LaneMessage::decode(&bytes) {
            prop_assert_eq!(message.encode(), bytes);
        }
    }
}

#[test]
fn a_hello_that_cannot_be_served_is_refused() {
    let decode = |hello: &LaneHello| LaneHello::decode(&hello.encode());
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
        LaneHello { layers: Vec::new(), ..hello() },
        LaneHello { layers: vec![LayerKeys { window: Some(Window::Sliding(0)), ..keys(2, 64, 0) }], ..hello() },
        LaneHello { layers: vec![LayerKeys { window: Some(Window::Chunk(0)), ..keys(2, 64, 0) }], ..hello() },
        LaneHello { layers: vec![keys(2, 0, 0)], ..hello() },
        LaneHello { max_rows: 0, ..hello() },
        LaneHello { max_rows: u32::MAX, ..hello() },
        LaneHello { shape: KvShape { layers: 0, ..shape }, ..hello() },
        LaneHello { shape: KvShape { head_dim: u32::MAX, ..shape }, ..hello() },
    ];
    for hello in wrong {
        assert!(decode(&hello).is_err(), "{hello:?}");
    }

    let rebuilt = |hello: &LaneHello| {
        let layers = decode(hello).unwrap().attention();
        let new = LaneHello::new(hello.debtor, hello.shape, &layers, 320, hello.queries, hello.partial_key.clone());
        LaneHello { device_key: hello.device_key.clone(), ..new }
    };
    let shape_576 = KvShape { kv_heads: 1, head_dim: 288, ..shape };
    let layers = vec![keys(1, 288, 0), keys(1, 288, 1)];
    let latent = LaneHello { shape: shape_576, latent: Some(512), layers, ..hello() };
    let heads = decode(&latent).unwrap().attention()[1].heads;
    assert_eq!((heads.head_dim, heads.latent, rebuilt(&latent)), (576, Some(512), latent.clone()));
    for (rank, hello) in [(0, latent.clone()), (577, latent), (64, hello())] {
        assert!(decode(&LaneHello { latent: Some(rank), ..hello }).is_err(), "a latent of {rank}");
    }

    // The layers have two head shapes, and the last shares the keys of the first.
    let mixed = LaneHello { layers: vec![keys(2, 64, 0), keys(1, 64, 1), keys(2, 64, 0)], ..hello() };
    assert_eq!(rebuilt(&mixed), mixed);
    for layer in [keys(0, 64, 0), keys(4, 32, 0), keys(2, 48, 0), keys(2, 64, 2), keys(1, u32::MAX, 0)] {
        assert!(decode(&LaneHello { layers: vec![layer, keys(2, 64, 1)], ..hello() }).is_err(), "{layer:?}");
    }
    let shapes = [keys(2, 64, 0), keys(1, 64, 0), keys(2, 32, 0), keys(1, 32, 0), keys(2, 16, 0)];
    assert!(decode(&LaneHello { layers: shapes[..4].to_vec(), ..hello() }).is_ok());
    assert!(decode(&LaneHello { layers: shapes.to_vec(), ..hello() }).is_err());
}

#[test]
fn the_hello_of_an_earlier_release_is_refused_with_both_versions() {
    let error = LaneHello::decode(b"DKvL\x09\0\0\0 and the rest").unwrap_err().to_string();
    assert!(error.contains("version 9 of the lane protocol, this node speaks 14"), "{error}");
}

#[test]
fn notifications_and_headers_round_trip() {
    for slot in [0, 1, 255] {
        for notify in [SlotNotify::Query(slot), SlotNotify::Partial(slot)] {
            assert_eq!(SlotNotify::decode(notify.encode()), Some(notify));
        }
    }
    assert_eq!(SlotNotify::decode(Notify(0)), None);
    let header =
        SlotHeader { step: 9, layer: 3, rows: 17, peer_mapped: true, gathers: true, received_ns: 5, replied_ns: 6 };
    assert_eq!(SlotHeader::decode(&header.encode()), Ok(header));
    assert!(SlotHeader::decode(&[0; SlotHeader::BYTES]).is_err());
}
