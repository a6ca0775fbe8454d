//! The input file and its requests.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use encoding_rs::{DecoderResult, Encoding, UTF_8};
use serde_json::{Map, Value};

use super::json;
use super::lines::{Lines, Span, content};
use super::record::CustomId;

/// The routes that a line's `url` may name, with or without a version. Files for Azure OpenAI omit `/v1`.
const ROUTES: [&str; 8] = [
    "/v1/chat/completions",
    "/v1/completions",
    "/v1/responses",
    "/v1/messages",
    "/v1/embeddings",
    "/v1/score",
    "/v1/rerank",
    "/classify",
];
/// Twice the server's limit for a body, since escaped characters shrink when the body is serialized again.
const MAX_LINE_BYTES: u64 = 64 << 20;

/// The requests as UTF-8 in a file that can be read at any position.
pub struct Input {
    pub path: PathBuf,
    file: File,
}

/// A parsed line.
pub struct Line {
    pub custom_id: Option<CustomId>,
    /// What can be read of the `custom_id` if that is `None`: a fraction, or the string in a line that is not valid JSON.
    pub unusable_id: Option<Value>,
    /// Changes with the request, but not with its whitespace or, if it is valid, its position in the file.
    pub digest: u64,
    pub request: Result<BatchRequest, Invalid>,
}

pub struct BatchRequest {
    pub url: &'static str,
    pub body: Map<String, Value>,
    /// `body`, serialized.
    pub json: Vec<u8>,
}

/// Why a line is not a request.
pub struct Invalid {
    pub code: &'static str,
    pub message: String,
}

impl Input {
    /// A pipe, UTF-16 or a JSON array is first converted to a scratch file in the directory `scratch`.
    pub fn new(path: &Path, mut file: File, scratch: &Path) -> anyhow::Result<Self> {
        if !file.metadata()?.is_file() {
            let mut copy = tempfile::tempfile_in(scratch)?;
            io::copy(&mut file, &mut copy)?;
            file = copy;
        }
        let mut start = [0; 3];
        file.read_at(&mut start, 0)?;
        ensure!(!start.starts_with(b"\x1f\x8b"), "the file is compressed; use -i <(zcat {})", path.display());
        let lacks_mark = matches!(start.map(|byte| byte == 0), [true, false, true] | [false, true, false]);
        ensure!(!lacks_mark, "the file seems to be UTF-16 without a byte order mark; save it as UTF-8");
        if let Some((encoding, _)) = Encoding::for_bom(&start).filter(|(encoding, _)| *encoding != UTF_8) {
            file = transcode(file, encoding, scratch)?;
        }
        Ok(Self { path: path.into(), file: json::to_lines(&file, scratch)?.unwrap_or(file) })
    }

    /// Calls `each` with every line that is not blank.
    pub fn scan(&self, mut each: impl FnMut(Span, Line) -> io::Result<()>) -> anyhow::Result<()> {
        let context = || format!("cannot read {}", self.path.display());
        let mut lines = Lines::new(&self.file, MAX_LINE_BYTES).with_context(context)?;
        while let Some((span, bytes)) = lines.next().with_context(context)? {
            each(span, Line::parse(span, bytes))?;
        }
        Ok(())
    }

    /// Reads a line again. Fails unless it still has this digest.
    pub fn read(&self, span: Span, digest: u64) -> anyhow::Result<Line> {
        let mut bytes = vec![0; span.len.min(MAX_LINE_BYTES) as usize];
        match self.file.read_exact_at(&mut bytes, span.offset).map(|()| Line::parse(span, &bytes)) {
            Ok(line) if line.digest == digest => Ok(line),
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
                Err(error).with_context(|| format!("cannot read {}", self.path.display()))
            }
            _ => bail!("{} was modified during the run; run the same command again to resume", self.path.display()),
        }
    }
}

fn transcode(mut file: File, encoding: &'static Encoding, scratch: &Path) -> anyhow::Result<File> {
    io::Seek::rewind(&mut file)?;
    let mut reader = BufReader::new(file);
    let mut writer = BufWriter::new(tempfile::tempfile_in(scratch)?);
    let mut decoder = encoding.new_decoder();
    let mut text = vec![0; 32 << 10];
    loop {
        let bytes = reader.fill_buf()?;
        let last = bytes.is_empty();
        let (result, read, written) = decoder.decode_to_utf8_without_replacement(bytes, &mut text, last);
        reader.consume(read);
        writer.write_all(&text[..written])?;
        match result {
            // A byte that is invalid in UTF-8 too, so that only its line fails.
            DecoderResult::Malformed(..) => writer.write_all(b"\xff")?,
            DecoderResult::InputEmpty if last => return Ok(writer.into_inner()?),
            DecoderResult::InputEmpty | DecoderResult::OutputFull => {}
        }
    }
}

impl Line {
    fn parse(span: Span, bytes: &[u8]) -> Self {
        let object = object(span, bytes);
        let unusable_id = match &object {
            Ok(fields) => fields.get("custom_id").filter(|id| id.is_f64()).cloned(),
            Err(_) => json::find_custom_id(bytes).map(Value::from),
        };
        let mut custom_id = None;
        let request = object.and_then(|mut fields| {
            if let Some(url) = plain_route(&fields) {
                let id = fields.shift_remove("custom_id").unwrap_or_else(|| format!("line-{}", span.number).into());
                fields = Map::from_iter([
                    ("custom_id".into(), id),
                    ("url".into(), url.into()),
                    ("body".into(), fields.into()),
                ]);
            }
            let given = fields.swap_remove("custom_id");
            if given.is_none() && !fields.contains_key("body") {
                let problem = "a line needs `custom_id`, `url` and `body`, or else either `prompt` or `messages`";
                return invalid("invalid_custom_id", problem.into());
            }
            custom_id = given.and_then(CustomId::new);
            if custom_id.is_none() {
                return invalid("invalid_custom_id", "`custom_id` must be a non-empty string or an integer".into());
            }
            BatchRequest::from_fields(fields)
        });
        let digest = match &request {
            Ok(request) => {
                let id = custom_id.as_ref().map_or("", |id| &id.text);
                digest(&[id.as_bytes(), request.url.as_bytes(), &request.json])
            }
            Err(_) => digest(&[&span.number.to_le_bytes(), content(bytes)]),
        };
        Self { custom_id, unusable_id, digest, request }
    }
}

/// The route of a line that is only a request's body.
fn plain_route(fields: &Map<String, Value>) -> Option<&'static str> {
    match ["url", "body", "messages", "prompt"].map(|name| fields.contains_key(name)) {
        [false, false, true, false] => Some("/v1/chat/completions"),
        [false, false, false, true] => Some("/v1/completions"),
        _ => None,
    }
}

fn object(span: Span, bytes: &[u8]) -> Result<Map<String, Value>, Invalid> {
    if span.len > MAX_LINE_BYTES {
        return invalid("line_too_long", format!("the line is longer than {MAX_LINE_BYTES} bytes"));
    }
    match serde_json::from_slice(content(bytes)) {
        Ok(Value::Object(fields)) => Ok(fields),
        Ok(_) => invalid("invalid_json_line", "the line is not a JSON object".into()),
        Err(_) if str::from_utf8(bytes).is_err() => {
            invalid("invalid_json_line", "the line is not UTF-8 text; save the file as UTF-8".into())
        }
        Err(error) => {
            let problem = error.to_string().replace("at line 1 column", "at column");
            invalid("invalid_json_line", format!("the line is not valid JSON: {problem}"))
        }
    }
}

impl BatchRequest {
    fn from_fields(mut fields: Map<String, Value>) -> Result<Self, Invalid> {
        let is_post = |method: &Value| method.as_str().is_some_and(|method| method.eq_ignore_ascii_case("POST"));
        if !fields.get("method").is_none_or(is_post) {
            return invalid("invalid_method", "`method` must be POST".into());
        }
        let given = fields.get("url").and_then(Value::as_str).unwrap_or_default().trim_matches('/');
        let given = if given == "v2/rerank" { "rerank" } else { given.strip_prefix("v1/").unwrap_or(given) };
        let Some(url) = ROUTES.into_iter().find(|route| route.strip_prefix("/v1/").unwrap_or(&route[1..]) == given)
        else {
            return invalid("invalid_url", format!("`url` must be one of {}", ROUTES.join(", ")));
        };
        let Some(Value::Object(mut body)) = fields.swap_remove("body") else {
            return invalid("invalid_body", "`body` must be a JSON object".into());
        };
        // A record holds one complete response.
        body.shift_remove("stream");
        body.shift_remove("stream_options");
        // Otherwise the server's store would fill with responses that no line can refer to.
        if url == "/v1/responses" {
            body.entry("store").or_insert(false.into());
        }
        Ok(Self { url, json: serialize(&body), body })
    }

    pub fn model(&self) -> Option<&str> {
        self.body.get("model")?.as_str()
    }

    pub fn may_use_template(&self) -> bool {
        self.url != "/v1/completions" && (self.url != "/v1/embeddings" || self.body.contains_key("messages"))
    }

    pub fn set(&mut self, field: &str, value: &str) {
        self.body.insert(field.into(), value.into());
        self.json = serialize(&self.body);
    }
}

fn serialize(body: &Map<String, Value>) -> Vec<u8> {
    serde_json::to_vec(body).expect("JSON values can be serialized")
}

fn invalid<T>(code: &'static str, message: String) -> Result<T, Invalid> {
    Err(Invalid { code, message })
}

/// Digests are stored in output files, so a release that changes them cannot resume the runs of earlier ones.
fn digest(parts: &[&[u8]]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
    u64::from_le_bytes(bytemuck::pod_read_unaligned(&hasher.finalize().as_bytes()[..8]))
}
