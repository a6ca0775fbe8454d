//! Builds request bodies. Probes the server first, because servers differ in supported fields, tokenizer and model
//! name.

use anyhow::{anyhow, bail};
use axum::body::Bytes;
use clap::ValueEnum;
use serde_json::{Map, Value, json};

use super::client::{Client, Completion, RequestError};
use super::prompts::{Prompt, RequestInput, Scale, text};

/// API endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Route {
    /// /v1/chat/completions
    #[default]
    Chat,
    /// /v1/completions
    Completions,
    /// /v1/embeddings, with --texts inputs
    Embeddings,
    /// /v1/rerank, with a short query and --texts documents
    Rerank,
}

/// The words of a query for reranking.
const QUERY_WORDS: usize = 4;

/// A request without its prompt.
#[derive(Clone, Debug)]
pub struct RequestTemplate {
    pub route: Route,
    pub model: String,
    /// Fields from `--fields`, which override the generated ones.
    pub extra: Map<String, Value>,
    pub optional: OptionalFields,
    /// For a route that generates nothing: the texts into which a prompt is divided.
    pub texts: usize,
}

/// Request fields that only some servers accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OptionalFields {
    /// `ignore_eos`: do not stop at the EOS token.
    pub ignore_eos: bool,
    /// `min_tokens`: force the full output length.
    pub min_tokens: bool,
    /// `stream_options.include_usage`: report token counts.
    pub usage: bool,
}

impl OptionalFields {
    /// Combinations of optional request fields, tried in order until the server accepts one.
    const FALLBACKS: [Self; 4] =
        [Self::new(true, true, true), Self::new(true, false, true), Self::USAGE_ONLY, Self::NONE];
    const USAGE_ONLY: Self = Self::new(false, false, true);
    const NONE: Self = Self::new(false, false, false);

    const fn new(ignore_eos: bool, min_tokens: bool, usage: bool) -> Self {
        Self { ignore_eos, min_tokens, usage }
    }
}

impl RequestTemplate {
    /// Probes which optional fields the server accepts. With `natural`, responses may stop at EOS.
    pub async fn probe(
        client: &Client,
        (route, texts): (Route, usize),
        model: Option<&str>,
        extra: Map<String, Value>,
        natural: bool,
    ) -> anyhow::Result<Self> {
        let model = match model {
            Some(model) => model.to_owned(),
            None => first_model(client).await?,
        };
        let mut template = Self { route, model, extra, optional: OptionalFields::NONE, texts };
        let fallbacks = &OptionalFields::FALLBACKS[if !route.generates() {
            3
        } else if natural {
            2
        } else {
            0
        }..];
        for optional in fallbacks {
            template.optional = *optional;
            match template.send(client, Prompt::Text("word".into()), 1).await {
                Ok(_) => return Ok(template),
                Err(error) if error.is_bad_request() && *optional != OptionalFields::NONE => {}
                Err(error) => bail!("probe request to {} failed: {error}", client.url(route.path())),
            }
        }
        unreachable!("the last combination always returns")
    }

    pub async fn send(&self, client: &Client, prompt: Prompt, max_tokens: u32) -> Result<Completion, RequestError> {
        self.post(client, self.body(prompt.into(), max_tokens)).await
    }

    pub async fn post(&self, client: &Client, body: Bytes) -> Result<Completion, RequestError> {
        match self.route.generates() {
            true => client.stream(self.route.path(), body).await,
            false => client.post(self.route.path(), body).await,
        }
    }

    /// Divides the words of `prompt` among the texts.
    fn pooling_body(&self, prompt: &str) -> Value {
        let words = Vec::from_iter(prompt.split_whitespace());
        let texts = Vec::from_iter(words.chunks(words.len().div_ceil(self.texts).max(1)).map(|words| words.join(" ")));
        match self.route {
            Route::Rerank => {
                json!({"model": self.model, "query": text((0..QUERY_WORDS).map(|_| rand::random())), "documents": texts})
            }
            _ => json!({"model": self.model, "input": texts, "encoding_format": "base64"}),
        }
    }

    pub fn body(&self, input: RequestInput, max_tokens: u32) -> Bytes {
        let mut body = json!({"model": self.model, "stream": true, "max_tokens": max_tokens});
        match (self.route, input.prompt) {
            (Route::Completions, Prompt::Text(text)) => body["prompt"] = text.into(),
            (Route::Embeddings | Route::Rerank, Prompt::Text(text)) => body = self.pooling_body(&text),
            (_, prompt) => body["messages"] = prompt.messages(),
        }
        if self.optional.ignore_eos {
            body["ignore_eos"] = true.into();
        }
        if self.optional.min_tokens {
            body["min_tokens"] = max_tokens.into();
        }
        if self.optional.usage {
            body["stream_options"] = json!({"include_usage": true});
        }
        for (name, value) in self.extra.iter().chain(&input.fields) {
            body[name] = value.clone();
        }
        body.to_string().into()
    }

    /// Measures tokens per word for prompts of about `tokens` tokens. Returns `None` if the server reports no usage.
    pub async fn scale(&self, client: &Client, tokens: u32) -> anyhow::Result<Option<Scale>> {
        let single = Self { texts: 1, ..self.clone() };
        let count = async |words: usize| {
            let prompt = text((0..words).map(|_| rand::random()));
            let completion = single.send(client, Prompt::Text(prompt), 1).await;
            completion.map(|answer| (words, answer.usage.map_or(0, |usage| usage.prompt_tokens)))
        };
        let refused = |error: RequestError| anyhow!("request to {} failed: {error}", client.url(self.route.path()));
        let few = count(2).await.map_err(refused)?;
        let some = count(8).await.map_err(refused)?;
        let Some(scale) = Scale::fit(few, some) else { return Ok(None) };
        // Refine tokens per word with a full-length prompt. If that is too long, the measurement reports the error.
        let many = count(scale.words(tokens).max(16)).await;
        Ok(Some(many.ok().and_then(|many| Scale::fit(few, many)).unwrap_or(scale)))
    }
}

impl Route {
    /// Path relative to `/v1/`.
    pub fn path(self) -> &'static str {
        match self {
            Self::Chat => "chat/completions",
            Self::Completions => "completions",
            Self::Embeddings => "embeddings",
            Self::Rerank => "rerank",
        }
    }

    pub fn generates(self) -> bool {
        matches!(self, Self::Chat | Self::Completions)
    }
}

async fn first_model(client: &Client) -> anyhow::Result<String> {
    let url = client.url("models");
    let models = client
        .get("models")
        .await
        .map_err(|error| anyhow!("cannot list models at {url}: {error}; is this an OpenAI-compatible server?"))?;
    let first = models.pointer("/data/0/id").and_then(Value::as_str).map(str::to_owned);
    first.ok_or_else(|| anyhow!("{url} lists no model; name one with --model"))
}

#[cfg(test)]
mod tests {
    use super::super::mock::{plain, server, stream, stream_with_usage};
    use super::*;

    async fn found(refused: &'static [&'static str]) -> anyhow::Result<RequestTemplate> {
        let (client, _) = server(move |request| match refused.iter().find(|name| request.get(name).is_some()) {
            Some(name) => plain("400 Bad Request", &json!({"error": {"message": format!("unknown field {name}")}})),
            None if request.is_null() => plain("200 OK", &json!({"data": [{"id": "toy"}, {"id": "other"}]})),
            None => stream(&["a"]),
        })
        .await;
        RequestTemplate::probe(&client, (Route::Chat, 1), None, Map::new(), false).await
    }

    #[tokio::test]
    async fn probing_finds_the_fields_that_the_server_accepts() {
        let all = found(&[]).await.unwrap();
        assert_eq!((all.model.as_str(), all.optional), ("toy", OptionalFields::new(true, true, true)));
        assert_eq!(found(&["min_tokens"]).await.unwrap().optional, OptionalFields::new(true, false, true));
        assert_eq!(found(&["ignore_eos", "min_tokens"]).await.unwrap().optional, OptionalFields::USAGE_ONLY);
        assert_eq!(found(&["ignore_eos", "stream_options"]).await.unwrap().optional, OptionalFields::NONE);
        let error = found(&["messages"]).await.unwrap_err().to_string();
        assert!(
            error.ends_with("/v1/chat/completions failed: HTTP 400 Bad Request: unknown field messages"),
            "{error}"
        );
    }

    #[test]
    fn user_fields_override_generated_fields() {
        let fields = |fields: Value| fields.as_object().cloned().unwrap();
        let extra = fields(json!({"temperature": 0, "max_tokens": 3}));
        let input = RequestInput { prompt: Prompt::Text("a".into()), fields: fields(json!({"temperature": 2})) };
        let template = |route| RequestTemplate {
            route,
            model: "toy".into(),
            extra: extra.clone(),
            optional: OptionalFields::FALLBACKS[0],
            texts: 1,
        };
        let body = |route| serde_json::from_slice::<Value>(&template(route).body(input.clone(), 9)).unwrap();
        let shared = json!({"model": "toy", "stream": true, "max_tokens": 3, "temperature": 2, "ignore_eos": true,
            "min_tokens": 9, "stream_options": {"include_usage": true}});
        let mut chat = shared.clone();
        let mut completions = shared;
        chat["messages"] = json!([{"role": "user", "content": "a"}]);
        completions["prompt"] = json!("a");
        assert_eq!((body(Route::Chat), body(Route::Completions)), (chat, completions));
    }

    #[tokio::test]
    async fn tokens_per_word_come_from_the_server_usage() {
        let (client, _) = server(|request| {
            let text = request["messages"][0]["content"].as_str().unwrap_or_default();
            stream_with_usage(&["a"], 20 + text.len())
        })
        .await;
        let template = RequestTemplate {
            route: Route::Chat,
            model: "toy".into(),
            extra: Map::new(),
            optional: OptionalFields::USAGE_ONLY,
            texts: 1,
        };
        let scale = template.scale(&client, 1000).await.unwrap().unwrap();
        assert_eq!((scale.each, scale.fixed, scale.words(1000)), (5.0, 19.0, 196));
    }
}
