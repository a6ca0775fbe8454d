use proptest::prelude::*;

use super::state::MAX_UNLOADED;
use super::*;

fn change() -> impl Strategy<Value = State> {
    (0..3u8, 0..3u64, 0..3u32, 0..2u64, 0..3u8).prop_map(|(key, counter, attempt, proposer, stage)| {
        let order = Order { counter, attempt, support: (0, false), proposer: Some(InstanceId(proposer)) };
        let entry = Entry { order, age: 0, value: Value::Version { name: proposer.to_string(), weights: 0 } };
        let register = match stage {
            0 => Register { confirmed: entry, attempt: None },
            _ => Register { attempt: Some((entry, (stage == 2).then(String::new))), ..Register::default() },
        };
        State([(Key::Adapter(key.to_string()), register)].into())
    })
}

fn merged(changes: impl IntoIterator<Item = State>) -> State {
    let mut state = State::default();
    changes.into_iter().for_each(|change| drop(state.merge(change)));
    state
}

proptest! {
    #[test]
    fn replicas_agree_whatever_the_order_and_grouping_of_changes(
        (changes, shuffled) in prop::collection::vec(change(), 1..12).prop_flat_map(|it| (Just(it.clone()), Just(it).prop_shuffle())),
        cut in 0..12usize,
    ) {
        let (first, second) = shuffled.split_at(cut.min(shuffled.len()));
        prop_assert_eq!(merged([merged(second.to_vec()), merged(first.to_vec()), shuffled[0].clone()]), merged(changes));
    }
}

#[test]
fn only_the_latest_unloaded_names_are_remembered() {
    let key = |age: u64| Key::Adapter(age.to_string());
    let order = Order { counter: 2, ..Order::default() };
    let unloaded = |age| (key(age), Register { confirmed: Entry { order, age, value: Value::None }, attempt: None });
    let state = merged([State((0..MAX_UNLOADED as u64 + 2).map(unloaded).collect())]);
    assert_eq!(state.0.len(), MAX_UNLOADED);
    assert!(!state.0.contains_key(&key(1)) && state.0.contains_key(&key(2)));
}

#[test]
fn an_instance_that_is_called_before_it_knows_a_member_waits_with_its_fetches() {
    let id = AdapterId([1; 32]);
    let caller = InstanceId(2);
    let value = Value::Adapter { id, path: String::new(), loaded_at: 0 };
    let confirmed = Entry { order: Order { counter: 1, ..Order::default() }, age: 0, value };
    let state = State([(Key::Adapter("a".into()), Register { confirmed, attempt: None })].into());
    let fetches = |replica: &mut Replica| -> Vec<_> {
        let holders = |action| if let UpdateAction::Fetch(_, holders) = action { Some(holders) } else { None };
        std::iter::from_fn(|| replica.poll_action()).filter_map(holders).collect()
    };
    let mut replica = Replica::new(InstanceId(1), String::new(), Default::default());
    let digest = state.digest();
    replica.answer(Duration::ZERO, caller, Call { serial: 1, digest, state: Some(state), checks: Vec::new() });
    assert!(fetches(&mut replica).is_empty());
    replica.handle(Duration::ZERO, Input::Members([(caller, digest)].into()));
    assert_eq!(fetches(&mut replica), [[caller]]);
}
