//! Parsers for request traces, both in their published form and as re-saved by a spreadsheet.

use std::collections::BTreeMap;
use std::time::Duration;

use csv::{ReaderBuilder, StringRecord, Trim};
use distkv_error::Problem;
use serde::{Deserialize, Deserializer, de::Error};

use crate::Job;

fn at_line(problem: Problem, number: u64) -> Problem {
    Problem(format!("line {number}: {problem}"))
}

/// Bound on the pause before a turn. The simulator steps through all of it.
const MAX_DELAY_MS: f64 = 86_400e3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// CSV with `TIMESTAMP,ContextTokens,GeneratedTokens`; timestamps are dates with a time of day.
    Azure,
    /// JSON lines with `timestamp` in ms, `input_length`, `output_length` and `hash_ids` (one per `hash_tokens`, or 512).
    /// A line without a timestamp follows the end of the previous one with its `session_id`, after `delay` ms.
    Mooncake,
    /// CSV with `Timestamp,Model,Request tokens,Response tokens,Total tokens,Log Type`; timestamps are in seconds.
    BurstGpt,
}

impl Format {
    /// Detects the format from the beginning of a trace.
    pub fn of(text: &str) -> Option<Self> {
        let text = text.trim_start();
        if text.starts_with('{') {
            return Some(Self::Mooncake);
        }
        [Self::Azure, Self::BurstGpt].into_iter().find(|format| Table::open(*format, text).is_ok())
    }

    fn columns(self) -> [&'static str; 3] {
        match self {
            Self::Azure => ["TIMESTAMP", "ContextTokens", "GeneratedTokens"],
            Self::BurstGpt => ["Timestamp", "Request tokens", "Response tokens"],
            Self::Mooncake => ["timestamp", "input_length", "output_length"],
        }
    }
}

/// Reads up to `limit` requests of a trace, shifted so that the first arrives at time 0.
pub fn read(format: Format, text: &str, limit: usize) -> Result<Vec<Job>, Problem> {
    let jobs: Box<dyn Iterator<Item = Result<Job, Problem>>> = match format {
        Format::Mooncake => {
            let lines = text.lines().zip(1..).filter(|(line, _)| !line.trim().is_empty());
            let mut sessions = Sessions::new();
            let job = move |(line, number)| mooncake(line, &mut sessions).map_err(|error| at_line(error, number));
            Box::new(lines.map(job))
        }
        _ if text.trim().is_empty() => Box::new(std::iter::empty()),
        _ => Box::new(Table::open(format, text)?.jobs(|_, job| Ok(job))),
    };
    first_completed(jobs, limit)
}

/// Reads a trace with BurstGPT's columns, and returns the requests of each model.
pub fn read_by_model(text: &str) -> Result<BTreeMap<String, Vec<Job>>, Problem> {
    let table = Table::open(Format::BurstGpt, text)?;
    let mut numbers = BTreeMap::new();
    let column = table.model_column.ok_or("the column \"Model\" is missing")?;
    let numbered = |row: &StringRecord, job| {
        let name = row.get(column).filter(|name| !name.is_empty()).ok_or("it names no model")?;
        let next = numbers.len();
        Ok(Job { model: *numbers.entry(name.to_owned()).or_insert(next), ..job })
    };
    let jobs = first_completed(table.jobs(numbered), usize::MAX)?;
    let mut by_number = vec![Vec::new(); numbers.len()];
    jobs.into_iter().for_each(|job| by_number[job.model].push(Job { model: 0, ..job }));
    Ok(numbers.into_iter().map(|(name, number)| (name, std::mem::take(&mut by_number[number]))).collect())
}

fn first_completed(jobs: impl Iterator<Item = Result<Job, Problem>>, limit: usize) -> Result<Vec<Job>, Problem> {
    // Skip requests with an empty prompt or output; they failed when the trace was recorded.
    let completed = jobs.filter(|job| job.as_ref().map_or(true, |job| job.prompt > 0 && job.output > 0));
    let mut jobs = completed.take(limit).collect::<Result<Vec<_>, _>>()?;
    let first =
        jobs.iter().map(|job| job.at).min().ok_or("the trace has no requests with a non-empty prompt and output")?;
    jobs.iter_mut().for_each(|job| job.at -= first);
    jobs.sort_by_key(|job| job.at);
    Ok(jobs)
}

/// Number of rows searched for the header, because a spreadsheet may have title rows above it.
const HEADER_ROWS: usize = 10;

fn text_line(text: &str, line: u64) -> &str {
    text.lines().nth(line as usize - 1).unwrap_or_default()
}

/// A CSV trace, with the indices of its timestamp, prompt length and output length columns.
struct Table<'a> {
    format: Format,
    rows: csv::Reader<&'a [u8]>,
    delimiter: u8,
    columns: [usize; 3],
    model_column: Option<usize>,
    /// The timestamps count this part of a second.
    per_second: u32,
}

impl<'a> Table<'a> {
    /// Detects the delimiter and locates the columns.
    fn open(format: Format, text: &'a str) -> Result<Self, Problem> {
        let mut missing = None;
        for delimiter in *b",;\t" {
            let mut rows = ReaderBuilder::new()
                .delimiter(delimiter)
                .has_headers(false)
                .flexible(true)
                .trim(Trim::All)
                .from_reader(text.as_bytes());
            let mut row = StringRecord::new();
            for _ in 0..HEADER_ROWS {
                if !rows.read_record(&mut row).map_err(|error| error.to_string())? {
                    break;
                }
                let find = |name| row.iter().position(|field| normalize(field) == normalize(name)).ok_or(name);
                let mut found = format.columns().map(find);
                let is_in_ms = found[0].is_err() && format == Format::BurstGpt;
                found[0] = if is_in_ms { find("Timestamp (ms)").or(found[0]) } else { found[0] };
                match found {
                    [Ok(time), Ok(prompt), Ok(output)] => {
                        let columns = [time, prompt, output];
                        let model_column = find("Model").ok();
                        let per_second = if is_in_ms { 1000 } else { 1 };
                        return Ok(Self { format, rows, delimiter, columns, model_column, per_second });
                    }
                    found => {
                        let name = found.into_iter().find_map(Result::err).unwrap_or_default();
                        let line = row.position().map_or(1, csv::Position::line);
                        missing.get_or_insert_with(|| {
                            format!("line {line}: column {name:?} is missing from {:?}", text_line(text, line))
                        });
                    }
                }
            }
        }
        Err(Problem(missing.unwrap_or_default()))
    }

    /// `complete` adds to a job what else its row says.
    fn jobs(
        self,
        mut complete: impl FnMut(&StringRecord, Job) -> Result<Job, Problem>,
    ) -> impl Iterator<Item = Result<Job, Problem>> {
        let Self { format, rows, delimiter, columns, per_second, .. } = self;
        // Spreadsheets save an empty row as a line of delimiters.
        let rows = rows.into_records().filter(|row| row.as_ref().map_or(true, |row| row.iter().any(|f| !f.is_empty())));
        rows.map(move |row| {
            let row = row.map_err(|error| error.to_string())?;
            let job = job(format, &row, delimiter, &columns, per_second).and_then(|job| complete(&row, job));
            job.map_err(|error| at_line(error, row.position().map_or(0, csv::Position::line)))
        })
    }
}

/// Normalizes a column name by dropping case and punctuation.
fn normalize(name: &str) -> String {
    name.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

fn job(
    format: Format,
    row: &StringRecord,
    delimiter: u8,
    columns: &[usize; 3],
    per_second: u32,
) -> Result<Job, Problem> {
    let field =
        |at: usize| row.get(columns[at]).ok_or(format!("missing column: the row has only {} fields", row.len()));
    let number = |at| {
        let text = field(at)?;
        tokens(text, delimiter != b',').ok_or(format!("{text:?} is not a number of tokens"))
    };
    let time = field(0)?;
    let at = match format {
        Format::Azure => time_of_day(time),
        _ => seconds(time, delimiter == b';')
            .map(|time| without_finer_unit(time / f64::from(per_second)))
            .and_then(|s| Duration::try_from_secs_f64(s).ok()),
    };
    let unit = if matches!(format, Format::Azure) { "" } else { " in seconds" };
    let at = at.ok_or(format!("{time:?} is not a valid timestamp{unit}"))?;
    Ok(Job { at, prompt: number(1)?, output: number(2)?, ..Job::default() })
}

/// Parses an integer such as `1087`, `1,087`, `1 087` or `1087.0`. If `points` is true, `1.087` is also read as 1087;
/// in a comma-separated file it would be a fraction.
fn tokens(text: &str, points: bool) -> Option<u32> {
    let text = ungrouped(text);
    for mark in [Some(','), points.then_some('.')].into_iter().flatten() {
        if is_grouped(&text, mark) {
            return text.replace(mark, "").parse().ok();
        }
    }
    match text.split_once(['.', ',']) {
        Some((whole, fraction)) if fraction.bytes().all(|digit| digit == b'0') => whole.parse().ok(),
        Some(_) => None,
        None => text.parse().ok(),
    }
}

/// Parses seconds. In a semicolon-separated file, a comma may be the decimal separator.
fn seconds(text: &str, semicolons: bool) -> Option<f64> {
    let text = ungrouped(text);
    match (semicolons, text.contains(',')) {
        // Rejected as ambiguous: the point in `1.234` could be a decimal point or a thousands separator.
        (true, false) if is_grouped(&text, '.') => None,
        (true, true) => text.replace('.', "").replace(',', ".").parse().ok(),
        (false, true) if is_grouped(text.split('.').next()?, ',') => text.replace(',', "").parse().ok(),
        _ => text.parse().ok(),
    }
}

/// A Unix time that would be thousands of years ahead is in milliseconds, microseconds or nanoseconds.
fn without_finer_unit(time: f64) -> f64 {
    const YEAR_5000: f64 = 1e11;
    [1.0, 1e3, 1e6, 1e9].into_iter().map(|unit| time / unit).find(|seconds| *seconds < YEAR_5000).unwrap_or(time)
}

/// Removes the thousands separators that are unambiguous: whitespace, apostrophes and underscores.
fn ungrouped(text: &str) -> String {
    text.chars().filter(|c| !c.is_whitespace() && !['\'', '’', '_'].contains(c)).collect()
}

/// Returns true if `mark` splits `text` into groups of three digits, as a thousands separator does.
fn is_grouped(text: &str, mark: char) -> bool {
    let mut groups = text.split(mark);
    let digits = |group: &str| group.bytes().all(|c| c.is_ascii_digit());
    let first = groups.next().is_some_and(|group| (1..=3).contains(&group.len()) && digits(group));
    first && text.contains(mark) && groups.all(|group| group.len() == 3 && digits(group))
}

/// Parses a timestamp such as `2023-11-16 18:15:46.6805900`. The year and month are ignored.
fn time_of_day(text: &str) -> Option<Duration> {
    let (date, time) = text.split_once([' ', 'T'])?;
    let (year, day) = date.split_once(['-', '/'])?;
    let day: u64 = day.rsplit(['-', '/']).next()?.parse().ok().filter(|_| year.len() == 4)?;
    let mut parts = time.trim_end_matches('Z').split('+').next()?.split(':');
    let hours = parts.next()?.parse::<u64>().ok()?;
    let minutes = parts.next()?.parse::<u64>().ok()?;
    let seconds: f64 = parts.next()?.parse().ok()?;
    Duration::try_from_secs_f64(seconds)
        .ok()?
        .checked_add(Duration::from_secs(((day * 24 + hours) * 60 + minutes) * 60))
}

/// For each session id, its number and the time of its latest request.
type Sessions = BTreeMap<String, (u64, Duration)>;

fn mooncake(line: &str, sessions: &mut Sessions) -> Result<Job, Problem> {
    #[derive(Deserialize)]
    struct Line {
        timestamp: Option<f64>,
        input_length: Whole,
        output_length: Whole,
        #[serde(default)]
        hash_ids: Vec<Whole>,
        hash_tokens: Option<Whole>,
        session_id: Option<serde_json::Value>,
        delay: Option<f64>,
    }
    let line: Line = serde_json::from_str(line).map_err(|error| error.to_string())?;
    let time = |ms: f64| Duration::try_from_secs_f64(ms / 1e3).map_err(|_| "a time is negative or too large");
    if line.delay.is_some_and(|ms| ms > MAX_DELAY_MS) {
        return Err("a delay is longer than a day".into());
    }
    let tokens = |Whole(n)| u32::try_from(n).map_err(|_| format!("{n} is not a number of tokens"));
    let prompt = tokens(line.input_length)?;
    let output = tokens(line.output_length)?;
    let shared_tokens = line.hash_tokens.map_or(Ok(512), tokens)?;
    if shared_tokens == 0 {
        return Err("hash_tokens must be at least 1".into());
    }
    let id = line.session_id.map(|id| id.to_string());
    let previous = id.as_ref().and_then(|id| sessions.get(id)).copied();
    let (at, pause) = match (line.timestamp, previous) {
        (Some(ms), _) => (time(ms)?, None),
        (None, Some((_, at))) => (at, Some(time(line.delay.unwrap_or(0.0))?)),
        (None, None) => return Err("missing field `timestamp`, which only later turns of a session may omit".into()),
    };
    // A request that failed is skipped, so no turn can follow it.
    let session = id.filter(|_| prompt > 0 && output > 0).map(|id| {
        let number = previous.map_or(sessions.len() as u64, |(number, _)| number);
        sessions.insert(id, (number, at));
        number
    });
    let shared = line.hash_ids.iter().map(|name| name.0).collect();
    Ok(Job { at, prompt, output, shared, shared_tokens, session, pause, ..Job::default() })
}

/// An integer that may be written as a float, such as `32.0`.
struct Whole(u64);

impl<'de> Deserialize<'de> for Whole {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let number = serde_json::Number::deserialize(from)?;
        let float = || number.as_f64().filter(|n| n.fract() == 0.0 && (0.0..9e15).contains(n)).map(|n| n as u64);
        let whole = number.as_u64().or_else(float);
        whole.map(Self).ok_or_else(|| D::Error::custom(format!("{number} is not a whole number")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_all_three_formats() {
        let azure = "TIMESTAMP,ContextTokens,GeneratedTokens\n2023-11-16 23:59:59.5000000,374,44\n\
                     2023-11-17 00:00:01.0000000,396,109\n2023-11-17 00:00:02.0000000,5,0\n";
        let jobs = read(Format::Azure, azure, 10).unwrap();
        assert_eq!(jobs.len(), 2, "a request without output must be skipped");
        assert_eq!((jobs[1].at, jobs[1].prompt, jobs[1].output), (Duration::from_millis(1500), 396, 109));
        let burst = "Timestamp,Model,Request tokens,Response tokens,Total tokens,Log Type\n\
                     5,ChatGPT,472,18,490,Conversation log\n45.5,GPT-4,1087,230,1317,API log\n";
        let jobs = read(Format::BurstGpt, burst, 10).unwrap();
        assert_eq!((jobs[1].at, jobs[1].prompt, jobs[1].output), (Duration::from_millis(40_500), 1087, 230));
        let mooncake = r#"{"timestamp": 0, "input_length": 1030, "output_length": 5, "hash_ids": [0, 1, 2]}
            {"timestamp": 27, "input_length": 1100, "output_length": 7, "hash_ids": [0, 1, 9]}"#;
        let jobs = read(Format::Mooncake, mooncake, 10).unwrap();
        let a = jobs[0].tokens(1);
        let b = jobs[1].tokens(2);
        assert_eq!(a.len(), 1030);
        assert!(a[..1024] == b[..1024] && a[1024..1030] != b[1024..1030], "equal hash ids must give equal tokens");
        assert_eq!(read(Format::Mooncake, mooncake, 1).unwrap().len(), 1);
    }

    #[test]
    fn a_turn_without_a_timestamp_follows_the_previous_one_of_its_session() {
        let text = r#"{"timestamp": 9, "session_id": "a", "input_length": 40, "output_length": 5}
            {"timestamp": 2, "session_id": 7, "input_length": 41, "output_length": 5, "hash_tokens": 16}
            {"session_id": "a", "delay": 30, "input_length": 42, "output_length": 5}
            {"session_id": 7, "input_length": 43, "output_length": 5}"#;
        let jobs = read(Format::Mooncake, text, 10).unwrap();
        let turns: Vec<_> =
            jobs.iter().map(|job| (job.prompt, job.session, job.pause.map(|it| it.as_millis()))).collect();
        assert_eq!(turns, [(41, Some(1), None), (43, Some(1), Some(0)), (40, Some(0), None), (42, Some(0), Some(30))]);
        assert_eq!(jobs[0].shared_tokens, 16);
        let orphan = read(Format::Mooncake, text.lines().last().unwrap(), 10).unwrap_err();
        assert!(orphan.to_string().starts_with("line 1: missing field `timestamp`"), "{orphan}");
        let endless = read(Format::Mooncake, &text.replace(": 30", ": 1e22"), 10).unwrap_err();
        assert_eq!(endless, "line 3: a delay is longer than a day".into());
    }

    #[test]
    fn errors_name_the_line() {
        let read = |format, text| read(format, text, 10).unwrap_err();
        assert!(read(Format::Azure, "TIMESTAMP,ContextTokens\n").to_string().contains("GeneratedTokens"));
        let bad = "TIMESTAMP,ContextTokens,GeneratedTokens\n2023-11-16 18:15:46,many,4\n";
        assert_eq!(read(Format::Azure, bad), "line 2: \"many\" is not a number of tokens".into());
        assert!(read(Format::Mooncake, "{\"timestamp\": 1}").to_string().starts_with("line 1: missing field"));
        assert!(read(Format::Azure, "").to_string().contains("no request"));
    }

    #[test]
    fn spreadsheet_exports_parse_like_the_original() {
        let burst = "Timestamp,Model,Request tokens,Response tokens\n5,ChatGPT,472,18\n45.5,GPT-4,1087,230\n";
        let right = read(Format::BurstGpt, burst, 9).unwrap();
        for saved in [
            "\"Timestamp\",\"Model\",\"Request tokens\",\"Response tokens\"\r\n5,\"Chat, GPT\",472,18\r\n\r\n45.5,GPT-4,\"1,087\",230\r\n",
            "TIMESTAMP;model;request_tokens;RESPONSE TOKENS\r\n5;ChatGPT;472;18\r\n45,5;GPT-4;1.087;230\r\n;;;\r\n",
            "sep=;\nRequests of May;;;\n\nTimestamp;Model;Request tokens;Response tokens\n5;ChatGPT;472;18\n45.5;GPT-4;1087;230\n",
            "timestamp\tmodel\trequest tokens\tresponse tokens\n5\tChatGPT\t472.0\t18.0\n45.5\tGPT-4\t1\u{a0}087\t230\n",
        ] {
            assert_eq!(Format::of(saved), Some(Format::BurstGpt), "{saved}");
            assert_eq!(read(Format::BurstGpt, saved, 9).as_ref(), Ok(&right), "{saved}");
        }
        let mooncake = "{\"timestamp\": 0, \"input_length\": 32.0, \"output_length\": 5, \"hash_ids\": [1.0]}\r\n";
        assert_eq!(Format::of(mooncake), Some(Format::Mooncake));
        assert_eq!(read(Format::Mooncake, mooncake, 9).unwrap()[0].prompt, 32);
        assert_eq!(Format::of("a,b\n"), None);
    }

    #[test]
    fn ambiguous_numbers_are_rejected() {
        assert_eq!(
            (tokens("1,087", false), tokens("1.087", false), tokens("1.087", true)),
            (Some(1087), None, Some(1087))
        );
        assert_eq!((tokens("32,0", true), tokens("32.5", true), tokens("1,08", true)), (Some(32), None, None));
        assert_eq!((seconds("1.234", true), seconds("1.234", false)), (None, Some(1.234)));
        assert_eq!(
            (seconds("1.234,5", true), seconds("1,234.5", false), seconds("45,5", false)),
            (Some(1234.5), Some(1234.5), None)
        );
    }
}
