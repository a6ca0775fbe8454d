use distkv_cluster::control::cost::Sizes;
use distkv_cluster::control::residency_row::ModelId;
use distkv_cluster::updates::state::Order;
use distkv_engine::node::{CheckpointId, ModelIdentity};

use super::*;
use crate::catalog::Facts;
use crate::description::Outline;

/// A model that has been loaded with these `weights`, unless they are 0. Its update group is its weights.
fn model(names: &[&str], root: &str, weights: u8) -> ListedModel {
    let sizes = Sizes { block_tokens: 16, layers: 1, token_bytes: 1, query_bytes: 1, top_k: None };
    let hash = [weights; 32];
    let checkpoint = CheckpointId { hash, covers_head: false };
    let identity = ModelIdentity {
        checkpoint,
        weights: hash,
        source: hash,
        config: hash,
        tensors: hash,
        fingerprint: hash,
        blocks: hash,
        has_head: false,
        sizes,
    };
    ListedModel {
        kept: Vec::new(),
        id: ModelId::of(&[0; 32], names[0]),
        names: names.iter().map(ToString::to_string).collect(),
        default_name: None,
        root: root.into(),
        outline: Outline::default(),
        reuses_prefixes: true,
        is_batch_invariant: false,
        takes_adapters: true,
        adapters: Vec::new(),
        facts: (weights > 0).then_some(Facts { identity, variant: None, tower: None, group: Some(weights.into()) }),
    }
}

/// The adapter has had this many changes, of which each second one has unloaded it.
fn with_adapter(mut model: ListedModel, name: &str, counter: u64) -> ListedModel {
    let order = Order { counter, ..Order::default() };
    let path = counter.is_multiple_of(2).then(|| "path".into());
    model.adapters.push(ListedAdapter { name: name.into(), order, path, loaded: None });
    model
}

/// The models of each node. Node 0 is this one.
fn table(nodes: Vec<Vec<ListedModel>>) -> NameTable {
    let group = |(models, node): (Vec<_>, _)| {
        let listing = ModelListing { is_fixed: models.len() == 1, models, ..ModelListing::default() };
        ListingGroup { listing: listing.into(), nodes: vec![NodeId(node)], is_own: node == 0 }
    };
    NameTable::new(nodes.into_iter().zip(0..).map(group).collect())
}

/// The served name that `name` resolves to, and the nodes that may run its requests.
fn resolved(table: &NameTable, name: &str) -> Option<(String, Vec<u64>)> {
    let target = table.resolve(Some(name))?;
    Some((target.site.name().into(), table.holders(&target).map(|site| site.group.nodes[0].0).collect()))
}

fn at(name: &str, nodes: &[u64]) -> Option<(String, Vec<u64>)> {
    Some((name.into(), nodes.into()))
}

#[test]
fn served_names_hide_aliases_which_hide_paths_which_hide_adapters() {
    let mut nodes = vec![
        vec![with_adapter(model(&["adapted"], "", 1), "x", 0)],
        vec![model(&["loaded from x"], "x/", 2)],
        vec![model(&["also called x", "x"], "", 3)],
        vec![model(&["x"], "", 4)],
    ];
    while let Some(last) = nodes.last() {
        assert_eq!(resolved(&table(nodes.clone()), "x"), at(last[0].name(), &[nodes.len() as u64 - 1]));
        nodes.pop();
    }
}

#[test]
fn an_alias_selects_only_the_nodes_that_have_it_with_one_models_weights() {
    let table = table(vec![
        vec![],
        vec![model(&["chat", "v1", "checkpoint"], "", 1)],
        vec![model(&["chat", "v2"], "", 2)],
        vec![model(&["code", "checkpoint"], "", 3)],
        vec![model(&["same", "checkpoint"], "", 1)],
    ]);
    let expected = [at("chat", &[1, 2]), at("chat", &[1]), at("chat", &[1, 4]), None];
    assert_eq!(["chat", "v1", "checkpoint", ""].map(|name| resolved(&table, name)), expected);
    assert_eq!(Vec::from_iter(table.conflicts(|_, _| true).into_keys()), ["chat", "checkpoint"]);
    assert_eq!(Vec::from_iter(table.conflicts(|_, node| node.0 != 2).into_keys()), ["checkpoint"]);
}

#[test]
fn a_node_uses_its_own_description_or_else_the_longest_context_and_only_nodes_with_that_vocabulary() {
    let with = |max_len, vocabulary| {
        vec![ListedModel {
            outline: Outline { max_len, vocabulary: [vocabulary; 32], ..Outline::default() },
            ..model(&["m"], "", 1)
        }]
    };
    assert_eq!(resolved(&table(vec![vec![], with(8, 1), with(9, 2), with(7, 2)]), "m"), at("m", &[2, 3]));
    assert_eq!(resolved(&table(vec![with(6, 1), with(8, 1), with(9, 2)]), "m"), at("m", &[0, 1]));
}

#[test]
fn other_weights_with_another_template_get_only_requests_that_were_prepared_for_them() {
    let with = |weights, form| {
        let outline = Outline { form: [form; 32], hash: [form; 32], ..Outline::default() };
        vec![ListedModel { outline, ..model(&["m"], "", weights) }]
    };
    let table = table(vec![vec![], with(1, 1), with(1, 2), with(2, 1), with(3, 3), with(4, 4)]);
    let holders = |draw| {
        let target = table.draw(table.resolve(Some("m")).unwrap(), draw, |_, node| node.0 != 5);
        Vec::from_iter(table.holders(&target).map(|site| site.group.nodes[0].0))
    };
    assert_eq!([0, 1, 3, 4].map(holders), [&[1, 2, 3][..], &[1, 2, 3], &[4], &[1, 2, 3]]);
}

#[test]
fn an_adapter_is_gone_once_any_node_of_its_model_knows_that() {
    let nodes = |latest| {
        let never_loaded = model(&["m"], "", 0);
        let other = model(&["other"], "", 2);
        let knows = |counter| vec![with_adapter(model(&["m"], "", 1), "x", counter)];
        let unrelated = vec![with_adapter(other, "x", 9)];
        table(vec![
            vec![with_adapter(never_loaded.clone(), "x", 0)],
            knows(2),
            knows(latest),
            vec![never_loaded],
            unrelated,
        ])
    };
    assert_eq!(resolved(&nodes(3), "x"), None);
    assert_eq!(resolved(&nodes(4), "x"), at("m", &[0, 1, 2, 3]));
}

#[test]
fn a_fixed_model_has_replicas_under_other_names_and_comes_first() {
    let table = table(vec![vec![model(&["z"], "", 1)], vec![model(&["b"], "", 1)], vec![model(&["a"], "", 2)]]);
    assert_eq!(Vec::from_iter(table.replicas.iter().map(|site| site.name())), ["b"]);
    assert_eq!(Vec::from_iter(table.models().map(|site| site.name().to_owned())), ["z", "a", "b"]);
    assert_eq!(table.resolve(None).unwrap().site.name(), "z");
}

/// A node whose model is named after its directory.
fn unnamed(root: &str, weights: u8) -> Vec<ListedModel> {
    vec![ListedModel { default_name: Some("final".into()), ..model(&["final"], root, weights) }]
}

fn is_ambiguous(table: &NameTable, name: &str) -> bool {
    table.ambiguity(&table.resolve(Some(name)).unwrap()).is_some()
}

#[test]
fn a_name_that_nobody_has_chosen_selects_one_checkpoint_or_none() {
    let front = table(vec![vec![], unnamed("1/final", 1), unnamed("2/final", 2), unnamed("2/final", 3)]);
    assert_eq!(["final", "1/final", "2/final"].map(|name| is_ambiguous(&front, name)), [true, false, true]);
    let holder = table(vec![unnamed("1/final", 1), unnamed("2/final", 2), unnamed("copy/final", 1)]);
    assert_eq!((is_ambiguous(&holder, "final"), resolved(&holder, "final")), (false, at("final", &[0, 2])));
    // Only its path tells what a model is that has never been loaded.
    let cold = table(vec![vec![], unnamed("2/final", 0), unnamed("1/final", 1), unnamed("1/final/", 0)]);
    assert_eq!((is_ambiguous(&cold, "final"), resolved(&cold, "final")), (false, at("final", &[2, 3])));
}

#[test]
fn the_instances_of_a_trainer_have_one_checkpoint_after_its_first_update() {
    let trained = |checkpoint, variant| {
        let mut node = unnamed("final", 1);
        let facts = node[0].facts.as_mut().unwrap();
        facts.identity.checkpoint.hash = [checkpoint; 32];
        facts.variant = variant;
        node
    };
    for variant in [None, Some([9; 32])] {
        let table = table(vec![vec![], trained(1, variant), trained(2, None)]);
        assert_eq!(is_ambiguous(&table, "final"), variant.is_none());
    }
}
