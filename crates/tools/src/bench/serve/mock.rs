//! A scripted HTTP server for tests.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};

use super::client::Client;

/// Requests received so far, each with its connection's index.
pub type Seen = Arc<Mutex<Vec<(usize, Value)>>>;

/// Starts a server on a free port that replies with the raw bytes from `response`, and closes the connection if they
/// are not a complete HTTP response.
pub async fn server(response: impl Fn(&Value) -> String + Send + Sync + 'static) -> (Client, Seen) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let base = format!("http://{}/v1", listener.local_addr().unwrap());
    let seen = Seen::default();
    let response = Arc::new(response);
    let all = seen.clone();
    std::thread::spawn(move || {
        for (number, stream) in listener.incoming().map_while(Result::ok).enumerate() {
            let all = all.clone();
            let response = response.clone();
            std::thread::spawn(move || {
                while let Some(request) = read(&stream) {
                    all.lock().unwrap().push((number, request.clone()));
                    let response = response(&request);
                    let sent = (&stream).write_all(response.as_bytes());
                    if sent.is_err() || !response.ends_with("0\r\n\r\n") && !response.contains("Content-Length") {
                        return;
                    }
                }
            });
        }
    });
    (Client::new(&base, Some("secret"), None, Duration::from_secs(60)).await.unwrap(), seen)
}

/// Reads the next request's JSON body; null if there is none.
fn read(stream: &TcpStream) -> Option<Value> {
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    let mut length = 0;
    while reader.read_line(&mut line).ok()? > 2 {
        if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().unwrap();
        }
        line.clear();
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    Some(serde_json::from_slice(&body).unwrap_or_default())
}

/// A non-streaming response.
pub fn plain(status: &str, body: &Value) -> String {
    let body = body.to_string();
    format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

/// The start of a streaming response, with one event per text.
pub fn partial_stream(texts: &[&str]) -> String {
    let head = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n";
    let mut response = head.to_owned();
    texts.iter().for_each(|text| response += &chunk(&json!({"choices": [{"delta": {"content": text}}]}).to_string()));
    response
}

/// A complete streaming response.
pub fn stream(texts: &[&str]) -> String {
    stream_with_usage(texts, 7)
}

/// Like [`stream`], reporting `prompt_tokens` in the usage.
pub fn stream_with_usage(texts: &[&str], prompt_tokens: usize) -> String {
    let usage = json!({"choices": [], "usage": {"prompt_tokens": prompt_tokens, "completion_tokens": texts.len()}});
    format!("{}{}{}0\r\n\r\n", partial_stream(texts), chunk(&usage.to_string()), chunk("[DONE]"))
}

/// One event as an HTTP chunk.
pub fn chunk(data: &str) -> String {
    let event = format!("data: {data}\n\n");
    format!("{:x}\r\n{event}\r\n", event.len())
}
