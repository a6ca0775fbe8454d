//! A device fails in the middle of a step: its requests fail, borrowed memory is returned, and the node reports itself
//! unhealthy.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::common::cluster::{Setup, model, outcome, prompt, tokens, until};
use distkv::device::cpu::{Buffer, CpuDevice, Matrix, Vector};
use distkv::device::experts::{Experts, Gating};
use distkv::device::mailbox::LanePort;
use distkv::device::prelude::*;
use distkv::device::tensor::RawTensor;
use distkv::device::{
    AttentionShape, DeltaBuffers, DeltaNet, DeviceError, HeadNorms, KvLayer, LaneRows, LatentOf, Norm, Pass,
    PositionEncoding, Result, StateLayer, StepInput,
};
use distkv::engine::{Rejected, Request};
use distkv::kv::pool::KvPool;
use distkv::kv::rblock::{InstanceId, KvDtype, KvShape};
use distkv::kv::step::TokenPart;
use distkv::model::sampler::SamplingParams;
use distkv::node::device::EngineDevice;
use distkv::node::transports::FabricChoice;
use distkv::node::{ModelParts, Node, NodeError};
use distkv::server::{ServerState, serve};
use serde_json::{Value, json};

/// Number of steps that succeed before the device fails.
const STEPS: usize = 8;

/// A CPU device that fails after `STEPS` steps.
struct Failing {
    cpu: CpuDevice,
    steps_left: usize,
}

impl EngineDevice for Failing {
    fn create(pin: bool, model: &ModelParts) -> std::result::Result<Self, NodeError> {
        Ok(Self { cpu: CpuDevice::create(pin, model)?, steps_left: STEPS })
    }

    fn pool(&mut self, shape: KvShape, bytes: Option<usize>, spare: usize) -> std::result::Result<KvPool, NodeError> {
        EngineDevice::pool(&mut self.cpu, shape, bytes, spare)
    }
}

/// Implements methods by calling the CPU's.
macro_rules! forward {
    ($(fn $name:ident($($arg:ident: $type:ty),*) $(-> $result:ty)?;)*) => {$(
        fn $name(&mut self, $($arg: $type),*) $(-> $result)? {
            self.cpu.$name($($arg),*)
        }
    )*};
}

impl Storage for Failing {
    type Matrix = Matrix;
    type Vector = Vector;
    type Buffer = Buffer;
    type HeadMatrices = Vec<Matrix>;

    fn describe(&self) -> String {
        "failing cpu".into()
    }

    forward! {
        fn load_matrix(parts: &[RawTensor<'_>]) -> Result<Matrix>;
        fn load_heads(heads: usize, tensor: RawTensor<'_>) -> Result<Vec<Matrix>>;
        fn load_vector(parts: &[RawTensor<'_>]) -> Result<Vector>;
        fn buffer(rows: usize, cols: usize) -> Result<Buffer>;
        fn reserve_experts(rows: usize, layer: &Experts<Matrix, Vector>) -> Result<()>;
        fn reserve_latent(rows: usize, layer: &LatentOf<Self>) -> Result<()>;
        fn download(x: &Buffer, rows: usize, dst: &mut [f32]) -> Result<()>;
        fn upload(src: &[f32], rows: usize, x: &mut Buffer) -> Result<()>;
    }
}

impl Steps for Failing {
    forward! {
        fn begin_step(positions: &PositionEncoding, step: &StepInput<'_>, pool: &KvPool, lanes: &[LaneRows<'_>])
            -> Result<Pass>;
    }

    fn end_step(&mut self) -> Result<()> {
        match self.steps_left.checked_sub(1) {
            Some(steps_left) => self.steps_left = steps_left,
            None => return Err(DeviceError::Lost("a step on it: an illegal memory access".into())),
        }
        self.cpu.end_step()
    }
}

impl LayerKernels for Failing {
    forward! {
        fn embed(table: &Matrix, out: &mut Buffer);
        fn embed_part(table: &Matrix, first: usize, out: &mut Buffer);
        fn gather(x: &Buffer, rows: &[u32], out: &mut Buffer);
        fn rms_norm(x: &Buffer, rows: usize, norm: Norm<'_, Vector>, out: &mut Buffer);
        fn add_normed(x: &Buffer, rows: usize, norm: Norm<'_, Vector>, out: &mut Buffer);
        fn linear(x: &Buffer, rows: usize, weight: &Matrix, bias: Option<&Vector>, out: &mut Buffer);
        fn linear_add(x: &Buffer, rows: usize, weight: &Matrix, bias: Option<&Vector>, out: &mut Buffer);
        fn glu(gate_up: &Buffer, rows: usize, gating: Gating, out: &mut Buffer);
        fn gelu_mul(gate: &Buffer, rows: usize, up: &Buffer, part: usize, out: &mut Buffer);
        fn copy_slice(x: &Buffer, rows: usize, first: usize, out: &mut Buffer);
        fn sigmoid_gate(gate: &Buffer, rows: usize, x: &mut Buffer);
        fn copy(x: &Buffer, rows: usize, out: &mut Buffer);
        fn scale(x: &mut Buffer, rows: usize, factor: f32);
        fn softcap(x: &mut Buffer, rows: usize, limit: f32);
        fn experts(x: &Buffer, routed: &Buffer, rows: usize, layer: &Experts<Matrix, Vector>, out: &mut Buffer);
    }
}

impl MixerKernels for Failing {
    forward! {
        fn rope_append(shape: &AttentionShape, rope: usize, norms: Option<HeadNorms<'_, Vector>>, layer: KvLayer,
            pool: &KvPool, qkv: &mut Buffer);
        fn attention(shape: &AttentionShape, window: Option<u32>, layer: KvLayer, pool: &KvPool, qkv: &Buffer,
            o: &mut Buffer, lse: &mut Buffer);
        fn apply_sinks(rows: usize, sinks: &Vector, lse: &Buffer, o: &mut Buffer);
        fn latent_append(latent: &LatentOf<Self>, rope: usize, layer: KvLayer, pool: &KvPool, q: &mut Buffer,
            kv: &mut Buffer);
        fn weigh_partial(lse: &Buffer, rows: usize, part: TokenPart, o: &mut Buffer);
        fn absorb_queries(latent: &LatentOf<Self>, q: &Buffer, rows: usize, absorbed: &mut Buffer);
        fn project_values(latent: &LatentOf<Self>, o: &Buffer, rows: usize, values: &mut Buffer);
        fn gated_delta(net: &DeltaNet<Vector>, layer: StateLayer, pool: &KvPool, buffers: DeltaBuffers<'_, Buffer>);
    }
}

impl Exchange for Failing {
    forward! {
        fn open_lane(creditor: InstanceId, port: LanePort) -> Result<()>;
        fn close_lane(creditor: InstanceId);
        fn send_queries(shape: &AttentionShape, creditor: InstanceId, layer: usize, qkv: &Buffer);
        fn merge_partials(shape: &AttentionShape, creditor: InstanceId, layer: usize, o: &mut Buffer,
            lse: &mut Buffer);
    }
}

impl Sampling for Failing {}

#[test]
fn requests_fail_and_loans_are_repaid() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    // The first request's KV does not fit on node 0, so it has to borrow.
    let setup = Setup::new(FabricChoice::Shm, KvDtype::F32, &[64, 256]);
    let cluster = setup.start_by(&files, Node::engine_on::<Failing>).unwrap();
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
    let request = Request {
        prompt: prompt(3, 5),
        sampling: SamplingParams::default(),
        max_tokens: 1,
        stop_tokens: Vec::new(),
        prompt_logprobs: false,
        resume: Vec::new(),
        salt: Default::default(),
        flow: Default::default(),
    };
    assert_eq!(cluster.node.handle().unwrap().submit(request).err(), Some(Rejected::Draining));
    let lender = cluster.lenders[0].lent_pool().unwrap();
    until("the loan to be repaid", || lender.table().counts().used == 0);
    cluster.stop();
}

fn get(address: SocketAddr, path: &str) -> (u16, Value) {
    let mut socket = TcpStream::connect(address).unwrap();
    write!(socket, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").unwrap();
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
    let cluster = setup.start_by(&files, Node::engine_on::<Failing>).unwrap();
    let ready = Arc::new(AtomicBool::new(true));
    let state = ServerState::new(None, cluster.node.stats_source(), Arc::new(|| json!({})), ready);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    let (end, ended) = tokio::sync::oneshot::channel::<()>();
    let served = runtime.spawn(serve(listener, Arc::new(state), async { drop(ended.await) }));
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
