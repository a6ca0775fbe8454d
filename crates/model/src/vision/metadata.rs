//! What the decoders miss in an image file: its orientation in every place where Pillow finds it, and whether a JPEG
//! file is complete.

use std::io::Read;

use flate2::read::ZlibDecoder;
use image::ImageFormat;
use image::metadata::Orientation;

const EXIF_PREFIX: &[u8] = b"Exif\0\0";
const JPEG_XMP_PREFIX: &[u8] = b"http://ns.adobe.com/xap/1.0/\0";
const ORIENTATION_TAG: u32 = 0x0112;
/// As in Pillow.
const MAX_TEXT_BYTES: u64 = 1 << 20;

const APP1: u8 = 0xe1;
const START_OF_SCAN: u8 = 0xda;
const END_OF_IMAGE: u8 = 0xd9;

/// EXIF data takes precedence over XMP. Like image viewers, this ignores damaged metadata.
pub(super) fn orientation(bytes: &[u8], format: ImageFormat) -> Orientation {
    let code = match format {
        ImageFormat::Jpeg => {
            let header = || jpeg_segments(bytes).take_while(|(marker, _)| *marker != START_OF_SCAN);
            let with = |prefix: &'static [u8]| {
                header().filter(|(marker, _)| *marker == APP1).filter_map(move |(_, data)| data.strip_prefix(prefix))
            };
            with(EXIF_PREFIX).next().and_then(in_exif).or_else(|| in_xmp(with(JPEG_XMP_PREFIX).last()?))
        }
        ImageFormat::Png => {
            let exif = png_chunks(bytes).filter(|(kind, _)| kind == b"eXIf").last().map(|(_, data)| data.to_vec());
            let exif = exif.or_else(|| from_raw_profile(&png_text(bytes, b"Raw profile type exif\0")?));
            exif.as_deref().and_then(in_exif).or_else(|| in_xmp(&png_text(bytes, b"XML:com.adobe.xmp\0")?))
        }
        ImageFormat::WebP => {
            let chunk = |wanted: &[u8; 4]| riff_chunks(bytes).find(|(kind, _)| kind == wanted).map(|(_, data)| data);
            chunk(b"EXIF").and_then(in_exif).or_else(|| in_xmp(chunk(b"XMP ")?))
        }
        ImageFormat::Tiff => in_exif(bytes).or_else(|| in_xmp(bytes)),
        _ => None,
    };
    code.and_then(|code| Orientation::from_exif(code.try_into().ok()?)).unwrap_or(Orientation::NoTransforms)
}

/// The decoder fills the rest of a truncated file with gray.
pub(super) fn is_whole_jpeg(bytes: &[u8]) -> bool {
    jpeg_segments(bytes).any(|(marker, _)| marker == END_OF_IMAGE)
}

/// Each marker with its data. The compressed pixels between them are skipped.
fn jpeg_segments(bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        // 0xff is followed by 0 in compressed data, and restart markers and the start of the image have no length.
        let at = rest.windows(2).position(|it| it[0] == 0xff && !matches!(it[1], 0 | 1 | 0xd0..=0xd8 | 0xff))?;
        let marker = rest[at + 1];
        rest = &rest[at + 2..];
        if marker == END_OF_IMAGE {
            return Some((marker, std::mem::take(&mut rest)));
        }
        let len = usize::from(u16::from_be_bytes(*rest.first_chunk()?)).max(2);
        Some((marker, &rest.split_off(..len)?[2..]))
    })
}

fn png_chunks(bytes: &[u8]) -> impl Iterator<Item = ([u8; 4], &[u8])> {
    let mut rest = bytes.get(8..).unwrap_or_default();
    let chunks = std::iter::from_fn(move || {
        let &[len, kind] = rest.split_off(..8)?.as_chunks().0 else { return None };
        let data = rest.split_off(..u32::from_be_bytes(len) as usize)?;
        rest.split_off(..4).map(|_checksum| (kind, data))
    });
    chunks.take_while(|(kind, _)| kind != b"IEND")
}

fn riff_chunks(bytes: &[u8]) -> impl Iterator<Item = ([u8; 4], &[u8])> {
    let mut rest = bytes.get(12..).unwrap_or_default();
    std::iter::from_fn(move || {
        let &[kind, len] = rest.split_off(..8)?.as_chunks().0 else { return None };
        let data = rest.split_off(..u32::from_le_bytes(len) as usize)?;
        rest = rest.get(data.len() % 2..).unwrap_or_default();
        Some((kind, data))
    })
}

/// The last text of a PNG file with this `keyword`, which includes its terminator.
fn png_text(bytes: &[u8], keyword: &[u8]) -> Option<Vec<u8>> {
    let texts = png_chunks(bytes).filter(|(kind, _)| [b"tEXt", b"zTXt", b"iTXt"].contains(&kind));
    let (kind, data) = texts.filter_map(|(kind, data)| Some((kind, data.strip_prefix(keyword)?))).last()?;
    let (is_compressed, text) = match (&kind, data) {
        (b"zTXt", [_method, text @ ..]) => (true, text),
        // A language and a translated keyword precede the text.
        (b"iTXt", [flag, _method, rest @ ..]) => (*flag != 0, rest.splitn(3, |byte| *byte == 0).nth(2)?),
        _ => (false, data),
    };
    if !is_compressed {
        return Some(text.to_vec());
    }
    let mut inflated = Vec::new();
    ZlibDecoder::new(text).take(MAX_TEXT_BYTES).read_to_end(&mut inflated).ok().map(|_| inflated)
}

/// ImageMagick's form: three lines of header, and then hexadecimal digits.
fn from_raw_profile(text: &[u8]) -> Option<Vec<u8>> {
    let digits = text.splitn(4, |byte| *byte == b'\n').nth(3)?.iter().filter(|byte| !byte.is_ascii_whitespace());
    let digits: Vec<u8> =
        digits.map(|byte| char::from(*byte).to_digit(16).map(|it| it as u8)).collect::<Option<_>>()?;
    Some(digits.as_chunks().0.iter().map(|[high, low]| high << 4 | low).collect())
}

/// The orientation in the first directory of EXIF data or of a TIFF file.
fn in_exif(mut data: &[u8]) -> Option<u32> {
    const SHORT: u32 = 3;
    const LONG: u32 = 4;
    const BIG_TIFF: u32 = 43;
    while let Some(rest) = data.strip_prefix(EXIF_PREFIX) {
        data = rest;
    }
    let is_big_endian = data.starts_with(b"MM");
    let number = |at: usize, len: usize| {
        let bytes = data.get(at..)?.get(..len)?.iter();
        let append = |n: u64, byte: &u8| n << 8 | u64::from(*byte);
        u32::try_from(if is_big_endian { bytes.fold(0, append) } else { bytes.rev().fold(0, append) }).ok()
    };
    // The sizes of an offset, and of the number of a directory's entries.
    let (word, count) = if number(2, 2)? == BIG_TIFF { (8, 8) } else { (4, 2) };
    let directory = number(word, word)? as usize;
    let entries = (directory + count..data.len()).step_by(4 + 2 * word);
    let entry = entries.take(number(directory, count)? as usize).find(|at| number(*at, 2) == Some(ORIENTATION_TAG))?;
    match number(entry + 2, 2)? {
        SHORT => number(entry + 4 + word, 2),
        LONG => number(entry + 4 + word, 4),
        _ => None,
    }
}

/// The orientation as an attribute or as an element.
fn in_xmp(text: &[u8]) -> Option<u32> {
    const NAME: &[u8] = b"tiff:Orientation";
    (0..text.len()).find_map(|at| match text[at..].strip_prefix(NAME)? {
        [b'=', b'"', digit, ..] | [b'>', digit, ..] => char::from(*digit).to_digit(10),
        _ => None,
    })
}
