//! Requests to the Hub. Everything that it returns is validated before it becomes a path.

use std::io::{self, Read, Take};
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use distkv_support::web::{self, Trust};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use ureq::http::Response;
use ureq::{Agent, Body};

use super::name::{is_git_id, is_safe_path, is_sha256};
use super::settings::Settings;

/// Applies to name resolution and to connecting, so that a node without a network fails quickly.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Attempts in a row that may fail without progress. The delay between them doubles.
const ATTEMPTS: u32 = 6;
const FIRST_DELAY: Duration = Duration::from_millis(250);
/// Total wait for rate limits without progress. The Hub counts requests in windows of five minutes.
const MAX_RATE_LIMIT_WAIT: Duration = Duration::from_secs(15 * 60);
/// The Hub's CDN refuses to send a few hundred GB in one response. Each request counts towards the Hub's rate limit.
const MAX_RANGE_BYTES: u64 = 256 << 20;
const MAX_REDIRECTS: usize = 10;
/// A page lists 1,000 files.
const MAX_PAGES: usize = 100;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// The Hub did not respond.
#[derive(Debug, thiserror::Error)]
#[error("cannot reach {endpoint}: {cause}")]
pub(super) struct Unreachable {
    endpoint: String,
    cause: ureq::Error,
}

/// A failure after which the request is worth repeating.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Transient(pub String);

/// The Hub asks for a pause before the next request.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct RateLimited {
    message: String,
    /// `None` if the response does not say how long.
    pause: Option<Duration>,
}

pub(super) struct Listing {
    pub commit: String,
    pub files: Vec<RemoteFile>,
}

pub(super) struct RemoteFile {
    pub path: String,
    pub size: u64,
    /// The content's SHA-256 for a file in LFS, else its Git object ID.
    pub id: String,
    pub is_lfs: bool,
    pub commit: String,
}

impl RemoteFile {
    pub fn has_valid_id(&self) -> bool {
        if self.is_lfs { is_sha256(&self.id) } else { is_git_id(&self.id) }
    }
}

#[derive(Deserialize)]
struct Revision {
    sha: String,
}

#[derive(Deserialize)]
struct Entry {
    r#type: String,
    path: String,
    #[serde(default)]
    size: u64,
    #[serde(default)]
    oid: String,
    lfs: Option<Lfs>,
}

#[derive(Deserialize)]
struct Lfs {
    oid: String,
    size: u64,
}

pub(super) struct Client {
    listing_agent: Agent,
    download_agent: Agent,
    endpoint: String,
    repository: String,
    token: Option<String>,
    /// Where the token is stored, unless a variable gives it.
    token_file: Option<PathBuf>,
}

struct FileBody {
    body: ureq::BodyReader<'static>,
    /// The server has honored the range. Otherwise the body continues to the file's end.
    is_partial: bool,
}

impl Client {
    pub fn new(settings: &Settings, repository: &str) -> Result<Self> {
        let endpoint = settings.endpoint.clone();
        let is_url = endpoint.starts_with("https://") || endpoint.starts_with("http://");
        ensure!(is_url, "HF_ENDPOINT={endpoint} must start with https:// or http://");
        let agent = |silence: Duration| -> Result<Agent> {
            let config = Trust::default()
                .config(&endpoint)?
                .user_agent(concat!("distkv/", env!("CARGO_PKG_VERSION")))
                .https_only(endpoint.starts_with("https://"))
                .max_redirects(0)
                .timeout_resolve(Some(CONNECT_TIMEOUT))
                .timeout_connect(Some(CONNECT_TIMEOUT))
                .timeout_per_read(Some(silence));
            Ok(config.build().into())
        };
        let listing_agent = agent(settings.listing_timeout)?;
        let download_agent = agent(settings.download_timeout)?;
        let token = settings.token()?;
        let token_file = settings.token_file().cloned();
        Ok(Self { listing_agent, download_agent, endpoint, repository: repository.into(), token, token_file })
    }

    /// Resolves `revision` and lists its files. Files with unsafe paths are left out.
    pub fn list(&self, revision: &str) -> Result<Listing> {
        let api = format!("{}/api/models/{}", self.endpoint, self.repository);
        let url = format!("{api}/revision/{}", utf8_percent_encode(revision, ESCAPED));
        let (Revision { sha: commit }, _) = self.json(&url)?;
        ensure!(is_git_id(&commit), "{} returned an invalid commit hash", self.endpoint);
        let mut files = Vec::new();
        let mut query = "recursive=true".to_owned();
        for _ in 0..MAX_PAGES {
            let (entries, next): (Vec<Entry>, _) = self.json(&format!("{api}/tree/{commit}?{query}"))?;
            for entry in entries.into_iter().filter(|entry| entry.r#type == "file" && is_safe_path(&entry.path)) {
                files.push(self.remote_file(&commit, entry)?);
            }
            match next {
                Some(next) => query = next,
                None => return Ok(Listing { commit, files }),
            }
        }
        bail!("the repository has too many files")
    }

    fn remote_file(&self, commit: &str, entry: Entry) -> Result<RemoteFile> {
        let Entry { path, size, oid, lfs, .. } = entry;
        let is_lfs = lfs.is_some();
        let (id, size) = lfs.map_or((oid, size), |lfs| (lfs.oid, lfs.size));
        // The Hub lists a gated repository to anyone, with the hashes masked.
        if id.starts_with('*') {
            return Err(self.gated());
        }
        let file = RemoteFile { path, size, id, is_lfs, commit: commit.to_owned() };
        ensure!(file.has_valid_id(), "{} returned an invalid hash for {}", self.endpoint, file.path);
        Ok(file)
    }

    /// Also returns the query string of the next page. The rest of that link is ignored: a mirror may pass on the Hub's.
    fn json<T: DeserializeOwned>(&self, url: &str) -> Result<(T, Option<String>)> {
        let mut response = with_retries(|| 0, || self.get(&self.listing_agent, url, None))?;
        let next = header(&response, "link").split(',').find(|link| link.contains("rel=\"next\""));
        let next = next.and_then(|link| Some(link.split_once('?')?.1.split_once('>')?.0.to_owned()));
        Ok((response.body_mut().read_json().with_context(|| format!("invalid response from {url}"))?, next))
    }

    /// Reads a byte range of a file. The reader ends early if the connection does.
    pub fn read(&self, file: &RemoteFile, range: Range<u64>) -> Result<impl Read + use<>> {
        Ok(self.request(file, range.clone())?.body.take(range.end - range.start))
    }

    /// Reads the next part of a file, from `start`. The reader's limit is the length of the part, which is the whole
    /// rest if the server does not support ranges.
    pub fn read_part(&self, file: &RemoteFile, start: u64) -> Result<Take<impl Read + use<>>> {
        let end = file.size.min(start.saturating_add(MAX_RANGE_BYTES));
        let FileBody { body, is_partial } = self.request(file, start..end)?;
        Ok(body.take(if is_partial { end } else { file.size } - start))
    }

    /// Returns the file's bytes from the start of `range`.
    fn request(&self, file: &RemoteFile, range: Range<u64>) -> Result<FileBody> {
        let wanted = (range != (0..file.size)).then(|| format!("bytes={}-{}", range.start, range.end - 1));
        let path: Vec<_> = file.path.split('/').map(|part| utf8_percent_encode(part, ESCAPED).to_string()).collect();
        let url = format!("{}/{}/resolve/{}/{}", self.endpoint, self.repository, file.commit, path.join("/"));
        let response = self.get(&self.download_agent, &url, wanted.as_deref());
        let response = response.map_err(|error| match error.is::<Unreachable>() {
            true => Transient(error.to_string()).into(),
            false => error,
        })?;
        let is_partial = response.status() == 206;
        let is_expected = header(&response, "content-range").starts_with(&format!("bytes {}-", range.start));
        ensure!(!is_partial || is_expected, "{} returned another byte range than the one requested", self.endpoint);
        let mut body = response.into_body().into_reader();
        if !is_partial {
            // The server does not support ranges.
            let skipped = io::copy(&mut body.by_ref().take(range.start), &mut io::sink());
            skipped.map_err(|error| Transient(error.to_string()))?;
        }
        Ok(FileBody { body, is_partial })
    }

    /// Sends a request and follows its redirects. Each host has its own proxy, and only the Hub gets the token.
    fn follow(&self, agent: &Agent, url: &str, range: Option<&str>) -> Result<Response<Body>> {
        // The first request names the Hub in the same normalized form as the later ones.
        let mut hub = None;
        web::follow(url, MAX_REDIRECTS, |uri| {
            let is_hub = *hub.get_or_insert_with(|| uri.authority().cloned()) == uri.authority().cloned();
            let request = agent.get(uri).config().proxy(web::proxy(uri)?).build();
            let mut request = request.header("accept-encoding", "identity");
            if let Some(token) = self.token.as_ref().filter(|_| is_hub) {
                request = request.header("authorization", format!("Bearer {token}"));
            }
            if let Some(range) = range {
                request = request.header("range", range);
            }
            Ok(request.call().map_err(|cause| Unreachable { endpoint: self.endpoint.clone(), cause })?)
        })
    }

    fn get(&self, agent: &Agent, url: &str, range: Option<&str>) -> Result<Response<Body>> {
        let Self { endpoint, repository, .. } = self;
        let response = self.follow(agent, url, range)?;
        let status = response.status();
        let pause = requested_pause(header(&response, "ratelimit"), header(&response, "retry-after"));
        let problem = header(&response, "x-error-message");
        Err(match (status.as_u16(), header(&response, "x-error-code")) {
            (200 | 206, _) => return Ok(response),
            // The Hub then refuses public repositories too.
            (401, _) if self.token.is_some() && problem.contains("expired") => self.useless_token("has expired"),
            (401, _) if self.token.is_some() && problem.contains("Invalid credentials") => {
                self.useless_token("has expired or has been revoked")
            }
            (_, "GatedRepo") => self.gated(),
            (_, "RevisionNotFound") => anyhow!("{endpoint} has no such revision of {repository}"),
            (401 | 403 | 404, _) => anyhow!(
                "{endpoint} returned {status}: {repository} does not exist, or it is private; {}",
                self.token_advice()
            ),
            (code @ (429 | 503), _) if code == 429 || pause.is_some() => {
                RateLimited { message: format!("{endpoint} returned {status}"), pause }.into()
            }
            (408 | 500.., _) => Transient(format!("{endpoint} returned {status}")).into(),
            _ => anyhow!("{endpoint} returned {status}"),
        })
    }

    fn gated(&self) -> anyhow::Error {
        anyhow!(
            "the model is gated: request access at {}/{}, and {}",
            self.endpoint,
            self.repository,
            self.token_advice()
        )
    }

    fn useless_token(&self, fate: &str) -> anyhow::Error {
        let create = format!("create one at {}/settings/tokens", self.endpoint);
        match &self.token_file {
            Some(path) => anyhow!(
                "your token in {} {fate}; renew it with `hf auth login --force`, or {create} and set HF_TOKEN",
                path.display()
            ),
            None => anyhow!("your token in HF_TOKEN {fate}; {create}, and set HF_TOKEN to it"),
        }
    }

    fn token_advice(&self) -> &'static str {
        match self.token {
            Some(_) => "check that your token (HF_TOKEN, or `hf auth login`) is valid and has access",
            None => "set HF_TOKEN to a token that has access",
        }
    }
}

/// Repeats `attempt` after [`Transient`] failures and rate limits. A change of `progress` resets the limits on both.
pub(super) fn with_retries<T>(progress: impl Fn() -> u64, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let mut failures = 0;
    let mut paused = Duration::ZERO;
    loop {
        let before = progress();
        let error = match attempt() {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        if progress() != before {
            failures = 0;
            paused = Duration::ZERO;
        }
        if let Some(limit) = error.downcast_ref::<RateLimited>() {
            // The extra second covers the server's rounding. Without advice, the delay doubles up to a minute.
            let delay = limit.pause.unwrap_or(paused.min(Duration::from_secs(59))) + Duration::from_secs(1);
            paused += delay;
            let seconds = delay.as_secs();
            let minutes = MAX_RATE_LIMIT_WAIT.as_secs() / 60;
            ensure!(
                paused <= MAX_RATE_LIMIT_WAIT,
                "{error}, and the rate limit lasts over {minutes} minutes; try again in {seconds} s"
            );
            tracing::warn!("waiting {seconds} s for the Hub's rate limit: {error}");
            std::thread::sleep(delay);
            continue;
        }
        failures += 1;
        if !error.is::<Transient>() || failures == ATTEMPTS {
            return Err(error);
        }
        tracing::warn!("retrying a request to the Hub: {error:#}");
        std::thread::sleep(FIRST_DELAY * (1 << (failures - 1)));
    }
}

/// Reads the headers `RateLimit`, such as `"api";r=0;t=55` for no requests left during 55 seconds, and `Retry-After`.
fn requested_pause(rate_limit: &str, retry_after: &str) -> Option<Duration> {
    let reset = |limit: &str| {
        let field = |name: &str| limit.split(';').find_map(|it| it.trim().strip_prefix(name)?.parse::<u32>().ok());
        field("t=").filter(|_| field("r=") == Some(0))
    };
    let seconds = rate_limit.split(',').filter_map(reset).max().or_else(|| retry_after.trim().parse().ok())?;
    Some(Duration::from_secs(seconds.into()))
}

fn header<'a>(response: &'a Response<Body>, name: &str) -> &'a str {
    response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exhausted_rate_limit_takes_precedence_over_retry_after() {
        let seconds = |rate_limit, retry_after| requested_pause(rate_limit, retry_after).map(|pause| pause.as_secs());
        assert_eq!(seconds("\"api\";r=0;t=55", "3"), Some(55));
        assert_eq!(seconds("\"api\"; r=9; t=200, \"resolvers\"; r=0; t=7", ""), Some(7));
        assert_eq!(seconds("\"api\";r=9;t=55", "3"), Some(3));
        assert_eq!(seconds("", "Wed, 21 Oct 2015 07:28:00 GMT"), None);
    }
}
