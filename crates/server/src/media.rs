//! Reads the images that requests name by URL, from the domains and the directory that the options allow.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, anyhow, bail, ensure};
use distkv_command::serve::MediaOptions;
use distkv_support::web::{self, Trust};
use flate2::read::{MultiGzDecoder, ZlibDecoder};
use percent_encoding::percent_decode_str;
use ureq::Body;
use ureq::http::Response;

const MAX_REDIRECTS: usize = 5;

/// Opens an image, and returns its size too if that is known.
pub fn fetch(options: &MediaOptions, url: &str, deadline: Instant) -> Result<(Box<dyn Read + Send>, Option<u64>)> {
    let url = url.trim();
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    match scheme.to_ascii_lowercase().as_str() {
        "file" => {
            let file = open(options, rest.strip_prefix("localhost").filter(|it| it.starts_with('/')).unwrap_or(rest))?;
            let size = file.metadata().ok().map(|metadata| metadata.len());
            Ok((Box::new(file), size))
        }
        "http" | "https" => decompressed(get(options, url, deadline)?),
        _ => bail!("the URL must begin with data:, http://, https:// or file://"),
    }
}

fn open(options: &MediaOptions, path: &str) -> Result<File> {
    let directory = options.allowed_local_media_path.as_deref().filter(|directory| !directory.is_empty());
    let directory = directory.context("the server was started without --allowed-local-media-path")?;
    let path = PathBuf::from(&*percent_decode_str(path).decode_utf8()?);
    // One message, so that a client learns nothing about other directories.
    let inside = path.canonicalize().ok().zip(Path::new(directory).canonicalize().ok());
    let (path, _) = inside
        .filter(|(path, directory)| path.starts_with(directory) && path.is_file())
        .context("there is no such file within --allowed-local-media-path")?;
    File::open(path).context("cannot open the file")
}

fn get(options: &MediaOptions, url: &str, deadline: Instant) -> Result<Response<Body>> {
    web::follow(url, MAX_REDIRECTS, |uri| {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_allowed = options.allowed_media_domains.iter().any(|allowed| allowed.eq_ignore_ascii_case(host));
        ensure!(is_allowed, "{host:?} is not among the server's --allowed-media-domains; send the image as base64");
        let left = deadline.checked_duration_since(Instant::now()).context("fetching the images took too long")?;
        let config = Trust::default().config(&uri.to_string())?.max_redirects(0).timeout_global(Some(left));
        let agent = ureq::Agent::from(config.build());
        let response = agent.get(uri).call().map_err(|error| anyhow!("cannot fetch it from {host}: {error}"))?;
        let is_redirect = response.status().is_redirection() && response.headers().contains_key("location");
        ensure!(response.status().is_success() || is_redirect, "{host} responded with {}", response.status());
        Ok(response)
    })
}

/// An object that is stored compressed is sent so, whatever the request accepts. The caller limits what it reads.
fn decompressed(response: Response<Body>) -> Result<(Box<dyn Read + Send>, Option<u64>)> {
    let encoding = response.headers().get("content-encoding").map(|value| value.as_bytes().to_ascii_lowercase());
    let body = response.into_body();
    let size = body.content_length();
    let reader = body.into_reader();
    Ok(match encoding.as_deref() {
        Some(b"gzip" | b"x-gzip") => (Box::new(MultiGzDecoder::new(reader)), None),
        Some(b"deflate") => (Box::new(ZlibDecoder::new(reader)), None),
        Some(b"br" | b"zstd") => bail!("unsupported: its server compresses it with Brotli or Zstandard"),
        // Object stores pass on any label, such as `UTF-8`.
        _ => (Box::new(reader), size),
    })
}
