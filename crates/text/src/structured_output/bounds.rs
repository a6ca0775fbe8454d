//! The bounds of a grammar, and the messages that name them. docs/api.md lists those that ordinary requests can reach.

use std::time::Duration;

use distkv_error::Problem;
use llguidance::api::ParserLimits;

/// Maximum grammar size, in bytes.
pub const MAX_GRAMMAR: usize = 1 << 18;
/// llguidance's own limit on nested parentheses in a rule.
pub const MAX_PARENTHESES: usize = 28;
/// The longest path through rules and referenced schemas cannot exceed the sum of their depths, which has this limit.
pub(super) const MAX_DEPTH: usize = 16_384;
/// For one schema, with the references that it intersects with other keywords replaced by their targets.
pub(super) const MAX_SCHEMA_NESTING: usize = 256;
pub(super) const MAX_SUBSCHEMAS: usize = 200_000;
/// The time for a mask grows with the square of this number.
pub(super) const MAX_OPTIONAL_PROPERTIES: usize = 2000;
/// See [`Extent`](super::Extent).
pub(super) const MAX_OPTIONAL_PARTS: usize = 1000;
pub(super) const MAX_REGEX_SIZE: usize = 1_000_000;
/// A class such as `\p{L}` takes 5 KB once it is parsed.
pub(super) const MAX_UNICODE_CLASSES: usize = 4096;
/// Folding the case of such a class takes milliseconds, so it counts this many times.
pub(super) const FOLDED_CLASS: usize = 32;
pub(super) const MAX_COMPILE_TIME: Duration = Duration::from_secs(10);
pub const MAX_MASK_TIME: Duration = Duration::from_secs(5);
/// The lexer's automaton is built on demand, and grows during a completion.
pub(super) const MAX_LEXER_BYTES: usize = 256 << 20;
const MAX_LEXER_STATES: usize = 250_000;
/// For compiling, and again for each mask.
const MAX_LEXER_FUEL: u64 = 4_000_000;
const MAX_ITEMS_PER_MASK: usize = 1_000_000;
/// llguidance numbers the symbols of a simplified grammar with 16 bits.
pub(super) const MAX_SYMBOLS: usize = 65_524;
const MAX_UNSIMPLIFIED_SYMBOLS: usize = 500_000;

/// A bound that a grammar exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Bound {
    #[error("the grammar has more than {MAX_GRAMMAR} bytes")]
    Bytes,
    #[error("the grammar nests more than {MAX_PARENTHESES} levels of parentheses")]
    Parentheses,
    #[error("the rules and the referenced schemas have more than {MAX_DEPTH} levels of nesting in total")]
    Depth,
    #[error(
        "the grammar has more than {MAX_SYMBOLS} symbols, or more than {MAX_UNSIMPLIFIED_SYMBOLS} before it is simplified"
    )]
    Symbols,
    #[error("a schema is more than {MAX_SCHEMA_NESTING} levels deep once its `allOf` and `$ref` keywords are merged")]
    SchemaNesting,
    #[error(
        "the schemas have more than {MAX_SUBSCHEMAS} parts once their `allOf`, `anyOf` and `$ref` keywords are merged"
    )]
    Subschemas,
    #[error("a schema takes more than 50000 steps to merge its keywords")]
    SchemaSteps,
    #[error("an object has more than {MAX_OPTIONAL_PROPERTIES} optional properties")]
    OptionalProperties,
    /// A grammar cannot keep the model from repeating a name.
    #[error(
        "`minProperties` can ask for at most one property besides the required ones, if the model chooses the names"
    )]
    UnnamedProperties,
    #[error(
        "a regular expression nests more than 250 levels, or a numeric bound has more than about 80 decimal places"
    )]
    RegexNesting,
    #[error("a regular expression has more than {MAX_OPTIONAL_PARTS} optional parts in one sequence")]
    OptionalParts,
    #[error("a regular expression has more than {MAX_REGEX_SIZE} parts, counting each use and each level of nesting")]
    RegexSize,
    #[error(
        "the regular expressions have more than {MAX_UNICODE_CLASSES} Unicode classes, or more than {} that ignore case",
        MAX_UNICODE_CLASSES / FOLDED_CLASS
    )]
    UnicodeClasses,
    #[error("the regular expressions take more than {MAX_LEXER_FUEL} steps to compile, or to match one token")]
    LexerFuel,
    #[error("the regular expressions need more than {MAX_LEXER_STATES} states or {} MiB", MAX_LEXER_BYTES >> 20)]
    LexerMemory,
    #[error("the grammar takes more than {MAX_ITEMS_PER_MASK} parser items for one token; make it less ambiguous")]
    Items,
    #[error("the grammar takes more than {} s to compile", MAX_COMPILE_TIME.as_secs())]
    CompileTime,
    /// Not a fault of this grammar.
    #[error("too many grammars are being compiled")]
    Busy,
    #[error("the grammar takes more than {} s for one token; make it less ambiguous", MAX_MASK_TIME.as_secs())]
    MaskTime,
}

impl From<Bound> for Problem {
    fn from(bound: Bound) -> Self {
        Self(bound.to_string())
    }
}

pub(super) fn parser_limits() -> ParserLimits {
    ParserLimits {
        // A wide row is normal for an object with many optional properties.
        max_items_in_row: MAX_ITEMS_PER_MASK,
        step_max_items: MAX_ITEMS_PER_MASK,
        initial_lexer_fuel: MAX_LEXER_FUEL,
        step_lexer_fuel: MAX_LEXER_FUEL,
        max_lexer_states: MAX_LEXER_STATES,
        max_grammar_size: MAX_UNSIMPLIFIED_SYMBOLS,
        precompute_large_lexemes: true,
        // Errors are returned to clients.
        verbose_errors: false,
    }
}

/// What llguidance's messages contain if one of its limits is exceeded.
const LIMIT_MESSAGES: [(&str, Bound); 11] = [
    ("lark grammar too deeply nested", Bound::Parentheses),
    ("grammar size (number of symbols) too big", Bound::Symbols),
    ("assertion failed: grammar.symbols.len()", Bound::Symbols),
    ("schema too large", Bound::SchemaSteps),
    ("initial lexer configuration (grammar) too big", Bound::LexerFuel),
    ("fuel exhausted when checking relevance", Bound::LexerFuel),
    ("lexer precomputation failed", Bound::LexerFuel),
    ("too many expressions constructed", Bound::LexerFuel),
    ("too many states: ", Bound::LexerMemory),
    ("Too many items (limit", Bound::Items),
    ("Current row has ", Bound::Items),
];

/// One short line for an error from llguidance.
pub(super) fn describe(error: anyhow::Error) -> Problem {
    const QUOTED: usize = 200;
    let message = format!("{error:#}");
    let mut lines = message.lines();
    let first = lines.next().unwrap_or_default();
    if let Some((_, bound)) = LIMIT_MESSAGES.iter().find(|(text, _)| first.contains(text)) {
        return (*bound).into();
    }
    if first.contains("oneOf constraints are not supported") {
        return "`oneOf` is supported only if its schemas clearly exclude each other; use `anyOf`".into();
    }
    // Drops the error's position, which refers to the generated grammar and not to the client's schema.
    let first = first.split_once("failed to compile JSON schema: ").map_or(first, |(_, reason)| reason);
    // A long value is in the middle of the line, and the reason may follow it.
    let line = match first.len() > 2 * QUOTED {
        true => {
            let start = (0..=QUOTED).rfind(|at| first.is_char_boundary(*at)).unwrap_or_default();
            let end = (first.len() - QUOTED / 3..).find(|at| first.is_char_boundary(*at)).unwrap_or_default();
            format!("{}…{}", &first[..start], &first[end..])
        }
        false => first.to_owned(),
    };
    // An error in a regex has its reason on a later line.
    match lines.find_map(|line| line.strip_prefix("error: ")) {
        Some(reason) if reason.starts_with("exceed the maximum number of nested") => Bound::RegexNesting.into(),
        Some(reason) if first.ends_with(':') => Problem(format!("{line} {}", excerpt(reason))),
        _ => Problem(line),
    }
}

/// The start of a client's text, for an error message.
pub fn excerpt(text: &str) -> String {
    text.char_indices().nth(100).map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}
