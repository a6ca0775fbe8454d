//! What a node reports right after it has started.

use distkv_engine::node::Instance;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;
use serde_json::{Value, json};

use crate::common::cluster::{Setup, model};

/// Repeated, because a row that is published too late can still appear in time by chance.
#[test]
fn a_node_lists_itself_as_soon_as_it_has_started() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let status = |node: &Instance| -> Value { distkv_engine::node::cluster_json(node.into(), None)() };
    for _ in 0..5 {
        let cluster = Setup::new(FabricChoice::Tcp, KvDtype::F32, &[256]).start_by(&files, |config, parts| {
            let lender = Instance::lender(config, 1 << 20)?;
            assert_eq!(status(&lender)["instances"][0]["lendable_bytes"], 1 << 20);
            lender.stop();
            let engine = Instance::engine(config, parts)?;
            assert_eq!(status(&engine)["instances"][0]["blocks_total"], 16);
            Ok(engine)
        });
        cluster.unwrap().stop();
    }
}
