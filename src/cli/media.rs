//! Reads the images that requests name by URL, from the domains and the directory that the options allow.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, anyhow, bail, ensure};
use distkv_support::web::Trust;
use percent_encoding::percent_decode_str;
use ureq::http::Uri;

const MAX_REDIRECTS: usize = 5;

#[derive(Clone, Debug, Default, clap::Args)]
pub struct MediaOptions {
    /// Hosts from which requests may load images by http(s) URL, also after a redirect [default: none].
    #[arg(long, env = "DISTKV_ALLOWED_MEDIA_DOMAINS", value_name = "HOST", help_heading = "Images")]
    #[arg(num_args = 1.., value_delimiter = ',')]
    allowed_media_domains: Vec<String>,
    /// Directory from which requests may load images by file:// URL [default: none].
    #[arg(long, env = "DISTKV_ALLOWED_LOCAL_MEDIA_PATH", value_name = "DIR", help_heading = "Images")]
    allowed_local_media_path: Option<String>,
}

impl MediaOptions {
    /// Opens an image, and returns its size too if that is known.
    pub fn fetch(&self, url: &str, deadline: Instant) -> Result<(Box<dyn Read + Send>, Option<u64>)> {
        match url.split_once("://") {
            Some(("file", path)) => {
                let file = self.open(path)?;
                let size = file.metadata().ok().map(|metadata| metadata.len());
                Ok((Box::new(file), size))
            }
            Some(("http" | "https", _)) => {
                let body = self.get(url, deadline)?;
                let size = body.content_length();
                Ok((Box::new(body.into_reader()), size))
            }
            _ => bail!("the URL must begin with data:, http://, https:// or file://"),
        }
    }

    fn open(&self, path: &str) -> Result<File> {
        let directory = self.allowed_local_media_path.as_deref().filter(|directory| !directory.is_empty());
        let directory = directory.context("the server was started without --allowed-local-media-path")?;
        let path = PathBuf::from(&*percent_decode_str(path).decode_utf8()?);
        // One message, so that a client learns nothing about other directories.
        let inside = path.canonicalize().ok().zip(Path::new(directory).canonicalize().ok());
        let (path, _) = inside
            .filter(|(path, directory)| path.starts_with(directory) && path.is_file())
            .context("there is no such file within --allowed-local-media-path")?;
        File::open(path).context("cannot open the file")
    }

    fn get(&self, url: &str, deadline: Instant) -> Result<ureq::Body> {
        let mut uri: Uri = url.parse().context("the URL is not valid")?;
        for _ in 0..=MAX_REDIRECTS {
            let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
            let is_allowed = self.allowed_media_domains.iter().any(|allowed| allowed.eq_ignore_ascii_case(host));
            ensure!(is_allowed, "{host:?} is not among the server's --allowed-media-domains; send the image as base64");
            let left = deadline.checked_duration_since(Instant::now()).context("fetching the images took too long")?;
            let config = Trust::default().config(&uri.to_string())?.max_redirects(0).timeout_global(Some(left));
            let agent = ureq::Agent::from(config.build());
            let response = agent.get(&uri).call().map_err(|error| anyhow!("cannot fetch it from {host}: {error}"))?;
            match response.headers().get("location").and_then(|location| location.to_str().ok()) {
                _ if response.status().is_success() => return Ok(response.into_body()),
                Some(location) if response.status().is_redirection() => uri = resolve(&uri, location)?,
                _ => bail!("{host} responded with {}", response.status()),
            }
        }
        bail!("the URL has more than {MAX_REDIRECTS} redirects")
    }
}

/// The target of a redirect from `base`.
fn resolve(base: &Uri, location: &str) -> Result<Uri> {
    let (scheme, authority) = (base.scheme_str().unwrap_or_default(), base.authority().map_or("", |it| it.as_str()));
    let target = match location {
        _ if location.starts_with("http://") || location.starts_with("https://") => location.to_owned(),
        _ if location.starts_with("//") => format!("{scheme}:{location}"),
        _ if location.starts_with('/') => format!("{scheme}://{authority}{location}"),
        _ => format!("{scheme}://{authority}{}/{location}", base.path().rsplit_once('/').unwrap_or_default().0),
    };
    target.parse().context("a redirect has an invalid URL")
}
