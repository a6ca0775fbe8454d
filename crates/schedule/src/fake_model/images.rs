//! The fake model's images, which take a few steps to encode.

use distkv_kv::name::ImageSpan;
use rand::RngExt;

use super::{CHUNK, World};
use crate::batch::Batch;
use crate::images::Images;
use crate::interface::Event;

impl World {
    /// The images of a prompt: of several lengths, and some of them adjacent.
    pub(super) fn images_in(&self, len: usize) -> Images {
        let Some(is_bidirectional) = self.images else { return Images::default() };
        let spans =
            (0..len).step_by(200).flat_map(|at| [at + 3..at + 20, at + 20..at + 20 + CHUNK, at + 130..at + 165]);
        let spans = spans.filter(|span| span.end <= len).map(|tokens| ImageSpan { tokens, content: [0; 32], shift: 0 });
        Images::new(spans.collect(), is_bidirectional)
    }

    pub(super) fn encode_images(&mut self) {
        let wanted = self.scheduler.admitted().iter().map(|s| (s.id, s.next_image(CHUNK), s.images.ready()));
        for (seq, wanted, _) in wanted.filter(|(_, wanted, ready)| wanted != ready).collect::<Vec<_>>() {
            if !self.scheduler.owes_prefill() {
                self.scheduler.handle(Event::EncodedImages);
                self.scheduler.handle(Event::Image(seq, wanted.filter(|_| self.rng.random_bool(0.5))));
            }
        }
    }

    pub(super) fn check_images(&self, batch: &Batch) {
        for item in &batch.items {
            let images = &self.scheduler.get(item.seq).unwrap().images;
            assert!(images.within(item.position as usize..item.end()).all(|index| images.ready() == Some(index)));
            assert_eq!(images.cut_by(item.end()), None, "a step ends within a bidirectional image");
        }
    }
}
