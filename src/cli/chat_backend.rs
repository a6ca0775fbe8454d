//! Backends of `distkv run`: a model in this process, or an OpenAI-compatible server.

use std::io::{BufRead, BufReader, Read};

use anyhow::{Context, anyhow, bail};
use distkv_engine::engine::{EngineHandle, FinishReason, Output, Request};
use distkv_model::sampler::SamplingParams;
use distkv_support::web::api_base;
use distkv_support::web::{Trust, hint};
use distkv_text::chat::{Chat, ChatTemplate};
use distkv_text::tokenizer::{Purpose, Tokenizer};
use serde_json::{Value, json};
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// A part of a streamed response.
#[derive(Debug, PartialEq, Eq)]
pub enum Piece {
    Text(String),
    /// The response hit the token limit.
    Truncated,
}

/// A streamed response; dropping it cancels the request.
pub type ResponseStream = Receiver<anyhow::Result<Piece>>;

/// Generates chat responses. Must be used inside a tokio runtime.
pub trait ChatBackend {
    /// Starts the response to `messages`, which are OpenAI objects with `role` and `content`.
    fn respond(&self, messages: &[Value]) -> anyhow::Result<ResponseStream>;
}

/// A model in this process.
pub struct LocalModel {
    pub engine: EngineHandle,
    pub tokenizer: Tokenizer,
    pub chat: ChatTemplate,
    /// Maximum context length, in tokens.
    pub max_len: usize,
    /// Maximum output tokens; `None` allows the rest of the context.
    pub max_tokens: Option<u32>,
    pub sampling: SamplingParams,
    pub eos: Vec<u32>,
}

impl ChatBackend for LocalModel {
    fn respond(&self, messages: &[Value]) -> anyhow::Result<ResponseStream> {
        let chat = Chat { messages: messages.to_vec(), ..Chat::default() };
        let prompt = self.chat.prompt(&self.tokenizer, &chat, false, Purpose::Local)?.tokens;
        let remaining = self.max_len.saturating_sub(prompt.len()).max(1);
        let request = Request {
            adapter: None,
            inputs: Vec::new(),
            images: Vec::new(),
            prompt: prompt.into(),
            sampling: self.sampling.clone(),
            max_tokens: self.max_tokens.map_or(remaining, |tokens| tokens as usize),
            stop_tokens: self.eos.clone(),
            prompt_logprobs: false,
            resume: Vec::new(),
            salt: Default::default(),
            flow: Default::default(),
        };
        let mut tokens =
            self.engine.submit(request).map_err(|error| anyhow!("{error}; use /clear to start a new chat"))?;
        let mut decoder = self.tokenizer.stream();
        let (pieces, stream) = channel(16);
        tokio::spawn(async move {
            loop {
                let output = tokio::select! {
                    output = tokens.next() => output,
                    () = pieces.closed() => return,
                };
                let piece = match output {
                    Some(Output::Token { id, .. }) => match decoder.push(id) {
                        Ok(Some(text)) => Ok(Piece::Text(text)),
                        Ok(None) => continue,
                        Err(error) => Err(error.into()),
                    },
                    Some(Output::Finished { reason }) => {
                        let _ = pieces.send(Ok(Piece::Text(decoder.finish()))).await;
                        if reason == FinishReason::Length {
                            let _ = pieces.send(Ok(Piece::Truncated)).await;
                        }
                        return;
                    }
                    Some(Output::Failed(error)) => Err(anyhow!(error)),
                    Some(_) => continue,
                    None => Err(anyhow!("the engine stopped")),
                };
                let failed = piece.is_err();
                if pieces.send(piece).await.is_err() || failed {
                    return;
                }
            }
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
        let (pieces, stream) = channel(16);
        std::thread::Builder::new().name("answer".into()).spawn(move || {
            let sent = server.send("chat/completions", Some(&server.request));
            if let Err(error) = sent.and_then(|body| forward_events(BufReader::new(body), &pieces)) {
                let _ = pieces.blocking_send(Err(error));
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
fn forward_events(events: impl BufRead, pieces: &Sender<anyhow::Result<Piece>>) -> anyhow::Result<()> {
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
            if pieces.blocking_send(Ok(piece)).is_err() {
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
            let (pieces, mut stream) = channel(16);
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
