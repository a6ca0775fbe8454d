//! Backends of `distkv run`: a model in this process, or an OpenAI-compatible server.

use std::io::{BufRead, BufReader, Read};

use anyhow::{Context, anyhow, bail};
use distkv_server::LocalApi;
use distkv_support::web::api_base;
use distkv_support::web::{Trust, hint};
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// A part of a streamed response.
#[derive(Debug, PartialEq, Eq)]
pub enum Piece {
    Text(String),
    /// The response hit the token limit.
    Truncated,
}

/// A streamed response; dropping it cancels the request.
pub type ResponseStream = UnboundedReceiver<anyhow::Result<Piece>>;

/// Generates chat responses. Must be used inside a tokio runtime.
pub trait ChatBackend {
    /// Starts the response to `messages`, which are OpenAI objects with `role` and `content`.
    fn respond(&self, messages: &[Value]) -> anyhow::Result<ResponseStream>;
}

/// A model in this process.
pub struct LocalModel {
    pub api: LocalApi,
    /// Fields of every request other than `messages`.
    pub request: Value,
}

impl ChatBackend for LocalModel {
    fn respond(&self, messages: &[Value]) -> anyhow::Result<ResponseStream> {
        let api = self.api.clone();
        let mut request = self.request.clone();
        let (pieces, stream) = unbounded_channel();
        request["messages"] = json!(messages);
        tokio::spawn(async move {
            let print = |text| pieces.send(Ok(Piece::Text(text))).or(Err(anyhow!("the response was stopped")));
            let reply = tokio::select! {
                reply = api.complete(request, print) => reply,
                () = pieces.closed() => return,
            };
            _ = pieces.send(match reply {
                Ok(reply) if reply.finish_reason == "length" => Ok(Piece::Truncated),
                Ok(_) => return,
                Err(error) if error.to_string().starts_with("prompt is too long") => {
                    Err(anyhow!("{error}; use /clear to start a new chat"))
                }
                Err(error) => Err(error),
            });
        });
        Ok(stream)
    }
}

/// An OpenAI-compatible server.
pub struct Server {
    agent: ureq::Agent,
    /// Base URL, including `/v1`.
    base: String,
    api_key: Option<String>,
    /// Fields of every request other than `messages`.
    request: Value,
}

impl Server {
    /// Creates a client for the server at `url`. Without `model`, uses the first model that the server lists.
    pub fn at(
        url: &str,
        (api_key, trust): (Option<String>, &Trust),
        model: Option<&str>,
        mut request: Value,
    ) -> anyhow::Result<Self> {
        let mut server = Self { agent: trust.agent(url, None)?, base: api_base(url), api_key, request: Value::Null };
        let model = match model {
            Some(model) => json!(model),
            None => {
                let mut text = String::new();
                server.send("models", None)?.read_to_string(&mut text)?;
                let models: Value = serde_json::from_str(&text).unwrap_or_default();
                let first = models.pointer("/data/0/id").cloned();
                first.ok_or_else(|| anyhow!("{}/models lists no model; is it an OpenAI server?", server.base))?
            }
        };
        request["model"] = model;
        request["stream"] = json!(true);
        server.request = request;
        Ok(server)
    }

    /// Sends a GET, or a POST if there is a `body`, and returns the response body. Error statuses become errors.
    fn send(&self, path: &str, body: Option<&Value>) -> anyhow::Result<impl Read + Send + use<>> {
        let url = format!("{}/{path}", self.base);
        let key = self.api_key.as_ref().map(|key| format!("Bearer {key}"));
        let sent = match body {
            None => {
                let request = self.agent.get(&url);
                key.iter().fold(request, |request, key| request.header("Authorization", key)).call()
            }
            Some(body) => {
                let request = self.agent.post(&url);
                key.iter().fold(request, |request, key| request.header("Authorization", key)).send_json(body)
            }
        };
        let mut response = sent.map_err(|error| match hint(&error) {
            "" => anyhow!("cannot reach {url} ({error}); is the server running?"),
            hint => anyhow!("cannot reach {url} ({error}){hint}"),
        })?;
        let status = response.status();
        if !status.is_success() {
            let text = response.body_mut().read_to_string().unwrap_or_default();
            let said = serde_json::from_str::<Value>(&text).ok().and_then(|body| error_of(&body));
            bail!("{url} returned {status}{}", said.map_or(String::new(), |message| format!(": {message}")));
        }
        Ok(response.into_body().into_reader())
    }
}

impl ChatBackend for Server {
    fn respond(&self, messages: &[Value]) -> anyhow::Result<ResponseStream> {
        let mut request = self.request.clone();
        request["messages"] = json!(messages);
        let server =
            Self { agent: self.agent.clone(), base: self.base.clone(), api_key: self.api_key.clone(), request };
        let (pieces, stream) = unbounded_channel();
        std::thread::Builder::new().name("answer".into()).spawn(move || {
            let sent = server.send("chat/completions", Some(&server.request));
            if let Err(error) = sent.and_then(|body| forward_events(BufReader::new(body), &pieces)) {
                let _ = pieces.send(Err(error));
            }
        })?;
        Ok(stream)
    }
}

fn error_of(body: &Value) -> Option<String> {
    let error = body.get("error").filter(|error| !error.is_null())?;
    let message = error.get("message").unwrap_or(error);
    Some(message.as_str().map_or_else(|| message.to_string(), str::to_owned))
}

/// Forwards server-sent events until `[DONE]`, or until the receiver is dropped.
fn forward_events(events: impl BufRead, pieces: &UnboundedSender<anyhow::Result<Piece>>) -> anyhow::Result<()> {
    let mut finished = false;
    for line in events.lines() {
        let line = line.context("the response stream ended early")?;
        let Some(data) = line.strip_prefix("data:").map(str::trim) else { continue };
        if data == "[DONE]" {
            return Ok(());
        }
        let event: Value = serde_json::from_str(data).with_context(|| format!("server sent invalid JSON {data:?}"))?;
        if let Some(error) = error_of(&event) {
            bail!("the server failed: {error}");
        }
        let choice = &event["choices"][0];
        let text = choice["delta"]["content"].as_str().filter(|text| !text.is_empty());
        let truncated = choice["finish_reason"] == "length";
        finished |= !choice["finish_reason"].is_null();
        for piece in
            text.map(|text| Piece::Text(text.to_owned())).into_iter().chain(truncated.then_some(Piece::Truncated))
        {
            if pieces.send(Ok(piece)).is_err() {
                return Ok(());
            }
        }
    }
    if finished { Ok(()) } else { Err(anyhow!("the response stream ended early")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_urls_are_normalized_to_v1() {
        for url in ["http://a:1", "http://a:1/", "a:1", "a:1/v1", "http://a:1/v1/"] {
            assert_eq!(api_base(url), "http://a:1/v1");
        }
        assert_eq!(api_base("https://a"), "https://a/v1");
    }

    #[test]
    fn events_are_read_to_their_end() {
        let read = |events: &str| {
            let (pieces, mut stream) = unbounded_channel();
            let end = forward_events(events.as_bytes(), &pieces).map_err(|error| error.to_string());
            let mut read = Vec::new();
            while let Ok(piece) = stream.try_recv() {
                read.push(piece.unwrap());
            }
            (read, end)
        };
        let delta = |text: &str, finish: &str| {
            format!(
                "data: {{\"choices\": [{{\"delta\": {{\"content\": \"{text}\"}}, \"finish_reason\": {finish}}}]}}\r\n\r\n"
            )
        };
        let text = |text: &str| Piece::Text(text.into());
        let whole = format!(": ping\n\n{}{}data: [DONE]\n\n", delta("a", "null"), delta("b", "\"length\""));
        assert_eq!(read(&whole), (vec![text("a"), text("b"), Piece::Truncated], Ok(())));
        assert_eq!(read(&delta("a", "null")), (vec![text("a")], Err("the response stream ended early".into())));
        let failed = "data: {\"error\": {\"message\": \"out of memory\"}}\n";
        assert_eq!(read(failed), (vec![], Err("the server failed: out of memory".into())));
    }
}
