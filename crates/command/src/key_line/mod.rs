//! A line of `--api-key-file`: a key, followed by `FIELD=VALUE` words in a shell's quoting, and a comment.
//!
//! A misplaced word may be a secret, so no error quotes the line.

mod file;
mod secret;

use std::str::FromStr;
use std::time::{Duration, SystemTime};

pub use self::file::{KeyLine, KeyLines};
use crate::args::requests::token_count;

const FIELDS: [&str; 8] = ["name", "models", "expires", "group", "tier", "concurrent", "rpm", "tpm"];
const LIMITS: &str = "concurrent, rpm and tpm";
const MAX_NAME_BYTES: usize = 128;
/// The holders of the keys that are not in the file.
const BUILT_IN_NAMES: [&str; 4] = ["operator", "default", "owner", "anonymous"];
/// The hexadecimal digits of a key from `distkv keygen`.
const GENERATED_DIGITS: usize = 64;

/// What a key's line says of it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KeyGrant {
    pub name: Option<String>,
    /// `None` allows all.
    pub models: Option<Vec<String>>,
    pub expires: Option<SystemTime>,
    /// The keys of a group share a prefix cache.
    pub group: Option<String>,
    /// All its requests run in the background.
    pub is_background: bool,
    pub limits: KeyLimits,
}

/// A limit is `None` if it has not been given, and `Some(None)` if it is given as `none`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct KeyLimits {
    pub concurrent: Option<Option<u32>>,
    /// Requests and tokens per minute.
    pub rpm: Option<Option<u32>>,
    pub tpm: Option<Option<u32>>,
}

impl KeyLimits {
    pub fn or(self, other: Self) -> Self {
        let Self { concurrent, rpm, tpm } = self;
        Self { concurrent: concurrent.or(other.concurrent), rpm: rpm.or(other.rpm), tpm: tpm.or(other.tpm) }
    }

    fn set(&mut self, field: &str, value: &str) -> Result<(), String> {
        let limit = match field {
            "concurrent" => &mut self.concurrent,
            "rpm" => &mut self.rpm,
            "tpm" => &mut self.tpm,
            _ => return Err(format!("the limits are {LIMITS}")),
        };
        *limit = Some(match token_count(value) {
            Ok(count @ 1..) => Some(count),
            _ if value == "none" => None,
            _ => return Err(format!("`{field}` must be a positive number such as 60 or 200K, or `none`")),
        });
        Ok(())
    }
}

impl FromStr for KeyLimits {
    type Err = String;

    /// As in `concurrent=4,rpm=60`.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut limits = Self::default();
        for word in text.split([',', ' ']).filter(|word| !word.is_empty()) {
            let (field, value) = word.split_once('=').ok_or("write the limits as in concurrent=4,rpm=60,tpm=200K")?;
            limits.set(field, value)?;
        }
        Ok(limits)
    }
}

impl KeyGrant {
    pub fn of_words(words: &[String]) -> Result<Self, String> {
        let mut grant = Self::default();
        let mut seen = Vec::new();
        for word in words {
            let Some((field, value)) = word.split_once('=').filter(|(field, _)| FIELDS.contains(field)) else {
                let fields = FIELDS.join(", ");
                return Err(format!("only words such as name=alice may follow the key; the fields are {fields}"));
            };
            if value.is_empty() || seen.contains(&field) {
                return Err(format!("`{field}` must have one value"));
            }
            if value.ends_with([',', ';']) || hides_field(value) || hides_assignment(value) {
                return Err("separate the fields with spaces, and quote only a value".into());
            }
            seen.push(field);
            match field {
                "name" if value.len() > MAX_NAME_BYTES => return Err(format!("`name` exceeds {MAX_NAME_BYTES} bytes")),
                "name" if BUILT_IN_NAMES.contains(&value) => return Err(format!("the name `{value}` is built in")),
                "name" => grant.name = Some(value.into()),
                "group" => grant.group = Some(value.into()),
                "tier" if value == "flex" || value == "default" => grant.is_background = value == "flex",
                "tier" => return Err("`tier` must be `flex` or `default`".into()),
                "models" => grant.models = Some(value.split(',').map(|name| name.trim().into()).collect()),
                "expires" => grant.expires = Some(expiry(value)?),
                _ => grant.limits.set(field, value)?,
            }
        }
        Ok(grant)
    }
}

fn begins_with_field(text: &str) -> bool {
    let word = text.trim_start().split_once(['=', ':']);
    word.is_some_and(|(word, _)| FIELDS.iter().any(|field| word.trim_end().eq_ignore_ascii_case(field)))
}

/// True if `text` begins like a field, whose name may be mistyped.
fn begins_with_assignment(text: &str) -> bool {
    let name = text.trim_start().split_once('=').map_or("", |(name, _)| name.trim_end());
    !name.is_empty() && name.chars().all(|c| c.is_ascii_alphabetic() || c == '_' || c == '-')
}

/// True if an invalid `line` may be the rest of the one before, as after an editor has wrapped that.
fn may_continue(line: &str) -> bool {
    let words = || line.split_whitespace().map(|word| word.trim_start_matches([',', ';', '-']));
    let has_field =
        words().any(|word| begins_with_assignment(word) || begins_with_field(word) || FIELDS.contains(&word));
    has_field && words().next().is_some_and(|first| begins_with_field(first) || secret::check(first).is_err())
}

fn hides_assignment(value: &str) -> bool {
    value.split(|c: char| c.is_whitespace() || ",;|&".contains(c)).skip(1).any(begins_with_assignment)
}

/// True if a field follows a separator within `word`, as in `alice;rpm=1`.
fn hides_field(word: &str) -> bool {
    let mut separators = word.match_indices(|c: char| !c.is_alphanumeric() && !"-_/.".contains(c));
    separators.any(|(at, separator)| begins_with_field(&word[at + separator.len()..]))
}

/// A date includes its whole day.
fn expiry(text: &str) -> Result<SystemTime, String> {
    let end_of_day = humantime::parse_rfc3339(&format!("{text}T00:00:00Z")).map(|day| day + Duration::from_hours(24));
    let time = end_of_day.or_else(|_| humantime::parse_rfc3339(text));
    time.map_err(|_| "`expires` must be a date or a time in UTC, such as 2027-06-30 or 2027-06-30T12:00:00Z".into())
}

/// `None` for a line without a key.
pub fn parse(line: &str) -> Result<Option<(&str, KeyGrant)>, String> {
    let line = line.trim();
    let (key, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
    if key.is_empty() || key.starts_with('#') {
        return Ok(None);
    }
    if begins_with_field(line) {
        return Err("the key must come first, on the same line as its fields".into());
    }
    let words = shlex::split(rest).ok_or("a quotation mark is not closed")?;
    if words.iter().map(String::as_str).chain([key]).any(|word| word.contains(['\0', char::REPLACEMENT_CHARACTER])) {
        return Err("it is not UTF-8 text; save the file as UTF-8".into());
    }
    let is_generated = |part: &str| part.len() == GENERATED_DIGITS && part.bytes().all(|it| it.is_ascii_hexdigit());
    let hides_generated = !is_generated(key) && key.split(['"', '\'', '#', ',', ';', ':', '/']).any(is_generated);
    if hides_generated || hides_field(key) || ["\"", "'", ";", "//"].iter().any(|start| key.starts_with(start)) {
        return Err("the key must stand alone, without quotation marks; a comment begins with a space and #".into());
    }
    secret::check(key)?;
    let numbered = rest.split(" #").skip(1).filter(|comment| comment.starts_with(|c: char| c.is_ascii_digit()));
    if numbered.flat_map(str::split_whitespace).any(begins_with_field) {
        return Err("a # begins a comment, which here hides a field; quote a value that has a #".into());
    }
    KeyGrant::of_words(&words).map(|grant| Some((key, grant)))
}

/// The line that [`parse`] reads as `key` with these `FIELD=VALUE` words.
pub fn write(key: &str, words: &[String]) -> Result<String, String> {
    KeyGrant::of_words(words)?;
    let mut line = key.to_owned();
    for (field, value) in words.iter().filter_map(|word| word.split_once('=')) {
        let quoted = shlex::try_quote(value).ok().filter(|_| !value.contains(char::is_control));
        line += &format!(" {field}={}", quoted.ok_or(format!("`{field}` has a control character"))?);
    }
    Ok(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "k-0123456789abcdef";

    #[test]
    fn a_line_has_a_key_with_optional_fields_and_a_comment() {
        for line in ["0123456789abcdef#'=", " 0123456789abcdef#'=\t# Alice's, until June"] {
            assert_eq!(parse(line), Ok(Some(("0123456789abcdef#'=", KeyGrant::default()))));
        }
        assert_eq!([parse(" # k"), parse("")], [Ok(None), Ok(None)]);
        let fields = r#"name="A. O'Neil" models=a,b/c expires=1970-01-02 group=lab tier=flex rpm=2K tpm=none # x"#;
        let KeyGrant { name, models, expires, group, is_background, limits } =
            parse(&format!("{KEY} {fields}")).unwrap().unwrap().1;
        assert!(is_background);
        assert_eq!((name.unwrap(), group.unwrap()), ("A. O'Neil".into(), "lab".into()));
        assert_eq!(models.unwrap(), ["a", "b/c"]);
        assert_eq!(expires, Some(SystemTime::UNIX_EPOCH + Duration::from_hours(48)));
        let limits = limits.or("concurrent=4,rpm=1,tpm=1".parse().unwrap());
        assert_eq!([limits.concurrent, limits.rpm, limits.tpm].map(Option::flatten), [Some(4), Some(2000), None]);
    }

    #[test]
    fn an_error_never_quotes_the_line() {
        let lines = ["alice SECRET", "name=a SECRET", "KEY SECRET=", "KEY rpm=SECRET", "KEY expires=SECRET", "SECRET"];
        for line in lines.into_iter().chain(["KEY name='SECRET", "KEY tier=SECRET", "KEY name=a name=b", "KEY name="]) {
            let is_silent = |error: String| !error.contains("SECRET") && !error.contains(KEY);
            assert!(parse(&line.replace("KEY", KEY)).is_err_and(is_silent), "{line}");
        }
    }

    #[test]
    fn a_slip_does_not_become_a_key_or_a_name() {
        let key = "5f".repeat(GENERATED_DIGITS / 2);
        let slips = ["\"KEY\"", "//KEY", ";KEY", "KEY#bob", "KEY,bob", "bob:KEY", "KEY name=operator"];
        let joined = ["KEY name=bob,rpm=5", "KEY name=bob, rpm=5", "KEY models=a,tpm=5", "KEY name=bob;RPM=5"];
        let hidden = [
            "KEY name='bob rpm=5'",
            "KEY name=bob\u{a0}rpm=5",
            "KEY group=a|rpm:5",
            "sk-KEY;rpm=5",
            "KEY name=a;rmp=5",
        ];
        for line in slips.into_iter().chain(joined).chain(hidden).chain(["KEY name=Team #2 rpm=1"]) {
            assert!(parse(&line.replace("KEY", &key)).is_err_and(|error| !error.contains(&key)), "{line}");
        }
        assert!(parse(&format!("sk-{key} name='Lee, Ann' models=org/my-models:7b")).is_ok());
    }

    #[test]
    fn a_written_name_is_read_back() {
        for name in ["a", "=1+1", r#"a "b" 'c' \ #d"#, "Zoë"] {
            let line = write(KEY, &[format!("name={name}")]).unwrap();
            assert_eq!(parse(&line).unwrap().unwrap().1.name.unwrap(), name, "{line}");
        }
        assert!(write(KEY, &["name=a\nb".into()]).is_err());
    }
}
