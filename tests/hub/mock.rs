//! A Hugging Face Hub with the one repository `org/tiny`. Like the real one, it paginates listings, and redirects small
//! files to itself and large files to a CDN, which here is the same server under the name `localhost`.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

use percent_encoding::percent_decode_str;
use ring::digest;
use serde_json::{Value, json};

pub const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
/// The commit of a repository in Git's SHA-256 format.
pub const LONG_COMMIT: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
const PAGE: usize = 4;

pub type Files = BTreeMap<String, Vec<u8>>;

#[derive(Default)]
pub struct State {
    pub files: Files,
    /// Gates the repository.
    pub token: Option<&'static str>,
    /// While this is set, weights stop after so many bytes.
    pub stall_at: Option<usize>,
    /// The next response with weights ends after so many bytes.
    pub disconnect_at: Option<usize>,
    /// So many requests get status 429.
    pub busy_responses: usize,
    /// Header lines of those responses.
    pub busy_headers: &'static str,
    pub ignores_ranges: bool,
    pub uses_sha256: bool,
    /// Any request with a token is refused with this message.
    pub token_problem: Option<&'static str>,
    pub corrupts_weights: bool,
    pub forged_id: Option<&'static str>,
    pub forged_commit: Option<&'static str>,
    pub requests: usize,
    /// Bytes of files.
    pub sent: usize,
    pub cdn_saw_token: bool,
    /// The path and the requested offset of each download.
    downloads: Vec<(String, usize)>,
}

pub struct MockHub {
    pub url: String,
    state: Arc<Mutex<State>>,
}

fn is_large(path: &str) -> bool {
    path.ends_with(".safetensors") || path.ends_with(".gguf")
}

/// The name of a file's blob.
pub fn id(path: &str, bytes: &[u8]) -> String {
    id_with(&digest::SHA1_FOR_LEGACY_USE_ONLY, path, bytes)
}

fn id_with(git_hash: &'static digest::Algorithm, path: &str, bytes: &[u8]) -> String {
    let hash = match is_large(path) {
        true => digest::digest(&digest::SHA256, bytes),
        false => {
            let object = [format!("blob {}\0", bytes.len()).as_bytes(), bytes].concat();
            digest::digest(git_hash, &object)
        }
    };
    hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

impl MockHub {
    pub fn start(files: Files) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(State { files, ..State::default() }));
        let shared = state.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = shared.clone();
                std::thread::spawn(move || serve(&stream, &state));
            }
        });
        Self { url, state }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// The sorted paths of all downloads.
    pub fn downloaded(&self) -> Vec<String> {
        let mut paths: Vec<String> = self.state().downloads.iter().map(|(path, _)| path.clone()).collect();
        paths.sort();
        paths
    }

    pub fn offsets(&self, path: &str) -> Vec<usize> {
        self.state().downloads.iter().filter(|download| download.0 == path).map(|download| download.1).collect()
    }
}

/// Status, header lines and body.
type Response = (u16, String, Vec<u8>);

fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> io::Result<()> {
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let target = lines.next().unwrap_or_default().split(' ').nth(1).unwrap_or_default().to_owned();
    let header = |line: String| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.to_owned()));
    let headers = lines.filter_map(header).collect();
    let (status, extra, body) = state.lock().unwrap().respond(&target, &headers, stream.local_addr()?.port());
    write!(stream, "HTTP/1.1 {status} -\r\nconnection: close\r\ncontent-length: {}\r\n{extra}\r\n", body.len())?;
    if !target.starts_with("/cdn/") {
        return stream.write_all(&body);
    }
    let disconnect_at = state.lock().unwrap().disconnect_at.take();
    let stall_at = || state.lock().unwrap().stall_at;
    let (first, rest) = body.split_at(disconnect_at.or(stall_at()).unwrap_or(0));
    stream.write_all(first)?;
    while stall_at().is_some() {
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    if disconnect_at.is_some() { Ok(()) } else { stream.write_all(rest) }
}

impl State {
    fn respond(&mut self, target: &str, headers: &HashMap<String, String>, port: u16) -> Response {
        let error = |status, code: &str| (status, format!("x-error-code: {code}\r\n"), Vec::new());
        let redirect = |location: String| (307, format!("location: {location}\r\n"), Vec::new());
        let token = headers.get("authorization").and_then(|value| value.strip_prefix("Bearer "));
        let has_access = self.token.is_none() || token == self.token;
        let commit = if self.uses_sha256 { LONG_COMMIT } else { COMMIT };
        self.requests += 1;
        if let Some(problem) = self.token_problem.filter(|_| token.is_some()) {
            (401, format!("x-error-message: {problem}\r\n"), Vec::new())
        } else if self.busy_responses > 0 {
            self.busy_responses -= 1;
            (429, self.busy_headers.to_owned(), Vec::new())
        } else if let Some(revision) = target.strip_prefix("/api/models/org/tiny/revision/") {
            match ["main", "refs%2Fpr%2F1", commit].contains(&revision) {
                true => (200, String::new(), json!({"sha": self.forged_commit.unwrap_or(commit)}).to_string().into()),
                false => error(404, "RevisionNotFound"),
            }
        } else if let Some(query) = target.strip_prefix(&format!("/api/models/org/tiny/tree/{commit}?recursive=true")) {
            self.page(query.strip_prefix("&cursor=").map_or(0, |cursor| cursor.parse().unwrap()), port)
        } else if let Some(path) = target.strip_prefix("/cdn/") {
            self.cdn_saw_token |= token.is_some();
            self.file(path, headers.get("range"))
        } else if !has_access {
            error(if token.is_some() { 403 } else { 401 }, "GatedRepo")
        } else if let Some(path) = target.strip_prefix(&format!("/org/tiny/resolve/{commit}/")) {
            redirect(if is_large(path) {
                format!("http://localhost:{port}/cdn/{path}")
            } else {
                format!("/small/{path}")
            })
        } else if let Some(path) = target.strip_prefix("/small/") {
            self.file(path, headers.get("range"))
        } else {
            error(401, "RepoNotFound")
        }
    }

    fn page(&self, first: usize, port: u16) -> Response {
        let git_hash = if self.uses_sha256 { &digest::SHA256 } else { &digest::SHA1_FOR_LEGACY_USE_ONLY };
        let entry = |(path, bytes): (&String, &Vec<u8>)| {
            let oid = self.forged_id.map_or_else(|| id_with(git_hash, path, bytes), str::to_owned);
            let size = bytes.len();
            match is_large(path) {
                true => {
                    json!({"type": "file", "path": path, "size": size, "oid": COMMIT, "lfs": {"oid": oid, "size": size}})
                }
                false => json!({"type": "file", "path": path, "size": size, "oid": oid}),
            }
        };
        let directory = json!({"type": "directory", "path": "original", "oid": COMMIT, "size": 0});
        let entries: Value = self.files.iter().skip(first).take(PAGE).map(entry).chain([directory]).collect();
        let next = format!("http://localhost:{port}/elsewhere?recursive=true&cursor={}", first + PAGE);
        let link =
            if first + PAGE < self.files.len() { format!("link: <{next}>; rel=\"next\"\r\n") } else { String::new() };
        (200, link, entries.to_string().into())
    }

    fn file(&mut self, path: &str, range: Option<&String>) -> Response {
        let path = percent_decode_str(path).decode_utf8().unwrap().into_owned();
        let mut bytes = self.files[&path].clone();
        bytes[0] ^= u8::from(self.corrupts_weights && is_large(&path));
        let range = range.and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
        let range = range.map(|(first, last)| (first.parse::<usize>().unwrap(), last.parse::<usize>().unwrap()));
        self.downloads.push((path, range.map_or(0, |range| range.0)));
        let response = match range.filter(|_| !self.ignores_ranges) {
            Some((first, last)) => {
                (206, format!("content-range: bytes {first}-{last}/{}\r\n", bytes.len()), bytes[first..=last].to_vec())
            }
            None => (200, String::new(), bytes),
        };
        self.sent += response.2.len();
        response
    }
}
