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
use distkv::device::tensor::RawTensor;
use distkv::device::{
    AttentionShape, Device, DeviceError, HeadNorms, LaneRows, Norm, Pass, QueryScaling, Result, Rope, StepInput,
};
use distkv::engine::{Rejected, Request};
use distkv::kv::pool::KvPool;
use distkv::kv::rblock::{InstanceId, KvDtype, KvShape};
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

impl Device for Failing {
    type Matrix = Matrix;
    type Vector = Vector;
    type Buffer = Buffer;

    fn describe(&self) -> String {
        "failing cpu".into()
    }

    fn load_matrix(&mut self, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        self.cpu.load_matrix(parts)
    }

    fn load_vector(&mut self, parts: &[RawTensor<'_>]) -> Result<Vector> {
        self.cpu.load_vector(parts)
    }

    fn buffer(&mut self, rows: usize, cols: usize) -> Result<Buffer> {
        self.cpu.buffer(rows, cols)
    }

    fn begin_step(&mut self, rope: &Rope, step: &StepInput<'_>, pool: &KvPool, lanes: &[LaneRows<'_>]) -> Result<Pass> {
        self.cpu.begin_step(rope, step, pool, lanes)
    }

    fn end_step(&mut self) -> Result<()> {
        match self.steps_left.checked_sub(1) {
            Some(steps_left) => self.steps_left = steps_left,
            None => return Err(DeviceError::Lost("a step on it: an illegal memory access".into())),
        }
        self.cpu.end_step()
    }

    fn embed(&mut self, table: &Matrix, out: &mut Buffer) {
        self.cpu.embed(table, out);
    }

    fn rms_norm(&mut self, x: &Buffer, rows: usize, norm: Norm<'_, Vector>, out: &mut Buffer) {
        self.cpu.rms_norm(x, rows, norm, out);
    }

    fn linear(&mut self, x: &Buffer, rows: usize, weight: &Matrix, bias: Option<&Vector>, out: &mut Buffer) {
        self.cpu.linear(x, rows, weight, bias, out);
    }

    fn linear_add(&mut self, x: &Buffer, rows: usize, weight: &Matrix, bias: Option<&Vector>, out: &mut Buffer) {
        self.cpu.linear_add(x, rows, weight, bias, out);
    }

    fn rope_append(
        &mut self,
        shape: &AttentionShape,
        norms: Option<HeadNorms<'_, Vector>>,
        layer: distkv::device::KvLayer,
        pool: &KvPool,
        qkv: &mut Buffer,
    ) {
        self.cpu.rope_append(shape, norms, layer, pool, qkv);
    }

    fn scale_queries(&mut self, shape: &AttentionShape, growth: QueryScaling, qkv: &mut Buffer) {
        self.cpu.scale_queries(shape, growth, qkv);
    }

    fn attention(
        &mut self,
        shape: &AttentionShape,
        window: Option<u32>,
        layer: distkv::device::KvLayer,
        pool: &KvPool,
        qkv: &Buffer,
        o: &mut Buffer,
        lse: &mut Buffer,
    ) {
        self.cpu.attention(shape, window, layer, pool, qkv, o, lse);
    }

    fn open_lane(&mut self, creditor: InstanceId, port: LanePort) -> Result<()> {
        self.cpu.open_lane(creditor, port)
    }

    fn close_lane(&mut self, creditor: InstanceId) {
        self.cpu.close_lane(creditor);
    }

    fn send_queries(&mut self, shape: &AttentionShape, creditor: InstanceId, layer: usize, qkv: &Buffer) {
        self.cpu.send_queries(shape, creditor, layer, qkv);
    }

    fn merge_partials(
        &mut self,
        shape: &AttentionShape,
        creditor: InstanceId,
        layer: usize,
        o: &mut Buffer,
        lse: &mut Buffer,
    ) {
        self.cpu.merge_partials(shape, creditor, layer, o, lse);
    }

    fn glu(&mut self, gate_up: &Buffer, rows: usize, gating: Gating, out: &mut Buffer) {
        self.cpu.glu(gate_up, rows, gating, out);
    }

    fn copy(&mut self, x: &Buffer, rows: usize, out: &mut Buffer) {
        self.cpu.copy(x, rows, out);
    }

    fn gelu_mul(&mut self, gate: &Buffer, rows: usize, up: &Buffer, part: usize, out: &mut Buffer) {
        self.cpu.gelu_mul(gate, rows, up, part, out);
    }

    fn scale(&mut self, x: &mut Buffer, rows: usize, factor: f32) {
        self.cpu.scale(x, rows, factor);
    }

    fn softcap(&mut self, x: &mut Buffer, rows: usize, limit: f32) {
        self.cpu.softcap(x, rows, limit);
    }

    fn add_normed(&mut self, x: &Buffer, rows: usize, norm: Norm<'_, Vector>, out: &mut Buffer) {
        self.cpu.add_normed(x, rows, norm, out);
    }

    fn experts(&mut self, x: &Buffer, routed: &Buffer, rows: usize, layer: &Experts<Matrix, Vector>, out: &mut Buffer) {
        self.cpu.experts(x, routed, rows, layer, out);
    }

    fn reserve_experts(&mut self, rows: usize, layer: &Experts<Matrix, Vector>) -> Result<()> {
        self.cpu.reserve_experts(rows, layer)
    }

    fn apply_sinks(&mut self, rows: usize, sinks: &Vector, lse: &Buffer, o: &mut Buffer) {
        self.cpu.apply_sinks(rows, sinks, lse, o);
    }

    fn select_rope(&mut self, rope: &Rope) {
        self.cpu.select_rope(rope);
    }

    fn gather(&mut self, x: &Buffer, rows: &[u32], out: &mut Buffer) {
        self.cpu.gather(x, rows, out);
    }

    fn download(&mut self, x: &Buffer, rows: usize, dst: &mut [f32]) -> Result<()> {
        self.cpu.download(x, rows, dst)
    }
}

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
