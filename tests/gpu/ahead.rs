//! The feature `launch-ahead`: a creditor enqueues a layer's attention before the query arrives from another host.

mod lane;

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use distkv_cuda::{Feature, Features};
use distkv_engine::node::transports::FabricChoice;
use distkv_fabric::verbs::device::names;
use distkv_fabric::verbs::sys::Lib;
use distkv_kv::rblock::KvDtype;

use self::lane::{LAYERS, Lender};
use crate::Settings;
use crate::circle::{FullPool, POOL_TOKENS, PROMPT_TOKENS, check_lanes};
use crate::cluster::{Setup, prompt, until};
use crate::models::{Format, Model};
use crate::reference::{Pending, Reference, greedy};

/// A timeout that no check reaches.
const PATIENCE: Duration = Duration::from_secs(600);
const OUTPUT_TOKENS: usize = 16;
const WITHOUT: Features = Features::ALL.without(Feature::LaunchAhead);

/// The partial of each layer from a creditor that launches after each query.
fn plain_partials(settings: &Settings) -> Result<Vec<Vec<u8>>, String> {
    let mut lender = Lender::new(settings, WITHOUT, PATIENCE)?;
    let mut debtor = lender.open_lane();
    debtor.plan(&mut lender, true);
    let replies: Vec<_> = (0..LAYERS).map(|layer| debtor.query(&mut lender, layer)).collect();
    assert!(replies.iter().all(|reply| !reply.launches.is_empty()), "launches would go unnoticed");
    assert_ne!(replies[0].partial, replies[2].partial, "a stale partial would go unnoticed");
    Ok(replies.into_iter().map(|reply| reply.partial).collect())
}

/// No kernel is launched between a query and its partial, which has the same bits as without the feature.
pub fn launches(settings: &Settings) -> Result<String, String> {
    let expected = plain_partials(settings)?;
    let mut lender = Lender::new(settings, Features::ALL, PATIENCE)?;
    let mut debtor = lender.open_lane();
    for step in 0..3 {
        debtor.plan(&mut lender, true);
        for layer in 0..LAYERS {
            let reply = debtor.query(&mut lender, layer);
            assert_eq!(reply.launches, [""; 0], "launched after the query of step {step}, layer {layer}");
            assert_eq!(reply.partial, expected[layer], "step {step}, layer {layer}");
        }
        until("the stream to be idle between steps", || !lender.is_waiting());
    }

    // The partials stay the same if a step is abandoned, skips a layer, or is not a graph.
    for (is_graph, layers, ahead) in
        [(true, &[0][..], 1), (true, &[0, 2, 1], 1), (false, &[0, 1, 2], 0), (true, &[0, 1], 2)]
    {
        let before = lender.stats.launched_ahead.load(Relaxed);
        debtor.plan(&mut lender, is_graph);
        for &layer in layers {
            assert_eq!(debtor.query(&mut lender, layer).partial, expected[layer], "layer {layer} of {layers:?}");
        }
        assert_eq!(lender.stats.launched_ahead.load(Relaxed) - before, ahead, "{layers:?}");
    }
    Ok(format!("no launch between a query and its partial in 3 steps of {LAYERS} layers"))
}

/// A debtor that stops in the middle of a step holds up no other debtor, and leaves no stream waiting.
pub fn stalls(settings: &Settings) -> Result<String, String> {
    let expected = plain_partials(settings)?;
    let mut lender = Lender::new(settings, Features::ALL, PATIENCE)?;
    let [mut dying, mut confused, mut healthy] = [(); 3].map(|()| lender.open_lane());
    for debtor in [&mut dying, &mut confused] {
        debtor.plan(&mut lender, true);
        debtor.query(&mut lender, 0);
    }
    for is_graph in [true, false] {
        healthy.plan(&mut lender, is_graph);
        (0..LAYERS).for_each(|layer| assert_eq!(healthy.query(&mut lender, layer).partial, expected[layer]));
    }
    // Only a peer GPU could open the gates of a direct step.
    confused.plan_direct_step(&mut lender);
    assert!(confused.is_closed() && lender.is_waiting(), "the other stalled lane still waits for its second query");
    dying.disconnect(&mut lender);
    until("no stream to wait for a debtor that has died", || !lender.is_waiting());
    drop(lender);

    let mut lender = Lender::new(settings, Features::ALL, Duration::from_millis(1))?;
    let mut late = lender.open_lane();
    for timeouts in 1..=2 {
        // After a timeout, the lane pauses before it launches ahead again.
        until("a layer to be enqueued ahead", || !late.plan(&mut lender, true).is_empty());
        // The creditor is not polled meanwhile, as if its thread were blocked in the driver.
        until("the gate to be opened without a query", || !lender.is_waiting());
        (0..LAYERS).for_each(|layer| assert_eq!(late.query(&mut lender, layer).partial, expected[layer]));
        assert!(lender.stats.gate_timeouts.load(Relaxed) >= timeouts);
    }
    Ok("no stream waits for a debtor that has died or stalled".into())
}

/// An engine that borrows over TCP, or over an RDMA adapter if there is one, generates the same tokens with and without
/// the feature.
pub fn tokens(settings: &Settings) -> Result<String, String> {
    let checkpoint = Model::first_or_fused(settings).write_conditioned(Format::BF16)?;
    let mut reference = Reference::new(&checkpoint.files, KvDtype::Bf16)?;
    let mut fabrics = vec![FabricChoice::Tcp];
    if Lib::get().is_ok_and(|lib| names(lib).is_ok_and(|adapters| !adapters.is_empty())) {
        fabrics.push(FabricChoice::Verbs);
    }
    for &fabric in &fabrics {
        let mut generate = |is_on: bool| -> Result<Vec<u32>, String> {
            let mut setup = Setup::new(fabric, KvDtype::Bf16, &[POOL_TOKENS; 2]);
            setup.device = settings.device;
            setup.device_lends = true;
            setup.taps = false;
            // Without migration, both runs divide the keys in the same way.
            setup.chunk = 48;
            setup.sequences = 8;
            setup.move_blocks = 0;
            setup.tuning.gate_timeout = PATIENCE;
            if !is_on {
                setup.gpu_features = setup.gpu_features & WITHOUT;
            }
            let cluster = setup.start(&checkpoint.files);
            let full = FullPool::new(&cluster.node)?;
            let completion =
                Pending::submit(&cluster.node, greedy(prompt(1, PROMPT_TOKENS), OUTPUT_TOKENS))?.finish()?;
            if fabric == FabricChoice::Verbs {
                check_lanes(&cluster.node, fabric)?;
            }
            let stats = cluster.lenders[0].creditor_stats().clone();
            drop(full);
            cluster.stop();
            let answered = stats.answered.load(Relaxed);
            let ahead = stats.launched_ahead.load(Relaxed);
            println!("    {fabric:?}: {ahead} of {answered} queries were launched ahead");
            assert!(answered > 0 && (ahead > 0) == is_on);
            reference.compare(&completion).map(|()| completion.tokens)
        };
        assert_eq!(generate(true)?, generate(false)?, "{fabric:?}");
    }
    Ok(format!("the same tokens over {fabrics:?}; {}", reference.verdict()?))
}
