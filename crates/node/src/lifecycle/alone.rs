//! A node around an instance that a command has started itself. It has no lifecycle, and no other node can call it.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use anyhow::{Context, Result};
use distkv_command::serve::ServeOptions;
use distkv_engine::node::Instance;
use distkv_model::load::ModelFiles;

use super::report;
use crate::peer::Membership;
use crate::setup::{self, description};
use crate::{LoadedModel, Node, Outline, PackedDescription, Residence};

impl Node {
    /// `instance` has loaded these `files`.
    pub fn alone(options: &ServeOptions, files: &ModelFiles, instance: &Instance) -> Result<Self> {
        let images = setup::images(files).filter(|_| instance.vision().is_some());
        let (own, parts) = (description::own_model(options, files)?, description::parts(options, files, images)?);
        let (engine, identity) = instance.handle().cloned().zip(instance.identity()).context("it has no engine")?;
        let outline =
            Outline { max_len: parts.settings.max_len, takes_images: parts.images.is_some(), ..Outline::default() };
        let (packed, ready) =
            (PackedDescription { outline, ..PackedDescription::default() }, Arc::new(AtomicBool::new(true)));
        let monitor = report::monitor(instance.into(), Some(&own.names[0]));
        let loaded = LoadedModel {
            id: instance.id(),
            model: 0,
            engine,
            identity,
            description: parts.build(),
            packed: packed.clone(),
            vision: instance.vision().cloned(),
            updates: None,
            monitor: monitor.clone(),
            ready: ready.clone(),
            discovers_until: Instant::now(),
            activity: Default::default(),
        };
        let (directory, is_batch_invariant) = (instance.node().directory().clone(), own.is_batch_invariant);
        let member = Membership { directory, places_locally: true, is_batch_invariant, ..Membership::default() };
        let residence = Residence::of_loaded(&member, Some(&own.names[0]));
        Ok(Self::new(member, residence, vec![(own, packed)], monitor, ready).with_instance(loaded))
    }
}
