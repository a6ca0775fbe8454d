//! A disk cache is valid only for the fingerprint that it was written with, so no model's fingerprint may change.

use std::collections::BTreeMap;

use distkv_compute::device::tensor::DType;
use distkv_model::fingerprint::hash_config;
use distkv_model::load::ModelFiles;
use distkv_model::stream::hash_weights;

use crate::common::golden::GoldenModel;
use crate::heads::{MODELS_WITH_HEADS, open_with_head};

/// The first 16 digits of the hashes of the configuration and of the weights.
fn hashes(files: &ModelFiles) -> String {
    let hashes = [hash_config(&files.config), hash_weights(&files.config, &*files.weights).unwrap()];
    hashes.map(|hash| format!("{:016x}", u64::from_be_bytes(*hash.first_chunk().unwrap()))).join(" ")
}

#[test]
fn every_family_keeps_its_fingerprint() {
    let mut found = BTreeMap::new();
    for model in GoldenModel::all() {
        let dir = tempfile::tempdir().unwrap();
        found.insert(model.name.clone(), hashes(&model.open(dir.path(), DType::F32)));
    }
    for name in MODELS_WITH_HEADS {
        let dir = tempfile::tempdir().unwrap();
        found.insert(format!("{name} with its head"), hashes(&open_with_head(name, dir.path())));
    }
    let known: BTreeMap<String, String> = serde_json::from_str(include_str!("golden/fingerprints.json")).unwrap();
    let different: BTreeMap<_, _> = found.iter().filter(|(name, hashes)| known.get(*name) != Some(hashes)).collect();
    assert!(different.is_empty(), "new or changed: {different:#?}");
    assert_eq!(found.len(), known.len(), "a model is missing");
}
