//! Builds request bodies. Probes the server first, because servers differ in supported fields, tokenizer and model
//! name.

use anyhow::{anyhow, bail};
use axum::body::Bytes;
use clap::ValueEnum;
use serde_json::{Map, Value, json};

use super::client::{Answer, Client, Fault};
use super::prompts::{Asked, Prompt, Scale, text};

/// API endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Route {
    /// /v1/chat/completions
    #[default]
    Chat,
    /// /v1/completions
    Completions,
}

/// A request without its prompt.
#[derive(Clone, Debug)]
pub struct Form {
    pub route: Route,
    pub model: String,
    /// Fields from `--fields`, which override the generated ones.
    pub extra: Map<String, Value>,
    pub optional: Optional,
}

/// Request fields that only some servers accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Optional {
    /// `ignore_eos`: do not stop at the EOS token.
    pub ignore_eos: bool,
    /// `min_tokens`: force the full output length.
    pub min_tokens: bool,
    /// `stream_options.include_usage`: report token counts.
    pub usage: bool,
}

impl Optional {
    /// Combinations to try in order until the server accepts one.
    const LADDER: [Self; 4] = [Self::new(true, true, true), Self::new(true, false, true), Self::LEAST, Self::NONE];
    const LEAST: Self = Self::new(false, false, true);
    const NONE: Self = Self::new(false, false, false);

    const fn new(ignore_eos: bool, min_tokens: bool, usage: bool) -> Self {
        Self { ignore_eos, min_tokens, usage }
    }
}

impl Form {
    /// Probes which optional fields the server accepts. With `natural`, responses may stop at EOS.
    pub async fn find(
        client: &Client,
        route: Route,
        model: Option<&str>,
        extra: Map<String, Value>,
        natural: bool,
    ) -> anyhow::Result<Self> {
        let model = match model {
            Some(model) => model.to_owned(),
            None => first_model(client).await?,
        };
        let mut form = Self { route, model, extra, optional: Optional::NONE };
        let ladder = &Optional::LADDER[if natural { 2 } else { 0 }..];
        for optional in ladder {
            form.optional = *optional;
            match form.ask(client, Prompt::Text("word".into()), 1).await {
                Ok(_) => return Ok(form),
                Err(fault) if fault.is_refusal() && *optional != Optional::NONE => {}
                Err(fault) => bail!("{}: {fault}", client.url(route.path())),
            }
        }
        unreachable!("the last combination always returns")
    }

    pub async fn ask(&self, client: &Client, prompt: Prompt, answer: u32) -> Result<Answer, Fault> {
        client.stream(self.route.path(), self.body(prompt.into(), answer)).await
    }

    pub fn body(&self, asked: Asked, answer: u32) -> Bytes {
        let mut body = json!({"model": self.model, "stream": true, "max_tokens": answer});
        match (self.route, asked.prompt) {
            (Route::Completions, Prompt::Text(text)) => body["prompt"] = text.into(),
            (_, prompt) => body["messages"] = prompt.messages(),
        }
        if self.optional.ignore_eos {
            body["ignore_eos"] = true.into();
        }
        if self.optional.min_tokens {
            body["min_tokens"] = answer.into();
        }
        if self.optional.usage {
            body["stream_options"] = json!({"include_usage": true});
        }
        for (name, value) in self.extra.iter().chain(&asked.fields) {
            body[name] = value.clone();
        }
        body.to_string().into()
    }

    /// Measures tokens per word for prompts of about `tokens` tokens. Returns `None` if the server reports no usage.
    pub async fn scale(&self, client: &Client, tokens: u32) -> anyhow::Result<Option<Scale>> {
        let count = async |words: usize| {
            let prompt = text((0..words).map(|_| rand::random()));
            let answer = self.ask(client, Prompt::Text(prompt), 1).await;
            answer.map(|answer| (words, answer.usage.map_or(0, |usage| usage.prompt_tokens)))
        };
        let refused = |fault: Fault| anyhow!("{}: {fault}", client.url(self.route.path()));
        let few = count(2).await.map_err(refused)?;
        let some = count(8).await.map_err(refused)?;
        let Some(scale) = Scale::through(few, some) else { return Ok(None) };
        // Eight words are a poor sample if the tokenizer splits some. If this prompt is too long, the run reports it.
        let many = count(scale.words(tokens).max(16)).await;
        Ok(Some(many.ok().and_then(|many| Scale::through(few, many)).unwrap_or(scale)))
    }
}

impl Route {
    /// Path relative to `/v1/`.
    pub fn path(self) -> &'static str {
        match self {
            Self::Chat => "chat/completions",
            Self::Completions => "completions",
        }
    }
}

async fn first_model(client: &Client) -> anyhow::Result<String> {
    let url = client.url("models");
    let models =
        client.get("models").await.map_err(|fault| anyhow!("{url}: {fault}; is this an OpenAI-compatible server?"))?;
    let first = models.pointer("/data/0/id").and_then(Value::as_str).map(str::to_owned);
    first.ok_or_else(|| anyhow!("{url} lists no model; name one with --model"))
}

#[cfg(test)]
mod tests {
    use super::super::mock::{counted, plain, server, stream};
    use super::*;

    async fn found(refused: &'static [&'static str]) -> anyhow::Result<Form> {
        let (client, _) = server(move |request| match refused.iter().find(|name| request.get(name).is_some()) {
            Some(name) => plain("400 Bad Request", &json!({"error": {"message": format!("unknown field {name}")}})),
            None if request.is_null() => plain("200 OK", &json!({"data": [{"id": "toy"}, {"id": "other"}]})),
            None => stream(&["a"]),
        })
        .await;
        Form::find(&client, Route::Chat, None, Map::new(), false).await
    }

    #[tokio::test]
    async fn a_server_is_asked_with_the_fields_that_it_takes() {
        let all = found(&[]).await.unwrap();
        assert_eq!((all.model.as_str(), all.optional), ("toy", Optional::new(true, true, true)));
        assert_eq!(found(&["min_tokens"]).await.unwrap().optional, Optional::new(true, false, true));
        assert_eq!(found(&["ignore_eos", "min_tokens"]).await.unwrap().optional, Optional::LEAST);
        assert_eq!(found(&["ignore_eos", "stream_options"]).await.unwrap().optional, Optional::NONE);
        let error = found(&["messages"]).await.unwrap_err().to_string();
        assert!(error.ends_with("/v1/chat/completions: HTTP 400 Bad Request: unknown field messages"), "{error}");
    }

    #[test]
    fn a_request_has_the_users_fields_last() {
        let fields = |fields: Value| fields.as_object().cloned().unwrap();
        let extra = fields(json!({"temperature": 0, "max_tokens": 3}));
        let asked = Asked { prompt: Prompt::Text("a".into()), fields: fields(json!({"temperature": 2})) };
        let form = |route| Form { route, model: "toy".into(), extra: extra.clone(), optional: Optional::LADDER[0] };
        let body = |route| serde_json::from_slice::<Value>(&form(route).body(asked.clone(), 9)).unwrap();
        let shared = json!({"model": "toy", "stream": true, "max_tokens": 3, "temperature": 2, "ignore_eos": true,
            "min_tokens": 9, "stream_options": {"include_usage": true}});
        let (mut chat, mut completions) = (shared.clone(), shared);
        chat["messages"] = json!([{"role": "user", "content": "a"}]);
        completions["prompt"] = json!("a");
        assert_eq!((body(Route::Chat), body(Route::Completions)), (chat, completions));
    }

    #[tokio::test]
    async fn a_words_tokens_are_what_the_server_counts() {
        let (client, _) = server(|request| {
            let text = request["messages"][0]["content"].as_str().unwrap_or_default();
            counted(&["a"], 20 + text.len())
        })
        .await;
        let form = Form { route: Route::Chat, model: "toy".into(), extra: Map::new(), optional: Optional::LEAST };
        let scale = form.scale(&client, 1000).await.unwrap().unwrap();
        assert_eq!((scale.each, scale.fixed, scale.words(1000)), (5.0, 19.0, 196));
    }
}
