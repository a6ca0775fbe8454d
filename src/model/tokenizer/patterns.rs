//! The pre-tokenizer regular expressions of byte-level tokenizers.

pub const GPT2: &str = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+";
pub const LLAMA3: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
pub const QWEN2: &str =
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
/// Qwen3.5: combining marks count as letters.
pub const QWEN35: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
pub const GPT4O: &str = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+(?i:'s|'t|'re|'ve|'m|'ll|'d)?|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*(?i:'s|'t|'re|'ve|'m|'ll|'d)?|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+";
pub const TEKKEN: &str = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+";
pub const PUNCTUATION: &str = r"[\p{P}\$\+<=>\^~\|]+";
pub const FALCON_PUNCTUATION: &str = r"[\p{P}\$\+<=>\^~\|`]+";
pub const DIGIT: &str = r"\p{N}";
pub const DIGITS: &str = r"\p{N}+";
pub const THREE_DIGITS: &str = "[0-9][0-9][0-9]";

/// Patterns that split a text at every [word end](is_word_end).
pub const WORDS: [&str; 6] = [GPT2, LLAMA3, QWEN2, QWEN35, GPT4O, TEKKEN];
/// Patterns that match only digits or only punctuation, so never across a word end.
pub const RUNS: [&str; 5] = [PUNCTUATION, FALCON_PUNCTUATION, DIGIT, DIGITS, THREE_DIGITS];

/// True if each of [`WORDS`] splits between these characters, and the matches on one side do not depend on the other.
///
/// In those patterns a space continues only a run of whitespace, a digit is followed only by a digit, and a letter
/// only by a letter, a mark or an apostrophe. None looks behind, and the only lookahead follows whitespace. NFC does
/// not change that: it composes no `next` with its predecessor, and leaves the letters listed here letters.
pub fn is_word_end(previous: char, next: char) -> bool {
    let is_separator = next.is_ascii() && next != '\'' || matches!(next, '、' | '。' | '，');
    match previous {
        '0'..='9' => is_separator && !next.is_ascii_digit(),
        'a'..='z' | 'A'..='Z' | 'А'..='я' | 'ぁ'..='ゖ' | 'ァ'..='ヺ' | '一'..='龥' | '가'..='힣' => {
            is_separator && !next.is_ascii_alphabetic()
        }
        _ => next == ' ' && !previous.is_whitespace(),
    }
}
