//! Image files as clients send them. Their bytes are untrusted, and decide the format.

use std::fmt;
use std::io::Cursor;
use std::panic::{UnwindSafe, catch_unwind};
use std::sync::Arc;

use image::metadata::Orientation;
use image::{DynamicImage, ImageDecoder, ImageFormat, ImageReader, ImageResult, Limits, RgbaImage};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::processor::Size;
use crate::error::{ModelError, Result};

pub const MAX_FILE_BYTES: usize = 32 << 20;
/// 134 megapixels. Decoding takes up to 12 bytes for each.
pub const MAX_PIXELS: usize = 1 << 27;
/// As in JPEG.
const MAX_SIDE: usize = 65_535;
/// The memory that a decoder may take for a header, which can have compressed metadata.
const MAX_HEADER_BYTES: u64 = 16 << 20;

/// A PNG, JPEG, WebP or GIF file whose header is within the limits. Clones share the bytes.
#[derive(Clone)]
pub struct ImageFile {
    bytes: Arc<[u8]>,
    digest: [u8; 32],
    size: Size,
}

impl ImageFile {
    /// Reads only the header.
    pub fn new(bytes: &[u8]) -> Result<Self> {
        if bytes.len() > MAX_FILE_BYTES {
            return Err(ModelError::Image(format!("the file has more than {MAX_FILE_BYTES} bytes")));
        }
        let format = format(bytes)?;
        let size = guarded(|| {
            let mut decoder = decoder(bytes, format, MAX_HEADER_BYTES)?;
            let (width, height) = decoder.dimensions();
            let (width, height) = (width as usize, height as usize);
            use Orientation::{Rotate90, Rotate90FlipH, Rotate270, Rotate270FlipH};
            Ok(match orientation(&mut decoder) {
                Rotate90 | Rotate270 | Rotate90FlipH | Rotate270FlipH => Size { width: height, height: width },
                _ => Size { width, height },
            })
        })?;
        if size.longest() > MAX_SIDE || !(1..=MAX_PIXELS).contains(&size.area()) {
            let Size { width, height } = size;
            let limits = format!("the limits are {MAX_PIXELS} in all and {MAX_SIDE} on a side");
            return Err(ModelError::Image(format!("it has {width}x{height} pixels; {limits}")));
        }
        Ok(Self { bytes: bytes.into(), digest: *blake3::hash(bytes).as_bytes(), size })
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Hash of the bytes.
    pub fn digest(&self) -> &[u8; 32] {
        &self.digest
    }

    /// When it is upright.
    pub fn size(&self) -> Size {
        self.size
    }

    /// The upright image on a white background; of an animation, the first frame.
    pub(super) fn decode(&self) -> Result<RgbaImage> {
        let format = format(&self.bytes)?;
        let mut image = guarded(|| {
            let mut decoder = decoder(&self.bytes, format, 4 * MAX_PIXELS as u64 + MAX_HEADER_BYTES)?;
            let orientation = orientation(&mut decoder);
            let mut image = DynamicImage::from(DynamicImage::from_decoder(decoder)?.into_rgba8());
            image.apply_orientation(orientation);
            Ok(image.into_rgba8())
        })?;
        for [colors @ .., alpha] in image.as_chunks_mut::<4>().0.iter_mut().filter(|pixel| pixel[3] < 255) {
            let on_white = |color: u8| 255 - ((u32::from(255 - color) * u32::from(*alpha) + 127) / 255) as u8;
            *colors = colors.map(on_white);
        }
        Ok(image)
    }
}

fn format(bytes: &[u8]) -> Result<ImageFormat> {
    match image::guess_format(bytes) {
        Ok(format @ (ImageFormat::Png | ImageFormat::Jpeg | ImageFormat::WebP | ImageFormat::Gif)) => Ok(format),
        _ => Err(ModelError::Image("the data is not a PNG, JPEG, WebP or GIF file".into())),
    }
}

fn decoder(bytes: &[u8], format: ImageFormat, max_bytes: u64) -> ImageResult<impl ImageDecoder> {
    let (mut reader, mut limits) = (ImageReader::with_format(Cursor::new(bytes), format), Limits::no_limits());
    limits.max_alloc = Some(max_bytes);
    reader.limits(limits);
    reader.into_decoder()
}

/// Like image viewers, this ignores damaged EXIF data.
fn orientation(decoder: &mut impl ImageDecoder) -> Orientation {
    decoder.orientation().unwrap_or(Orientation::NoTransforms)
}

/// Turns a decoder's errors and panics into errors of the request.
fn guarded<T>(decode: impl FnOnce() -> ImageResult<T> + UnwindSafe) -> Result<T> {
    let result = catch_unwind(decode).map_err(|_| ModelError::Image("the file is damaged".into()))?;
    result.map_err(|error| ModelError::Image(format!("the file is damaged: {error}")))
}

impl PartialEq for ImageFile {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest
    }
}

impl Serialize for ImageFile {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.bytes)
    }
}

impl<'de> Deserialize<'de> for ImageFile {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        Self::new(<&[u8]>::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

impl fmt::Debug for ImageFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "image of {}x{} pixels in {} bytes", self.size.width, self.size.height, self.bytes.len())
    }
}
