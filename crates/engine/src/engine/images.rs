//! Provides the embeddings of the images that sequences are about to reach.
//!
//! Several threads decode the images that sequences lack, and then those that they will reach next. Meanwhile the engine's
//! thread runs the tower on one image at a time, in slices between steps.

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use distkv_compute::device::{DeviceError, StepImages, StepKind};
use distkv_error::model::{ModelError, Result as ModelResult};
use distkv_kv::name::Salt;
use distkv_model::vision::{DECODING_BYTES, Encoder, ImageFile, Pixels, PromptImage, Vision, decoding_threads};
use distkv_schedule::batch::Batch;
use distkv_schedule::interface::Event;
use distkv_schedule::scheduler::Scheduler;
use distkv_schedule::sequence::SeqId;

use super::command::Command;
use super::decode_queue::DecodeQueue;

/// Bytes of recent embeddings that are kept, for an image that follows different text, or whose KV was lost.
const RECENT_BYTES: usize = 256 << 20;

/// A loaded vision tower.
pub struct ImageParts {
    pub vision: Arc<Vision>,
    pub tower: Box<dyn Encoder>,
}

/// Requests share embeddings only if they could share cached blocks.
type Key = (Salt, [u8; 32]);
type Embeddings = Arc<Vec<f32>>;
type Decoded = ModelResult<Pixels>;

struct Prompt {
    images: Vec<PromptImage>,
    salt: Salt,
    /// The index and the embeddings of the image that the sequence has reached.
    held: Option<(usize, Embeddings)>,
}

impl Prompt {
    fn key(&self, index: usize) -> Key {
        (self.salt, self.images[index].span.content)
    }
}

struct WantedImage {
    key: Key,
    seq: SeqId,
    /// Among the sequence's images.
    index: usize,
}

/// Why the images of these sequences have no embeddings.
pub(super) enum Failure {
    File(Vec<SeqId>, String),
    Device(Vec<SeqId>, DeviceError),
}

pub(super) struct Images {
    pub vision: Arc<Vision>,
    tower: Box<dyn Encoder>,
    /// To the decoding threads, and from them.
    files: Sender<(Key, ImageFile)>,
    results: Receiver<(Key, Decoded)>,
    prompts: BTreeMap<SeqId, Prompt>,
    /// The least recently used first.
    recent: VecDeque<(Key, Embeddings)>,
    /// The sequences that lack their next image, with its index.
    missing: BTreeMap<SeqId, usize>,
    decoding: DecodeQueue<Key, Decoded>,
    encoding: Option<Key>,
    /// The sequence whose image was decoded last. Sequences take turns.
    last: SeqId,
    /// The number of images that the tower has finished.
    pub encoded: u64,
}

impl Images {
    /// The decoding threads wake the engine through its `inbox`.
    pub fn start(ImageParts { vision, tower }: ImageParts, inbox: SyncSender<Command>) -> std::io::Result<Self> {
        let (files, undecoded) = channel::<(Key, ImageFile)>();
        let (decoded, results) = channel();
        let undecoded = Arc::new(Mutex::new(undecoded));
        for _ in 0..decoding_threads() {
            let undecoded = undecoded.clone();
            let decoded = decoded.clone();
            let vision = vision.clone();
            let inbox = inbox.clone();
            let next = move || undecoded.lock().unwrap_or_else(PoisonError::into_inner).recv().ok();
            std::thread::Builder::new().name("images".into()).spawn(move || {
                for (key, file) in std::iter::from_fn(next) {
                    // Requests would wait forever if an image made the resizer panic and ended this thread.
                    let pixels = catch_unwind(AssertUnwindSafe(|| vision.pixels(&file)))
                        .unwrap_or_else(|_| Err(ModelError::Image("it cannot be resized".into())));
                    // A full inbox wakes the engine too, and a stopped engine needs nothing.
                    _ = (decoded.send((key, pixels)), inbox.try_send(Command::Wake));
                }
            })?;
        }
        Ok(Self {
            vision,
            tower,
            files,
            results,
            prompts: BTreeMap::new(),
            recent: VecDeque::new(),
            missing: BTreeMap::new(),
            decoding: DecodeQueue::new(DECODING_BYTES),
            encoding: None,
            last: 0,
            encoded: 0,
        })
    }

    pub fn add(&mut self, seq: SeqId, images: Vec<PromptImage>, salt: Salt) {
        self.prompts.insert(seq, Prompt { images, salt, held: None });
    }

    /// Gives each sequence the image within its next `rows` tokens, if that is encoded, and forgets the sequences that
    /// have ended. Returns true if the scheduler has learned something.
    pub fn assign(&mut self, scheduler: &mut Scheduler, rows: usize, has_client: impl Fn(SeqId) -> bool) -> bool {
        self.missing.clear();
        let mut events = Vec::new();
        self.prompts.retain(|&seq, prompt| {
            let Some(sequence) = scheduler.admitted().iter().find(|sequence| sequence.id == seq) else {
                prompt.held = None;
                return has_client(seq);
            };
            let wanted = sequence.next_image(rows);
            // A sequence that waits for memory wants no image for now.
            prompt.held.take_if(|(index, _)| wanted.map_or(sequence.is_decoding(), |wanted| wanted != *index));
            if let Some(index) = wanted.filter(|_| prompt.held.is_none()) {
                prompt.held = take_recent(&mut self.recent, prompt.key(index)).map(|embeddings| (index, embeddings));
                self.missing.extend(prompt.held.is_none().then_some((seq, index)));
            }
            let ready = prompt.held.as_ref().map(|(index, _)| *index);
            events.extend((ready != sequence.images.ready()).then_some(Event::Image(seq, ready)));
            true
        });
        let has_news = !events.is_empty();
        events.into_iter().for_each(|event| scheduler.handle(event));
        has_news
    }

    fn waiting_for(&self, key: Key) -> Vec<SeqId> {
        self.missing.iter().filter(|(seq, index)| self.prompts[seq].key(**index) == key).map(|(seq, _)| *seq).collect()
    }

    /// Passes a decoded image to the tower, and further ones to the decoding threads. Returns true if the tower has work.
    pub fn poll(&mut self) -> Result<bool, Failure> {
        self.results.try_iter().for_each(|(key, decoded)| self.decoding.finish(key, decoded));
        let missing = self.missing_images();
        let upcoming = self.upcoming_images();
        let is_in = |images: &[WantedImage], key| images.iter().any(|image| image.key == key);
        self.encoding = self.encoding.filter(|key| is_in(&missing, *key));
        while self.decoding.take(|key| !is_in(&missing, key) && !is_in(&upcoming, key)).is_some() {}
        if self.encoding.is_none()
            && let Some((key, decoded)) = self.decoding.take(|key| is_in(&missing, key))
        {
            self.tower.start(decoded.map_err(|error| Failure::File(self.waiting_for(key), error.to_string()))?);
            self.encoding = Some(key);
        }
        for (at, &WantedImage { key, seq, index }) in missing.iter().chain(&upcoming).enumerate() {
            let file = &self.prompts[&seq].images[index].file;
            let is_missing = at < missing.len();
            let is_encoded = || self.recent.iter().any(|(known, _)| *known == key);
            if self.encoding == Some(key) || self.decoding.has(key) || is_encoded() {
                continue;
            }
            // Smaller images must not pass one that waits for memory, or it might never start.
            if !self.decoding.start(key, file.decoding_share(), |other| is_missing && !is_in(&missing, other)) {
                break;
            }
            self.files.send((key, file.clone())).expect("the decoding threads do not panic");
            self.last = if is_missing { seq } else { self.last };
        }
        Ok(self.encoding.is_some())
    }

    /// The images that sequences wait for, in the order of their turns.
    fn missing_images(&self) -> Vec<WantedImage> {
        let in_turn = self.missing.range(self.last + 1..).chain(self.missing.range(..=self.last));
        in_turn.map(|(&seq, &index)| WantedImage { key: self.prompts[&seq].key(index), seq, index }).collect()
    }

    /// The images after those that sequences have reached: as many as there are threads, the oldest sequence's first.
    fn upcoming_images(&self) -> Vec<WantedImage> {
        let upcoming = self.prompts.iter().flat_map(|(&seq, prompt)| {
            let reached = prompt.held.as_ref().map(|(index, _)| index).or(self.missing.get(&seq));
            let indices = reached.map_or(0..0, |index| index + 1..prompt.images.len());
            indices.map(move |index| WantedImage { key: prompt.key(index), seq, index })
        });
        upcoming.take(decoding_threads()).collect()
    }

    /// Runs the tower for at least one piece, and for as long as the next is likely to end within `slice`.
    pub fn encode(&mut self, slice: Duration) -> Result<(), Failure> {
        let started = Instant::now();
        let mut longest = Duration::ZERO;
        while let Some(key) = self.encoding.filter(|_| longest.is_zero() || started.elapsed() + longest <= slice) {
            let begun = Instant::now();
            let Some(finished) = self.tower.advance().transpose() else {
                longest = longest.max(begun.elapsed());
                continue;
            };
            self.encoding = None;
            let embeddings = finished.map_err(|error| Failure::Device(self.waiting_for(key), error))?;
            self.encoded += 1;
            self.recent.push_back((key, Arc::new(embeddings)));
            let bytes =
                |recent: &VecDeque<(Key, Embeddings)>| recent.iter().map(|it| size_of_val(&it.1[..])).sum::<usize>();
            while self.recent.len() > 1 && bytes(&self.recent) > RECENT_BYTES {
                self.recent.pop_front();
            }
        }
        Ok(())
    }

    /// Adds to `batch` what the images of its sequences contribute.
    pub fn fill(&self, batch: &mut Batch) {
        if !batch.items.iter().any(|item| self.prompts.contains_key(&item.seq)) {
            return;
        }
        let mut step = StepImages::default();
        for (item, prompt) in batch.items.iter().filter_map(|item| Some((item, self.prompts.get(&item.seq)?))) {
            if self.vision.has_rope_axes() && step.positions.is_empty() {
                step.positions.extend(batch.slots.iter().map(|slot| [slot.position; 3]));
            }
            let embeddings = prompt.held.as_ref().map_or(&[][..], |(_, embeddings)| embeddings);
            let tokens = item.position..item.position + item.rows.len() as u32;
            match batch.head.kind {
                StepKind::Model => {
                    self.vision.add_rows(&mut step, (item.rows.start, tokens), &prompt.images, embeddings)
                }
                _ => self.vision.add_positions(&mut step, (item.rows.start, tokens), &prompt.images),
            }
        }
        if let Some(token) = self.vision.row_token() {
            step.rows.iter().for_each(|&row| batch.tokens[row as usize] = token);
        }
        batch.set_images(step);
    }
}

/// Looks up embeddings, which makes them the most recently used.
fn take_recent(recent: &mut VecDeque<(Key, Embeddings)>, key: Key) -> Option<Embeddings> {
    let entry = recent.remove(recent.iter().position(|(known, _)| *known == key)?)?;
    recent.push_back(entry.clone());
    Some(entry.1)
}
