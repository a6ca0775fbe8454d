//! The images of a request: where each comes from, and the limits on all of them.

use std::io::Read;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use distkv_cluster::control::residency_row::ModelId;
use distkv_codec::at_most;
use distkv_engine::watchdog::watching;
use distkv_error::model::{ModelError, Result as ModelResult};
use distkv_kv::name::Salt;
use distkv_model::vision::{ImageFile, ImageLayout, ImageOptions, MAX_FILE_BYTES, decoding_threads, image_mark};
use distkv_node::budget::Reservation;
use distkv_node::dispatch::work::MAX_IMAGES;
use distkv_node::keys::Caller;
use distkv_node::model::{Model, describe};
use distkv_node::{catalog, peer};
use futures_util::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::content::Media;
use super::verified::VerifiedImages;
use crate::error::ApiError;
use crate::fields::Fields;
use crate::offload::blocking;
use crate::peer::ApiCall;
use crate::state::ServerState;

/// The most bytes that all image files of a request may have together.
const MAX_IMAGE_BYTES: usize = 64 << 20;
/// The limit on a request body if the model takes images, which are a third larger in base64.
pub const MAX_BODY_BYTES_WITH_IMAGES: usize = 2 * MAX_IMAGE_BYTES;
/// For all URLs of a request.
const FETCH_TIME: Duration = Duration::from_secs(30);
/// The tokens of all images, which bounds the size of the rendered prompt.
const MAX_IMAGE_TOKENS: usize = 2 << 20;

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Opens a URL that is not a `data:` URL, for reading before a deadline. Also returns the file's size, if that is known.
/// The error is for the client.
pub type FetchImage = Arc<dyn Fn(&str, Instant) -> anyhow::Result<(Box<dyn Read + Send>, Option<u64>)> + Send + Sync>;

/// Reads the images of the requests for a node's own models.
pub struct ImageReader {
    fetch: FetchImage,
    decoding_bytes: usize,
    verified: VerifiedImages,
}

impl Default for ImageReader {
    fn default() -> Self {
        Self::new(Arc::new(|_, _| Err(anyhow::anyhow!("this server fetches no URLs"))), usize::MAX)
    }
}

impl ImageReader {
    /// Decoding one image may take `decoding_bytes`.
    pub fn new(fetch: FetchImage, decoding_bytes: usize) -> Self {
        Self { fetch, decoding_bytes, verified: VerifiedImages::default() }
    }

    /// Returns the image's tokens.
    fn check(&self, layout: &ImageLayout, file: &ImageFile) -> ModelResult<usize> {
        let pixels = file.size().area();
        let most = self.decoding_bytes / file.decoding_bytes_per_pixel();
        if pixels > most {
            return Err(ModelError::Image(format!(
                "it has {pixels} pixels, and this node has memory to decode {most}"
            )));
        }
        Ok(layout.geometry(file)?.tokens())
    }
}

/// Reads the fields of a request that change its images.
pub(super) fn options(layout: &ImageLayout, fields: &Fields) -> Result<ImageOptions, ApiError> {
    let object = |field| Ok::<_, ApiError>(fields.object(field)?.cloned().unwrap_or_default());
    let invalid = |field| move |error: ModelError| ApiError::field(field, error.to_string());
    let [processor, media] = ["mm_processor_kwargs", "media_io_kwargs"];
    let options = layout.options(&object(processor)?).map_err(invalid(processor))?;
    options.with_media_kwargs(&object(media)?).map_err(invalid(media))
}

/// The images that the messages of a request have [marks](image_mark) for.
#[derive(Default, Serialize, Deserialize)]
pub struct Attachments {
    /// False if the model reads only text.
    pub takes_images: bool,
    pub options: ImageOptions,
    #[serde(deserialize_with = "at_most::<MAX_IMAGES, _, _>")]
    images: Vec<Attachment>,
}

#[derive(Serialize, Deserialize)]
struct Attachment {
    field: String,
    media: Media,
    source: ImageSource,
}

#[derive(Serialize, Deserialize)]
enum ImageSource {
    Base64(String),
    Url(String),
    /// A part without data, such as one with a `file_id`.
    Missing,
}

impl Attachments {
    pub fn new(takes_images: bool) -> Self {
        Self { takes_images, ..Self::default() }
    }

    /// Adds the image of a content part of any API, and returns its mark.
    pub(crate) fn add(&mut self, field: &str, part: &Value, media: Media) -> String {
        let urls =
            [&part["image_url"]["url"], &part["image_url"], &part["source"]["url"], &part["url"], &part["image"]];
        let data = part["source"]["data"].as_str().or(part["base64"].as_str());
        let source = match (urls.into_iter().find_map(Value::as_str), data) {
            (Some(url), _) if !url.starts_with("data:") => ImageSource::Url(url.into()),
            (Some(data), _) | (None, Some(data)) => {
                ImageSource::Base64(data.split_once(',').map_or(data, |(_media_type, data)| data).into())
            }
            (None, None) => ImageSource::Missing,
        };
        self.images.push(Attachment { field: field.into(), media, source });
        image_mark(self.images.len() - 1)
    }

    /// Reads the files and their headers, at a node that has the model. An image that may be [replaced](Media::Replace)
    /// is `None` if that fails, or if it cannot be decoded.
    pub(crate) async fn load(
        self,
        state: &Arc<ServerState>,
        caller: Caller,
        model: &Model,
        reservation: &Arc<Reservation>,
        salt: Salt,
    ) -> Result<Vec<Option<ImageFile>>, ApiError> {
        let Some(layout) = model.text.images().filter(|_| !self.images.is_empty()) else { return Ok(Vec::new()) };
        if self.images.len() > MAX_IMAGES {
            return Err(too_many(format!("it has {} images; the limit is {MAX_IMAGES}", self.images.len())));
        }
        if model.own.is_some() {
            return self.read(&state.images, layout, reservation, salt).await;
        }
        let before = reservation.bytes();
        let count = self.images.len();
        let site = &model.target.site;
        let urls = self.images.iter().filter(|image| matches!(image.source, ImageSource::Url(_))).count();
        reservation.grow(before + MAX_IMAGE_BYTES.min(urls * MAX_FILE_BYTES)).await?;
        let nodes = model.peers(state, |other| other.id == site.id && other.outline.takes_images);
        let call = ApiCall::Images { key: caller.key, model: site.id, salt, images: self };
        let files: Vec<Option<ImageFile>> = peer::ask_any(state, nodes, &call).await?;
        let is_whole = files.len() == count;
        is_whole.then_some(files).ok_or_else(|| ApiError::internal("a node has returned the wrong number of images"))
    }

    /// Like [`load`](Self::load), for another node's request for one of this node's models.
    pub(crate) async fn load_here(
        self,
        state: &Arc<ServerState>,
        model: ModelId,
        reservation: &Arc<Reservation>,
        salt: Salt,
    ) -> Result<Vec<Option<ImageFile>>, ApiError> {
        let gone = || ApiError::not_ready("a node no longer has the model, or its vision tower");
        let site =
            catalog::current(state).sites().find(|site| site.group.is_own && site.id == model).ok_or_else(gone)?;
        let text = describe(state, &site).await?.text;
        self.read(&state.images, text.images().ok_or_else(gone)?, reservation, salt).await
    }

    async fn read(
        self,
        input: &ImageReader,
        layout: &ImageLayout,
        reservation: &Arc<Reservation>,
        salt: Salt,
    ) -> Result<Vec<Option<ImageFile>>, ApiError> {
        let mut deadline = Instant::now() + FETCH_TIME;
        let mut files = Vec::new();
        let mut bytes = 0;
        let mut tokens = 0;
        let is_over = |bytes, tokens| bytes > MAX_IMAGE_BYTES || tokens > MAX_IMAGE_TOKENS;
        // The index, the tokens and the file of each image that is left out if it is damaged.
        let mut unverified = Vec::new();
        let count = self.images.len();
        for Attachment { field, media, source } in self.images {
            let checked = source.read(input, reservation, &mut deadline).await?.and_then(|mut file| {
                file.options = self.options;
                Ok((input.check(layout, &file)?, file))
            });
            match checked {
                Ok((own_tokens, file)) => {
                    bytes += file.bytes().len();
                    tokens += own_tokens;
                    unverified.extend((media == Media::Replace).then(|| (files.len(), own_tokens, file.clone())));
                    files.push(Some(file));
                }
                Err(error) if media == Media::Refuse => return Err(ApiError::field(&field, error.to_string())),
                Err(error) => files.push(leave_out(&error)),
            }
            if files.len() == count || is_over(bytes, tokens) {
                let verify = |(index, tokens, file): (usize, usize, ImageFile)| async move {
                    (index, tokens, file.bytes().len(), input.verified.verify(&file, salt).await)
                };
                let started = Instant::now();
                let mut results =
                    stream::iter(std::mem::take(&mut unverified)).map(verify).buffer_unordered(decoding_threads());
                while let Some((index, own_tokens, own_bytes, result)) = results.next().await {
                    if let Err(error) = result? {
                        files[index] = leave_out(&error);
                        bytes -= own_bytes;
                        tokens -= own_tokens;
                    }
                }
                deadline += started.elapsed();
            }
            if is_over(bytes, tokens) {
                return Err(too_many(format!(
                    "its images have over {MAX_IMAGE_BYTES} bytes or {MAX_IMAGE_TOKENS} tokens"
                )));
            }
        }
        Ok(files)
    }
}

fn leave_out(error: &ModelError) -> Option<ImageFile> {
    tracing::info!(%error, "an image of an earlier message or a tool result is left out");
    None
}

/// Agents shorten their history after this wording.
fn too_many(limit: String) -> ApiError {
    ApiError::too_long(format!("prompt is too long: {limit}"), "messages")
}

impl ImageSource {
    /// The outer error is the server's, and the inner one the image's. A wait for memory extends the `deadline`.
    async fn read(
        self,
        input: &ImageReader,
        reservation: &Arc<Reservation>,
        deadline: &mut Instant,
    ) -> Result<ModelResult<ImageFile>, ApiError> {
        let url = match self {
            Self::Url(url) => url,
            // The reservation for the body covers it.
            Self::Base64(text) => return blocking(move || Ok(decode(&text))).await,
            Self::Missing => {
                return Ok(Err(ModelError::Image(
                    "the part has neither data nor a URL; this server stores no files, and takes no embeddings".into(),
                )));
            }
        };
        let fetch = input.fetch.clone();
        let until = *deadline;
        let before = reservation.bytes();
        let (source, size) = match read_before(until, move || {
            fetch(&url, until).map_err(|error| ModelError::Image(format!("{error:#}")))
        })
        .await?
        {
            Ok(opened) => opened,
            Err(error) => return Ok(Err(error)),
        };
        // One more byte shows that a file is too large. For a moment, it is in memory twice.
        let most = size.unwrap_or(u64::MAX).min(MAX_FILE_BYTES as u64) as usize + 1;
        let asked = Instant::now();
        reservation.grow(before + 2 * most).await?;
        *deadline += asked.elapsed();
        let held = reservation.clone();
        let read = move || {
            let _held = held;
            let mut bytes = Vec::with_capacity(size.map_or(0, |_| most));
            let read = source.take(most as u64).read_to_end(&mut bytes);
            read.map_err(|error| ModelError::Image(format!("reading it failed: {error}")))
                .and_then(|_| ImageFile::new(&bytes))
        };
        let file = read_before(*deadline, read).await?;
        reservation.shrink(before + file.as_ref().map_or(0, |file| file.bytes().len()));
        Ok(file)
    }
}

fn decode(text: &str) -> ModelResult<ImageFile> {
    let bytes = BASE64.decode(text).or_else(|_| BASE64.decode(text.split_ascii_whitespace().collect::<String>()));
    ImageFile::new(&bytes.map_err(|error| ModelError::Image(format!("the data is not valid base64: {error}")))?)
}

/// A fetch over HTTP keeps its own deadline. This one, a little later, is for a file system that hangs.
async fn read_before<T: Send + 'static>(
    deadline: Instant,
    read: impl FnOnce() -> ModelResult<T> + Send + 'static,
) -> Result<ModelResult<T>, ApiError> {
    let watched = blocking(move || {
        let _watched = watching("reading an image");
        Ok(read())
    });
    let result = tokio::time::timeout_at((deadline + Duration::from_secs(1)).into(), watched).await;
    result.unwrap_or_else(|_| Err(ApiError::not_ready("reading the request's images has taken too long")))
}
