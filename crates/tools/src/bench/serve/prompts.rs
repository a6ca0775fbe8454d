//! Generates prompts of approximately a given token count, for any tokenizer.

use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use distkv_support::text_file;
use distkv_workload::Job;
use distkv_workload::mix;
use serde_json::{Map, Value, json};

/// Each message continues the words "a JSON object".
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum InvalidLine {
    #[error("without `prompt` (a string) or `messages` (an array)")]
    NoPrompt,
    #[error("whose `fields` is not an object")]
    Fields,
}

/// Common four-letter words. Each is one token for most models and five for a byte-level one, so the token count is
/// linear in the word count.
const WORDS: &str = "able also area army away baby back ball band bank base beat been best bill bird blue boat body \
    book born both call came camp card care case cash cell city club cold come cook cool copy cost dark data date days \
    dead deal deep door down draw drop each east easy edge else even ever face fact fair fall farm fast fear feel feet \
    file fill film find fine fire firm fish five flat food foot form four free from full fund game gave girl give goal \
    goes gold gone good gray grew grow hair half hall hand hard have head hear heat help here high hill hold home hope \
    hour huge idea into iron item join jump just keep kind king knew know lady lake land last late lead left less life \
    lift like line list live long look lord lose loss lost love made mail main make many mark mass mean meet mile milk \
    mind mine miss moon more most move much must name near neck need news next nice nine none north note okay once only \
    open over page paid pair park part past path plan play poor pull push race rain read real rest rice rich ride ring \
    rise road rock role roof room rule safe sale salt same sand save seat seed seem sell send ship shop show side sign \
    sing site size skin slow snow soft soil some song soon sort step stop such suit sure take talk tall task team tell \
    term test text than that them then they thin this thus time tiny told tone took tour town tree trip true turn type \
    unit upon used user vary vast very view vote wait walk wall want warm wash wave weak wear week well went were west \
    what when wide wife wild will wind wine wing wire wise wish with wood word work year your zone";

#[derive(Clone, Debug, PartialEq)]
pub enum Prompt {
    /// Plain text; for the chat endpoint, the only user message.
    Text(String),
    /// Chat messages.
    Messages(Value),
}

/// A prompt with optional extra request fields.
#[derive(Clone, Debug, PartialEq)]
pub struct RequestInput {
    pub prompt: Prompt,
    pub fields: Map<String, Value>,
}

impl From<Prompt> for RequestInput {
    fn from(prompt: Prompt) -> Self {
        Self { prompt, fields: Map::new() }
    }
}

/// Linear model of the server's token count: `fixed + each * words`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Scale {
    /// Tokens added by the chat template.
    pub fixed: f64,
    /// Tokens per word.
    pub each: f64,
}

impl Scale {
    /// Fits the line through two (words, tokens) points.
    pub fn fit(few: (usize, u64), many: (usize, u64)) -> Option<Self> {
        let words = many.0.checked_sub(few.0).filter(|words| *words > 0)?;
        let each = many.1.checked_sub(few.1).filter(|tokens| *tokens > 0)? as f64 / words as f64;
        Some(Self { fixed: (few.1 as f64 - each * few.0 as f64).max(0.0), each })
    }

    /// Number of words that gives about `tokens` tokens.
    pub fn words(self, tokens: u32) -> usize {
        ((f64::from(tokens) - self.fixed) / self.each).round().max(1.0) as usize
    }
}

pub enum PromptSource {
    /// Random words, matching each request's input length.
    Random {
        scale: Scale,
        /// Makes the prompts differ between runs.
        salt: u64,
    },
    /// Prompts from a file, used round-robin.
    File(Vec<RequestInput>),
}

impl PromptSource {
    /// Returns the prompt of request number `index`.
    pub fn input(&self, job: &Job, index: u64) -> RequestInput {
        match self {
            Self::File(all) => all[index as usize % all.len()].clone(),
            Self::Random { scale, salt } => {
                let run = (f64::from(job.shared_tokens) / scale.each).max(1.0);
                let word = |i: usize| {
                    // Words in a shared prefix depend on the prefix's ID; all others depend on the request.
                    match job.shared.get((i as f64 / run) as usize) {
                        Some(name) => mix(mix(*salt, *name), i as u64),
                        None => mix(mix(*salt, !index), i as u64),
                    }
                };
                Prompt::Text(text((0..scale.words(job.prompt)).map(word))).into()
            }
        }
    }
}

/// Maps random numbers to words.
pub fn text(numbers: impl Iterator<Item = u64>) -> String {
    let words: Vec<&str> = WORDS.split(' ').filter(|word| word.len() == 4).collect();
    let mut text = String::new();
    for number in numbers {
        text.push_str(words[(number % words.len() as u64) as usize]);
        text.push(' ');
    }
    text.pop();
    text
}

/// Reads one prompt per line: plain text, or JSON with `prompt` or `messages` and optional extra `fields`.
pub fn from_file(path: &Path) -> anyhow::Result<Vec<RequestInput>> {
    let shown = path.display();
    let text = text_file::read(path).with_context(|| format!("cannot read --prompts {shown}"))?;
    let lines = text.lines().zip(1..).filter(|(line, _)| !line.trim().is_empty());
    let prompts: Vec<_> = lines
        .map(|(line, number)| {
            parse_line(line).map_err(|problem| anyhow!("--prompts {shown}: line {number} is JSON {problem}"))
        })
        .collect::<anyhow::Result<_>>()?;
    ensure!(!prompts.is_empty(), "--prompts {shown}: the file contains no prompts");
    Ok(prompts)
}

fn parse_line(line: &str) -> Result<RequestInput, InvalidLine> {
    let Ok(Value::Object(mut object)) = serde_json::from_str(line) else { return Ok(Prompt::Text(line.into()).into()) };
    let prompt = match (object.remove("prompt"), object.remove("messages")) {
        (Some(Value::String(text)), _) => Prompt::Text(text),
        (None, Some(messages @ Value::Array(_))) => Prompt::Messages(messages),
        _ => return Err(InvalidLine::NoPrompt),
    };
    match object.remove("fields") {
        None => Ok(prompt.into()),
        Some(Value::Object(fields)) => Ok(RequestInput { prompt, fields }),
        Some(_) => Err(InvalidLine::Fields),
    }
}

impl Prompt {
    /// Converts to chat messages.
    pub fn messages(self) -> Value {
        match self {
            Self::Text(text) => json!([{"role": "user", "content": text}]),
            Self::Messages(messages) => messages,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn job(prompt: u32, shared: &[u64], shared_tokens: u32) -> Job {
        Job { at: Duration::ZERO, prompt, output: 1, shared: shared.into(), shared_tokens, ..Job::default() }
    }

    fn words(source: &PromptSource, job: &Job, index: u64) -> Vec<String> {
        let Prompt::Text(text) = source.input(job, index).prompt else { panic!("no text") };
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn a_prompt_has_the_requested_length() {
        // A byte-level tokenizer with a 12-token chat template.
        let tokens = |words: usize| 12 + 5 * words as u64 - 1;
        let scale = Scale::fit((4, tokens(4)), (16, tokens(16))).unwrap();
        let source = PromptSource::Random { scale, salt: 1 };
        for requested in [20, 100, 1001] {
            let got = tokens(words(&source, &job(requested, &[], 0), 0).len());
            assert!(got.abs_diff(u64::from(requested)) <= 3, "{got} for {requested}");
        }
        assert_eq!(words(&source, &job(1, &[], 0), 0).len(), 1, "a prompt has at least one word");
        assert_eq!(Scale::fit((4, 9), (16, 9)), None, "a constant token count gives no scale");
    }

    #[test]
    fn prompts_share_only_the_requested_prefix() {
        let scale = Scale { fixed: 0.0, each: 1.0 };
        let source = PromptSource::Random { scale, salt: 1 };
        let later = PromptSource::Random { scale, salt: 2 };
        let same = |a: &[String], b: &[String]| a.iter().zip(b).take_while(|(a, b)| a == b).count();
        let alone = job(100, &[], 0);
        assert_eq!(words(&source, &alone, 1), words(&source, &alone, 1));
        assert!(same(&words(&source, &alone, 1), &words(&source, &alone, 2)) < 3);
        assert!(same(&words(&source, &alone, 1), &words(&later, &alone, 1)) < 3);
        let together = job(100, &[7], 64);
        assert!((64..67).contains(&same(&words(&source, &together, 1), &words(&source, &together, 2))));
        let a = words(&source, &job(100, &[7, 8], 32), 1);
        let b = words(&source, &job(100, &[7, 9], 32), 1);
        assert!((32..35).contains(&same(&a, &b)));
    }

    #[test]
    fn a_file_has_a_prompt_per_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: &str| {
            std::fs::write(file.path(), text).unwrap();
            from_file(file.path())
        };
        let messages = json!([{"role": "user", "content": "c"}]);
        let prompts = read(&format!("a b\r\n\n{{\"prompt\": \"b\\nb\"}}\n{{\"messages\": {messages}}}\n")).unwrap();
        let all = [Prompt::Text("a b".into()), Prompt::Text("b\nb".into()), Prompt::Messages(messages)];
        assert_eq!(prompts, all.map(RequestInput::from));
        let own = read("{\"prompt\": \"a\", \"fields\": {\"top_k\": 3}}").unwrap();
        assert_eq!((own[0].prompt.clone(), own[0].fields["top_k"].clone()), (Prompt::Text("a".into()), json!(3)));
        assert!(
            read("{\"prompt\": \"a\", \"fields\": 3}").unwrap_err().to_string().contains("`fields` is not an object")
        );
        assert!(read("a\n{\"text\": 1}\n").unwrap_err().to_string().contains("line 2 is JSON without"));
        assert!(read("\n").unwrap_err().to_string().contains("no prompts"));
    }
}
