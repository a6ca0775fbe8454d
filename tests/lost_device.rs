//! A device fails in the middle of a step: its requests fail, borrowed memory is returned, and the node reports itself
//! unhealthy.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use distkv_compute::device::DeviceError;
use distkv_engine::engine::Rejected;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;
use distkv_model::load::ModelFiles;
use distkv_server::serve;
use serde_json::{Value, json};

use crate::common::cluster::{Cluster, Setup, greedy, model, outcome, prompt, tokens, until};
use crate::common::hooked::{self, Stepper};

/// Number of steps that succeed before the device fails.
const STEPS: usize = 8;

fn lost() -> DeviceError {
    DeviceError::Lost("a step on it: an illegal memory access".into())
}

fn start_failing(setup: &Setup, files: &ModelFiles) -> Cluster {
    let mut steps = 0..STEPS;
    hooked::start(setup, files, move || steps.next().map(drop).ok_or_else(lost))
}

#[test]
fn requests_fail_and_loans_are_repaid() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    // The first request's KV does not fit on node 0, so it has to borrow.
    let setup = Setup::new(FabricChoice::Shm, KvDtype::F32, &[64, 256]);
    let cluster = start_failing(&setup, &files);
    assert_eq!(cluster.node.lost().reason(), None);
    let streams = [cluster.submit(prompt(1, 150), 64, false), cluster.submit(prompt(2, 100), 64, false)];
    for stream in streams {
        let message = outcome(stream).unwrap_err();
        assert!(message.starts_with("the device is lost: a step on it: an illegal memory access"), "{message}");
        assert!(message.ends_with("this node ends: send the request again"), "{message}");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let reason = runtime.block_on(cluster.node.lost().wait());
    assert_eq!(cluster.node.stats().lost, Some(reason));
    let engine = cluster.node.handle().unwrap();
    let request = greedy(prompt(3, 5), 1);
    assert_eq!(engine.submit(request.clone()).err(), Some(Rejected::Draining));
    assert_eq!(engine.resume(request).err(), Some(Rejected::Draining));
    let lender = cluster.lenders[0].lent_pool().unwrap();
    until("the loan to be repaid", || lender.table().counts().used == 0);
    cluster.stop();
}

/// The control plane renews a loan until the engine repays it, so the creditor would never get this one back.
#[test]
fn a_loan_that_is_granted_during_the_failing_step_is_repaid() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let (cluster, stepper) = Stepper::start(&Setup::new(FabricChoice::Shm, KvDtype::F32, &[128, 256]), &files);
    let mut streams = vec![cluster.submit(prompt(1, 4), 8, false)];
    stepper.step(|| {
        streams.push(cluster.submit(prompt(2, 150), 8, false));
        Ok(())
    });
    // The engine has requested the second prompt's loan before this step, and reads no reply during it.
    stepper.step(|| {
        until("the grant", || !cluster.node.view().ledger().loans.is_empty());
        Err(lost())
    });
    assert!(streams.into_iter().all(|stream| outcome(stream).is_err()));
    let lender = cluster.lenders[0].lent_pool().unwrap();
    until("the loan to be repaid", || lender.table().counts().used == 0);
    cluster.stop();
}

fn get(address: SocketAddr, path: &str) -> (u16, Value) {
    let mut socket = TcpStream::connect(address).unwrap();
    write!(socket, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut reply = String::new();
    socket.read_to_string(&mut reply).unwrap();
    let status = reply.split(' ').nth(1).and_then(|s| s.parse().ok()).unwrap();
    (status, serde_json::from_str(reply.split_once("\r\n\r\n").unwrap().1).unwrap())
}

#[test]
fn the_node_is_no_longer_healthy() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let setup = Setup::new(FabricChoice::Shm, KvDtype::F32, &[256]);
    let cluster = start_failing(&setup, &files);
    let ready = Arc::new(AtomicBool::new(true));
    let state = crate::server::toy::state_in(Default::default(), None, Some(cluster.node.stats_source()), ready);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    let (end, ended) = tokio::sync::oneshot::channel::<()>();
    let served = runtime.spawn(serve(listener, Arc::new(state.into()), async { drop(ended.await) }));
    assert_eq!(tokens(cluster.submit(prompt(1, 20), 3, false)).len(), 3);
    assert_eq!(get(address, "/health"), (200, json!({"status": "ok"})));
    outcome(cluster.submit(prompt(2, 20), 64, false)).unwrap_err();
    runtime.block_on(cluster.node.lost().wait());
    for path in ["/health", "/ready"] {
        let (status, body) = get(address, path);
        assert_eq!((status, &body["error"]["code"]), (503, &json!("device_lost")), "{body}");
        assert!(body["error"]["message"].as_str().unwrap().contains("illegal memory access"), "{body}");
    }
    end.send(()).unwrap();
    runtime.block_on(served).unwrap().unwrap();
    cluster.stop();
}
