//! Image files as clients send them. Their bytes are untrusted, and decide the format.
//!
//! Decoding follows Pillow, with one deliberate difference: 16-bit gray is scaled to 8 bits, whereas Pillow clips it,
//! which turns most such images white. JPEG files with arithmetic coding are not supported, nor are TIFF files with a
//! palette, gray with alpha, YCbCr or Group 3 fax compression.

use std::fmt;
use std::io::Cursor;
use std::panic::{UnwindSafe, catch_unwind};
use std::sync::{Arc, LazyLock};

use image::metadata::Orientation;
use image::{DynamicImage, ImageDecoder, ImageError, ImageFormat, ImageReader, ImageResult, Limits, RgbaImage};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::processor::{Size, WHITE};
use super::{ImageOptions, metadata};
use distkv_error::model::{ModelError, Result};

pub const MAX_FILE_BYTES: usize = 32 << 20;
/// 134 megapixels.
pub const MAX_PIXELS: usize = 1 << 27;
/// As in JPEG.
const MAX_SIDE: usize = 65_535;
/// The memory that a decoder may take for a header, which can have compressed metadata.
const MAX_HEADER_BYTES: u64 = 16 << 20;
const MAX_DECODED_BYTES: u64 = 4 * MAX_PIXELS as u64 + MAX_HEADER_BYTES;
const PNG_END: &[u8] = b"\0\0\0\0IEND\xae\x42\x60\x82";

/// The memory of the images that are decoded side by side. An image that needs more is decoded alone.
pub const DECODING_BYTES: usize = 512 << 20;
const MAX_DECODING_THREADS: usize = 8;

/// The most images that are decoded side by side.
pub fn decoding_threads() -> usize {
    static THREADS: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    MAX_DECODING_THREADS.min(*THREADS)
}

/// An image file whose header is within the limits, with its request's options. Clones share the bytes.
#[derive(Clone)]
pub struct ImageFile {
    bytes: Arc<[u8]>,
    digest: [u8; 32],
    size: Size,
    orientation: Orientation,
    pub options: ImageOptions,
}

impl ImageFile {
    /// Reads only the header.
    pub fn new(bytes: &[u8]) -> Result<Self> {
        if bytes.len() > MAX_FILE_BYTES {
            return Err(ModelError::Image(format!("the file has more than {MAX_FILE_BYTES} bytes")));
        }
        let format = format(bytes)?;
        if format == ImageFormat::Jpeg && !metadata::is_whole_jpeg(bytes) {
            return Err(ModelError::Image("the file is truncated".into()));
        }
        let ((width, height), color, decoders_orientation) = guarded(|| {
            // TIFF's decoder checks the whole image against the limit.
            let mut decoder =
                decoder(bytes, format, if format == ImageFormat::Tiff { MAX_DECODED_BYTES } else { MAX_HEADER_BYTES })?;
            Ok((decoder.dimensions(), decoder.color_type(), decoder.orientation().unwrap_or(Orientation::NoTransforms)))
        })?;
        if color.bytes_per_pixel() > 8 {
            return Err(ModelError::Image("floating-point colors are not supported".into()));
        }
        let orientation = metadata::orientation(bytes, format);
        let width = width as usize;
        let height = height as usize;
        use Orientation::{Rotate90, Rotate90FlipH, Rotate270, Rotate270FlipH};
        let size = match orientation {
            Rotate90 | Rotate270 | Rotate90FlipH | Rotate270FlipH => Size { width: height, height: width },
            _ => Size { width, height },
        };
        if size.longest() > MAX_SIDE || !(1..=MAX_PIXELS).contains(&size.area()) {
            let Size { width, height } = size;
            let limits = format!("the limits are {MAX_PIXELS} in all and {MAX_SIDE} on a side");
            return Err(ModelError::Image(format!("it has {width}x{height} pixels; {limits}")));
        }
        let mut digest = *blake3::hash(bytes).as_bytes();
        // Disk caches may hold the KV of the image in the decoder's orientation, under the plain hash.
        if orientation != decoders_orientation {
            digest = blake3::derive_key("distkv image with an orientation in other metadata v1", &digest);
        }
        Ok(Self { bytes: bytes.into(), digest, size, orientation, options: ImageOptions::default() })
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Identifies the picture, without the options.
    pub fn digest(&self) -> &[u8; 32] {
        &self.digest
    }

    /// When it is upright.
    pub fn size(&self) -> Size {
        self.size
    }

    /// The most memory that decoding and resizing take.
    pub fn decoding_bytes_per_pixel(&self) -> usize {
        if matches!(format(&self.bytes), Ok(ImageFormat::Tiff)) { 16 } else { 12 }
    }

    /// The part of [`DECODING_BYTES`] that the image counts for: at least the share of a thread, and at most all.
    pub fn decoding_share(&self) -> usize {
        (self.size.area() * self.decoding_bytes_per_pixel()).clamp(DECODING_BYTES / decoding_threads(), DECODING_BYTES)
    }

    /// Decodes the whole file.
    pub fn verify(&self) -> Result<()> {
        self.decode(WHITE).map(drop)
    }

    /// The upright image on the `background`; of an animation, the first frame.
    pub(super) fn decode(&self, background: [u8; 3]) -> Result<RgbaImage> {
        let format = format(&self.bytes)?;
        // Pillow does not need a PNG's last chunk.
        let lacks_end = format == ImageFormat::Png && !self.bytes.ends_with(PNG_END);
        let completed = lacks_end.then(|| [&self.bytes[..], PNG_END].concat());
        let background = (format == ImageFormat::Gif).then(|| gif_canvas(&self.bytes)).flatten().unwrap_or(background);
        let mut image = guarded(|| {
            let decoder = decoder(completed.as_deref().unwrap_or(&self.bytes), format, MAX_DECODED_BYTES)?;
            let mut image = DynamicImage::from(DynamicImage::from_decoder(decoder)?.into_rgba8());
            image.apply_orientation(self.orientation);
            Ok(image.into_rgba8())
        })?;
        for [colors @ .., alpha] in image.as_chunks_mut::<4>().0.iter_mut().filter(|pixel| pixel[3] < 255) {
            let share = |color: u8, weight: u8| u32::from(color) * u32::from(weight);
            for (color, behind) in colors.iter_mut().zip(background) {
                *color = ((share(*color, *alpha) + share(behind, 255 - *alpha) + 127) / 255) as u8;
            }
        }
        Ok(image)
    }
}

/// The color that Pillow shows around a first frame that is smaller than the image, unless the frame has transparency.
fn gif_canvas(bytes: &[u8]) -> Option<[u8; 3]> {
    let mut decoder = gif::Decoder::new(bytes).ok()?;
    decoder.next_frame_info().ok()?.filter(|frame| frame.transparent.is_none())?;
    decoder.palette().ok()?.first_chunk().copied()
}

fn format(bytes: &[u8]) -> Result<ImageFormat> {
    use ImageFormat::{Bmp, Gif, Ico, Jpeg, Png, Pnm, Qoi, Tiff, WebP};
    const READ: &str = "PNG, JPEG, WebP, GIF, BMP, TIFF, ICO, PNM or QOI file";
    let name = match (image::guess_format(bytes), bytes) {
        // Its first bytes can also begin an icon.
        (_, [_, _, _, _, b'f', b't', b'y', b'p', ..]) => "AVIF and HEIC",
        (Ok(format @ (Png | Jpeg | WebP | Gif | Bmp | Tiff | Ico | Pnm | Qoi)), _) => return Ok(format),
        (_, [b'I', b'I', b'+', 0, ..] | [b'M', b'M', 0, b'+', ..]) => return Ok(Tiff),
        (_, [_, _, _, _, b'j', b'P', ..] | [0xff, 0x4f, 0xff, 0x51, ..]) => "JPEG 2000",
        (_, [b'%', b'P', b'D', b'F', ..]) => "PDF",
        _ => return Err(ModelError::Image(format!("the data is not a {READ}"))),
    };
    Err(ModelError::Image(format!("unsupported: {name} files are not read; convert it to a {READ}")))
}

fn decoder(bytes: &[u8], format: ImageFormat, max_bytes: u64) -> ImageResult<impl ImageDecoder> {
    let mut reader = ImageReader::with_format(Cursor::new(bytes), format);
    let mut limits = Limits::no_limits();
    limits.max_alloc = Some(max_bytes);
    reader.limits(limits);
    reader.into_decoder()
}

/// Turns a decoder's errors and panics into errors of the request.
fn guarded<T>(decode: impl FnOnce() -> ImageResult<T> + UnwindSafe) -> Result<T> {
    let result = catch_unwind(decode).map_err(|_| ModelError::Image("the file is damaged".into()))?;
    result.map_err(|error| match error {
        ImageError::Unsupported(error) => ModelError::Image(format!("unsupported: {error}; convert it to PNG")),
        error => ModelError::Image(format!("the file is damaged: {error}")),
    })
}

impl PartialEq for ImageFile {
    fn eq(&self, other: &Self) -> bool {
        (self.digest, self.options) == (other.digest, other.options)
    }
}

/// Is serialized at once, not byte by byte.
struct Bytes<'a>(&'a [u8]);

impl Serialize for Bytes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

impl Serialize for ImageFile {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        (Bytes(&self.bytes), self.options).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ImageFile {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        let (bytes, options) = <(&[u8], ImageOptions)>::deserialize(deserializer)?;
        Ok(Self { options, ..Self::new(bytes).map_err(serde::de::Error::custom)? })
    }
}

impl fmt::Debug for ImageFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "image of {}x{} pixels in {} bytes", self.size.width, self.size.height, self.bytes.len())
    }
}
