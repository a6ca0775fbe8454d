//! Provides the embeddings of the images that sequences are about to reach.
//!
//! One thread decodes one image at a time, which bounds the memory that decoding takes. Meanwhile the engine's thread
//! runs the tower on the previous image, in slices between steps.

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel};
use std::time::{Duration, Instant};

use distkv_compute::device::{DeviceError, StepImages, StepKind};
use distkv_kv::name::Salt;
use distkv_model::error::{ModelError, Result as ModelResult};
use distkv_model::vision::{Encoder, ImageFile, Pixels, PromptImage, Vision};
use distkv_schedule::batch::Batch;
use distkv_schedule::interface::Event;
use distkv_schedule::scheduler::Scheduler;
use distkv_schedule::sequence::SeqId;

use super::command::Command;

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

/// Why the images of these sequences have no embeddings.
pub(super) enum Failure {
    File(Vec<SeqId>, String),
    Device(Vec<SeqId>, DeviceError),
}

pub(super) struct Images {
    pub vision: Arc<Vision>,
    tower: Box<dyn Encoder>,
    decoder: (Sender<ImageFile>, Receiver<ModelResult<Pixels>>),
    prompts: BTreeMap<SeqId, Prompt>,
    /// The least recently used first.
    recent: VecDeque<(Key, Embeddings)>,
    /// The sequences that lack their next image, with its index.
    missing: BTreeMap<SeqId, usize>,
    decoding: Option<Key>,
    encoding: Option<Key>,
    /// The sequence whose image was decoded last. Sequences take turns.
    last: SeqId,
    /// The number of images that the tower has finished.
    pub encoded: u64,
}

impl Images {
    /// The decoding thread wakes the engine through its `inbox`.
    pub fn start(ImageParts { vision, tower }: ImageParts, inbox: SyncSender<Command>) -> std::io::Result<Self> {
        let ((files, undecoded), (results, decoded), own) = (channel(), channel(), vision.clone());
        std::thread::Builder::new().name("images".into()).spawn(move || {
            for file in undecoded {
                // Requests would wait forever if an image made the resizer panic and ended this thread.
                let pixels = catch_unwind(AssertUnwindSafe(|| own.pixels(&file)))
                    .unwrap_or_else(|_| Err(ModelError::Image("it cannot be resized".into())));
                // A full inbox wakes the engine too, and a stopped engine needs nothing.
                _ = (results.send(pixels), inbox.try_send(Command::Wake));
            }
        })?;
        Ok(Self {
            vision,
            tower,
            decoder: (files, decoded),
            prompts: BTreeMap::new(),
            recent: VecDeque::new(),
            missing: BTreeMap::new(),
            decoding: None,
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

    /// Passes a decoded image to the tower, and a missing one to the decoder. Returns true if the tower has work.
    pub fn poll(&mut self) -> Result<bool, Failure> {
        self.encoding = self.encoding.filter(|key| !self.waiting_for(*key).is_empty());
        if let Some(key) = self.decoding.filter(|_| self.encoding.is_none())
            && let Ok(decoded) = self.decoder.1.try_recv()
        {
            self.decoding = None;
            self.tower.start(decoded.map_err(|error| Failure::File(self.waiting_for(key), error.to_string()))?);
            self.encoding = Some(key);
        }
        let mut in_turn = self.missing.range(self.last + 1..).chain(self.missing.range(..=self.last));
        let next = in_turn.find(|(seq, index)| Some(self.prompts[seq].key(**index)) != self.encoding);
        if let Some((&seq, &index)) = next.filter(|_| self.decoding.is_none()) {
            let prompt = &self.prompts[&seq];
            self.decoder.0.send(prompt.images[index].file.clone()).expect("the decoding thread does not panic");
            (self.decoding, self.last) = (Some(prompt.key(index)), seq);
        }
        Ok(self.encoding.is_some())
    }

    /// Runs the tower for at least one piece, and for as long as the next is likely to end within `slice`.
    pub fn encode(&mut self, slice: Duration) -> Result<(), Failure> {
        let (started, mut longest) = (Instant::now(), Duration::ZERO);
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
