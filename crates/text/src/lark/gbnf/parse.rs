//! Parses GBNF.

use std::collections::HashMap;
use std::fmt::Write as _;

use crate::structured_output::{Bound, MAX_GRAMMAR, MAX_PARENTHESES, excerpt};
use distkv_error::Problem;

use super::{Chars, Grammar, Node, NodeId};

#[derive(Debug)]
enum Token<'a> {
    Name(&'a str),
    Define,
    /// A literal or a character class.
    Leaf(Node),
    Open,
    Close,
    Or,
    Repeat(usize, Option<usize>),
}

struct Parser<'a> {
    /// In reverse order.
    tokens: Vec<Token<'a>>,
    rules: HashMap<&'a str, NodeId>,
    nodes: Vec<Node>,
}

pub(super) fn parse(source: &str) -> Result<Grammar, Problem> {
    let mut tokens = tokenize(source)?;
    let mut rules = HashMap::new();
    for pair in tokens.windows(2) {
        if let [Token::Name(name), Token::Define] = pair
            && rules.insert(*name, rules.len()).is_some()
        {
            return Err(Problem(format!("the grammar defines the rule {:?} twice", excerpt(name))));
        }
    }
    tokens.reverse();
    // The first nodes are the rules, which get their bodies below.
    let mut parser = Parser { tokens, nodes: (0..rules.len()).map(Node::Rule).collect(), rules };
    while let Some(token) = parser.tokens.pop() {
        let (Token::Name(name), Some(Token::Define)) = (token, parser.tokens.pop()) else {
            return Err("expected the name of a rule, and ::=".into());
        };
        let body = parser.choice(0).map_err(|problem| Problem(format!("rule {:?}: {problem}", excerpt(name))))?;
        parser.nodes[parser.rules[name]] = Node::Rule(body);
    }
    let root = *parser.rules.get("root").ok_or("the grammar has no rule \"root\"")?;
    Ok(Grammar { nodes: parser.nodes, root })
}

impl Parser<'_> {
    fn add(&mut self, node: Node) -> NodeId {
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    fn add_list(&mut self, list: Vec<NodeId>, node: fn(Vec<NodeId>) -> Node) -> NodeId {
        match list[..] {
            [] => self.add(Node::Literal(String::new())),
            [only] => only,
            _ => self.add(node(list)),
        }
    }

    /// Reads up to a closing parenthesis or the next rule.
    fn choice(&mut self, nesting: usize) -> Result<NodeId, Problem> {
        if nesting > MAX_PARENTHESES {
            return Err(Bound::Parentheses.into());
        }
        let mut options = Vec::new();
        let mut parts = Vec::new();
        while !matches!(self.tokens[..], [.., Token::Close] | [.., Token::Define, Token::Name(_)])
            && let Some(token) = self.tokens.pop()
        {
            let part = match token {
                Token::Name(name) => {
                    let undefined = || format!("the grammar refers to the undefined rule {:?}", excerpt(name));
                    *self.rules.get(name).ok_or_else(undefined)?
                }
                Token::Leaf(Node::Literal(text)) if text.chars().nth(1).is_some() => {
                    if self.nodes.len() + text.len() > 2 * MAX_GRAMMAR {
                        return Err(Bound::Bytes.into());
                    }
                    let chars = text.chars().map(|c| self.add(Node::Literal(c.into()))).collect();
                    self.add(Node::Word(text, chars))
                }
                Token::Leaf(node) => self.add(node),
                Token::Open => {
                    let inner = self.choice(nesting + 1)?;
                    self.tokens.pop_if(|it| matches!(it, Token::Close)).ok_or("a group is missing its closing )")?;
                    inner
                }
                Token::Or => {
                    options.push(self.add_list(std::mem::take(&mut parts), Node::Sequence));
                    continue;
                }
                Token::Repeat(..) => {
                    return Err("a repetition must follow a literal, a class, a name or a group".into());
                }
                Token::Define | Token::Close => return Err("::= must follow the name of a rule".into()),
            };
            parts.push(match self.tokens.pop_if(|it| matches!(it, Token::Repeat(..))) {
                Some(Token::Repeat(_, Some(0))) => self.add(Node::Literal(String::new())),
                Some(Token::Repeat(min, max)) => self.add(Node::Repeat { part, min, max }),
                _ => part,
            });
        }
        if nesting == 0 && matches!(self.tokens.last(), Some(Token::Close)) {
            return Err("a ) closes no group".into());
        }
        options.push(self.add_list(parts, Node::Sequence));
        Ok(self.add_list(options, Node::Choice))
    }
}

fn tokenize(grammar: &str) -> Result<Vec<Token<'_>>, Problem> {
    let mut tokens = Vec::new();
    let mut rest = grammar;
    while let Some(c) = rest.chars().next() {
        let after = &rest[c.len_utf8()..];
        if c.is_whitespace() || c == '#' {
            rest = if c == '#' { after.find('\n').map_or("", |end| &after[end..]) } else { after };
            continue;
        }
        let line = || 1 + grammar[..grammar.len() - rest.len()].matches('\n').count();
        let (token, after) = token(c, rest).map_err(|problem| Problem(format!("line {}: {problem}", line())))?;
        tokens.push(token);
        rest = after;
        if tokens.len() > MAX_GRAMMAR {
            return Err(Bound::Bytes.into());
        }
    }
    Ok(tokens)
}

/// Reads the token that begins `rest` with the character `first`; also returns the remaining input.
fn token(first: char, rest: &str) -> Result<(Token<'_>, &str), Problem> {
    let after = &rest[first.len_utf8()..];
    Ok(match first {
        '"' => {
            let (text, after) = read_until(after, '"')?;
            (Token::Leaf(Node::Literal(text.into_iter().map(|(c, _)| c).collect())), after)
        }
        '[' => class(after)?,
        '.' => (Token::Leaf(Node::Class { regex: "/(?s:.)/".into(), chars: Chars::ALL }), after),
        '(' => (Token::Open, after),
        ')' => (Token::Close, after),
        '|' => (Token::Or, after),
        '*' => (Token::Repeat(0, None), after),
        '+' => (Token::Repeat(1, None), after),
        '?' => (Token::Repeat(0, Some(1)), after),
        '{' => {
            let (counts, after) = after.split_once('}').ok_or("a repetition count is missing its closing }")?;
            let invalid = || format!("the grammar has an invalid repetition count {{{}}}", excerpt(counts));
            (repetition(counts).ok_or_else(invalid)?, after)
        }
        ':' => (Token::Define, rest.strip_prefix("::=").ok_or("expected ::=")?),
        c if c.is_ascii_alphanumeric() || c == '_' => {
            let end = rest.find(|c: char| !(c.is_ascii_alphanumeric() || c == '-' || c == '_'));
            let (name, after) = rest.split_at(end.unwrap_or(rest.len()));
            (Token::Name(name), after)
        }
        c => return Err(Problem(format!("the grammar has an unexpected character {c:?}"))),
    })
}

/// Parses `m`, `m,`, `,n` or `m,n`.
fn repetition(counts: &str) -> Option<Token<'static>> {
    let count = |text: &str| match text.trim() {
        "" => Some(None),
        digits => digits.parse::<i32>().ok()?.try_into().ok().map(Some),
    };
    let (min, max) = counts.split_once(',').unwrap_or((counts, counts));
    let min = count(min)?.unwrap_or(0);
    let max = count(max)?;
    (!counts.trim().is_empty() && max.is_none_or(|max| min <= max)).then_some(Token::Repeat(min, max))
}

/// Characters, each with whether it was escaped.
type Characters = Vec<(char, bool)>;

/// Unescapes characters up to the delimiter `end`; also returns the remaining input.
fn read_until(from: &str, end: char) -> Result<(Characters, &str), Problem> {
    let mut out = Vec::new();
    let mut chars = from.char_indices();
    while let Some((at, c)) = chars.next() {
        if c == end {
            return Ok((out, &from[at + c.len_utf8()..]));
        }
        if c != '\\' {
            out.push((c, false));
            continue;
        }
        let (_, kind) = chars.next().ok_or("the grammar ends in an incomplete escape")?;
        let digits = match kind {
            'x' => 2,
            'u' => 4,
            'U' => 8,
            _ => 0,
        };
        let c = match kind {
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            _ if digits > 0 => {
                let hex: String = chars.by_ref().take(digits).map(|(_, c)| c).collect();
                let code = u32::from_str_radix(&hex, 16).ok().filter(|_| hex.len() == digits);
                code.and_then(char::from_u32)
                    .ok_or_else(|| format!("the grammar has an invalid escape \\{kind}{hex}"))?
            }
            other => other,
        };
        out.push((c, true));
    }
    Err(Problem(format!("a literal or character class is missing its closing {end}")))
}

/// Converts a character class to a regular expression.
fn class(from: &str) -> Result<(Token<'static>, &str), Problem> {
    let (listed, after) = read_until(from, ']')?;
    let is_negated = listed.first() == Some(&('^', false));
    let mut rest = &listed[usize::from(is_negated)..];
    if rest.is_empty() {
        return Err("the grammar has an empty character class".into());
    }
    let mut regex = String::from(if is_negated { "/[^" } else { "/[" });
    let mut chars = Chars::NONE;
    while let [(first, _), after @ ..] = rest {
        let last;
        (last, rest) = match after {
            [('-', false), (last, _), after @ ..] => (last, after),
            _ => (first, after),
        };
        // Writing to a String cannot fail.
        let _ = write!(regex, "\\x{{{:x}}}", u32::from(*first));
        if last != first {
            let _ = write!(regex, "-\\x{{{:x}}}", u32::from(*last));
        }
        chars |= Chars::range(*first, *last);
    }
    Ok((
        Token::Leaf(Node::Class { regex: regex + "]/", chars: if is_negated { chars.others() } else { chars } }),
        after,
    ))
}
