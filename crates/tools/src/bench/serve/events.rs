//! Parses the server-sent events of OpenAI streaming responses.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

/// Incremental parser for a byte stream split at arbitrary points. In this API every event is one `data:` line.
#[derive(Default)]
pub struct EventParser {
    /// The incomplete last line.
    rest: Vec<u8>,
}

impl EventParser {
    /// Consumes `bytes` and calls `each` with the data of every event that they complete.
    pub fn push(&mut self, mut bytes: &[u8], mut each: impl FnMut(&[u8])) {
        while let Some(end) = bytes.iter().position(|byte| *byte == b'\n') {
            let line = match self.rest.is_empty() {
                true => &bytes[..end],
                false => {
                    self.rest.extend(&bytes[..end]);
                    &self.rest
                }
            };
            if let Some(data) = line.strip_prefix(b"data:") {
                each(data.trim_ascii());
            }
            self.rest.clear();
            bytes = &bytes[end + 1..];
        }
        self.rest.extend(bytes);
    }
}

/// The parts of an event that the benchmark needs.
#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    /// A response chunk.
    Part {
        /// The chunk contains text, reasoning or a tool call.
        text: bool,
        /// The chunk has a `finish_reason`.
        last: bool,
        usage: Option<Usage>,
    },
    /// `[DONE]`.
    Done,
    /// The server sent an error.
    Failed(String),
    /// Not an OpenAI API event.
    Unknown,
}

/// Token counts reported by the server.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
pub struct Usage {
    #[serde(default)]
    pub prompt_tokens: u64,
    #[serde(default)]
    pub completion_tokens: u64,
    #[serde(default)]
    pub prompt_tokens_details: Option<PromptDetails>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
pub struct PromptDetails {
    /// Prompt tokens found in the prefix cache.
    #[serde(default)]
    pub cached_tokens: Option<u64>,
}

impl Usage {
    pub fn cached(&self) -> u64 {
        self.prompt_tokens_details.and_then(|details| details.cached_tokens).unwrap_or(0)
    }
}

#[derive(Deserialize)]
struct Chunk {
    choices: Option<Vec<Choice>>,
    usage: Option<Usage>,
    error: Option<Value>,
}

#[derive(Deserialize)]
struct Choice {
    text: Option<String>,
    delta: Option<Delta>,
    finish_reason: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Delta {
    content: Option<String>,
    reasoning_content: Option<String>,
    reasoning: Option<String>,
    tool_calls: Option<Vec<IgnoredAny>>,
}

impl Event {
    pub fn parse(data: &[u8]) -> Self {
        if data == b"[DONE]" {
            return Self::Done;
        }
        let Ok(Chunk { choices, usage, error }) = serde_json::from_slice(data) else { return Self::Unknown };
        if let Some(error) = error {
            return Self::Failed(message(&error));
        }
        if choices.is_none() && usage.is_none() {
            return Self::Unknown;
        }
        let choices = choices.unwrap_or_default();
        let last = choices.iter().any(|choice| choice.finish_reason.is_some());
        Self::Part { text: choices.iter().any(Choice::has_text), last, usage }
    }
}

impl Choice {
    fn has_text(&self) -> bool {
        let non_empty = |text: &Option<String>| text.as_ref().is_some_and(|text| !text.is_empty());
        let delta = |delta: &Delta| {
            let calls = delta.tool_calls.as_ref().is_some_and(|calls| !calls.is_empty());
            non_empty(&delta.content) || non_empty(&delta.reasoning_content) || non_empty(&delta.reasoning) || calls
        };
        non_empty(&self.text) || self.delta.as_ref().is_some_and(delta)
    }
}

/// Extracts the message from an API `error` value.
pub fn message(error: &Value) -> String {
    let message = error.get("message").unwrap_or(error);
    message.as_str().map_or_else(|| message.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_parse_the_same_at_any_split_point() {
        let stream = ": waiting\n\ndata: {\"a\": \"é\"}\r\n\r\nevent: x\ndata:[DONE]\n\n".as_bytes();
        let read = |parts: &[&[u8]]| {
            let mut events = EventParser::default();
            let mut seen = Vec::new();
            parts.iter().for_each(|part| events.push(part, |data| seen.push(data.to_vec())));
            seen
        };
        let whole = read(&[stream]);
        assert_eq!(whole, ["{\"a\": \"é\"}".as_bytes(), b"[DONE]"]);
        for cut in 0..=stream.len() {
            assert_eq!(read(&[&stream[..cut], &stream[cut..]]), whole, "cut at {cut}");
        }
        let bytes: Vec<_> = stream.chunks(1).collect();
        assert_eq!(read(&bytes), whole);
    }

    #[test]
    fn only_text_counts_as_a_token() {
        let part = |text, last| Event::Part { text, last, usage: None };
        for (data, event) in [
            (
                r#"{"choices": [{"delta": {"role": "assistant", "content": ""}, "finish_reason": null}]}"#,
                part(false, false),
            ),
            (r#"{"choices": [{"delta": {"content": "a"}}], "usage": null}"#, part(true, false)),
            (r#"{"choices": [{"delta": {"reasoning_content": "a", "content": null}}]}"#, part(true, false)),
            (r#"{"choices": [{"text": "a", "finish_reason": "length"}]}"#, part(true, true)),
            (r#"{"choices": [{"delta": {}, "finish_reason": "stop"}]}"#, part(false, true)),
            (r#"{"error": {"message": "out of memory"}}"#, Event::Failed("out of memory".into())),
            (r#"{"error": "gone"}"#, Event::Failed("gone".into())),
            ("[DONE]", Event::Done),
            ("{}", Event::Unknown),
            ("<html>", Event::Unknown),
        ] {
            assert_eq!(Event::parse(data.as_bytes()), event, "{data}");
        }
        let usage = r#"{"choices": [], "usage": {"prompt_tokens": 9, "completion_tokens": 4,
            "prompt_tokens_details": {"cached_tokens": 2}}}"#;
        let Event::Part { text: false, last: false, usage: Some(usage) } = Event::parse(usage.as_bytes()) else {
            panic!("no usage")
        };
        assert_eq!((usage.prompt_tokens, usage.completion_tokens, usage.cached()), (9, 4, 2));
    }
}
