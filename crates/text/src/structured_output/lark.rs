//! Reads as much of a Lark grammar as is needed to measure it. Syntax errors are left to llguidance, which reports them
//! before it compiles anything.

use std::collections::HashMap;

use serde_json::Value;

use super::bounds::{Bound, MAX_DEPTH, MAX_PARENTHESES};
use super::extent::{Extent, RegexMeter};
use super::schema::SchemaMeter;

/// What bounds the cost of compiling a grammar.
#[derive(Default)]
pub(super) struct GrammarOutline<'a> {
    /// No recursion of the compiler has more levels.
    pub depth: usize,
    /// It uses `&` or `~`.
    pub has_intersections: bool,
    /// The definitions that become regular expressions.
    terminals: Vec<Terminal<'a>>,
}

struct Terminal<'a> {
    /// Each nested grammar has its own names.
    scope: usize,
    name: Option<&'a str>,
    body: Vec<Token<'a>>,
}

#[derive(Clone, Copy, PartialEq)]
enum Token<'a> {
    TerminalName(&'a str),
    /// A string, a regex, or something that cannot be part of a terminal.
    Atom(Extent),
    Open,
    /// The group is repeated at least this many times.
    Close(usize),
    /// `|` or `&`.
    Or,
    Repeat(usize),
}

/// The definition that is being read.
#[derive(Default)]
struct Definition<'a> {
    name: Option<&'a str>,
    body: Vec<Token<'a>>,
    has_colon: bool,
    is_terminal: bool,
    open_groups: usize,
    depth: usize,
}

struct Reader<'a> {
    rest: &'a str,
    outline: GrammarOutline<'a>,
    regexes: RegexMeter,
    schemas: SchemaMeter,
    scopes: usize,
}

impl<'a> GrammarOutline<'a> {
    pub fn read(grammar: &'a str) -> Result<Self, Bound> {
        let mut reader = Reader {
            rest: grammar,
            outline: Default::default(),
            regexes: Default::default(),
            schemas: Default::default(),
            scopes: 0,
        };
        reader.grammar(0)?;
        let depth = reader.outline.depth + reader.schemas.depth;
        if depth > MAX_DEPTH { Err(Bound::Depth) } else { Ok(Self { depth, ..reader.outline }) }
    }

    /// Measures each terminal with those that it uses. The stack must have space for [`depth`](Self::depth) levels.
    pub fn check_terminals(&self) -> Result<(), Bound> {
        let named = self.terminals.iter().filter_map(|it| Some(((it.scope, it.name?), &it.body[..])));
        let mut inliner = Inliner { unmeasured: named.collect(), measured: HashMap::new() };
        self.terminals.iter().try_for_each(|it| inliner.choice(it.scope, &mut it.body.iter())?.check().map(drop))
    }
}

impl<'a> Reader<'a> {
    fn take(&mut self, bytes: usize) -> &'a str {
        let taken;
        (taken, self.rest) = self.rest.split_at(bytes);
        taken
    }

    fn take_while(&mut self, belongs: impl Fn(char) -> bool) -> &'a str {
        self.take(self.rest.find(|c| !belongs(c)).unwrap_or(self.rest.len()))
    }

    /// Takes the text up to the next unescaped `end`, and that character.
    fn take_delimited(&mut self, end: char) -> &'a str {
        let mut is_escaped = false;
        let is_end = |c| {
            let is_end = c == end && !is_escaped;
            is_escaped = c == '\\' && !is_escaped;
            is_end
        };
        let text = self.take(self.rest.find(is_end).unwrap_or(self.rest.len()));
        self.take(self.rest.len().min(1));
        text
    }

    /// Takes the lower limit of a repetition.
    fn take_count(&mut self) -> usize {
        self.take_while(|c| " \t+".contains(c));
        self.take_while(|c| c.is_ascii_digit()).parse().unwrap_or_default()
    }

    /// Reads up to the end of the text, or of the nested grammar.
    fn grammar(&mut self, nesting: usize) -> Result<(), Bound> {
        if nesting > MAX_PARENTHESES {
            return Err(Bound::Parentheses);
        }
        self.scopes += 1;
        let scope = self.scopes;
        let mut current = Definition::default();
        let mut ends_line = false;
        while let Some(first) = self.rest.chars().next() {
            if first == '#' || self.rest.starts_with("//") {
                self.take_while(|c| c != '\n');
            } else if first.is_whitespace() {
                ends_line |= self.take_while(char::is_whitespace).contains('\n');
            } else if first == '}' && nesting > 0 {
                self.take(1);
                break;
            } else {
                let is_continued = first == '|' || current.open_groups > 0;
                let is_statement = ["%ignore", "%import", "%llguidance"].iter().any(|it| self.rest.starts_with(it));
                if std::mem::take(&mut ends_line) && !is_continued || is_statement {
                    self.finish(scope, std::mem::take(&mut current));
                }
                let token = self.token(first, &mut current, nesting)?;
                current.body.extend(token);
            }
        }
        self.finish(scope, current);
        Ok(())
    }

    fn finish(&mut self, scope: usize, Definition { name, body, is_terminal, depth, .. }: Definition<'a>) {
        self.outline.depth += depth + usize::from(!body.is_empty());
        self.outline.terminals.extend(is_terminal.then_some(Terminal { scope, name, body }));
    }

    fn token(&mut self, first: char, current: &mut Definition<'a>, nesting: usize) -> Result<Option<Token<'a>>, Bound> {
        let is_in_name = |c: char| c.is_ascii_digit() || c == '_' || c == '-';
        if self.rest.strip_prefix('_').unwrap_or(self.rest).starts_with(|c: char| c.is_ascii_uppercase()) {
            return Ok(Some(Token::TerminalName(self.take_while(|c| c.is_ascii_uppercase() || is_in_name(c)))));
        }
        if first.is_ascii_lowercase() {
            self.take_while(|c| c.is_ascii_lowercase() || is_in_name(c));
            return Ok(Some(Token::Atom(Extent::EMPTY)));
        }
        self.take(first.len_utf8());
        Ok(Some(match first {
            '"' => {
                let bytes = self.take_delimited('"').len();
                let ignores_case = !self.take(self.rest.starts_with('i').into()).is_empty();
                let letters = std::iter::repeat_n(Extent::literal(1), bytes);
                Token::Atom(if ignores_case { Extent::sequence(letters) } else { Extent::literal(bytes) })
            }
            '/' => {
                let regex = self.take_delimited('/');
                let flags = self.take_while(|c| "imslux".contains(c));
                let regex = if flags.is_empty() { regex.to_owned() } else { format!("(?{flags}){regex}") };
                Token::Atom(self.regexes.measure(&regex)?)
            }
            '<' => {
                self.take_while(|c| c != '>');
                Token::Atom(Extent::EMPTY)
            }
            '%' => Token::Atom(self.directive(current, nesting)?),
            '(' | '[' => {
                // A rule with attributes, such as `[lazy]`, is a terminal.
                current.is_terminal |= !current.has_colon;
                current.open_groups += 1;
                current.depth = current.depth.max(current.open_groups);
                if current.open_groups > MAX_PARENTHESES {
                    return Err(Bound::Parentheses);
                }
                Token::Open
            }
            ')' | ']' if current.open_groups > 0 => {
                current.open_groups -= 1;
                Token::Close((first == ')').into())
            }
            ':' if !std::mem::replace(&mut current.has_colon, true) => {
                if let Some(Token::TerminalName(name)) = current.body.pop_if(|it| matches!(it, Token::TerminalName(_)))
                {
                    current.name = Some(name);
                    current.is_terminal = true;
                }
                return Ok(None);
            }
            '|' | '&' => {
                self.outline.has_intersections |= first == '&';
                Token::Or
            }
            '?' | '*' => Token::Repeat(0),
            '+' => Token::Repeat(1),
            '{' => {
                let min = self.take_count();
                self.take_delimited('}');
                Token::Repeat(min)
            }
            '~' if self.rest.trim_start().starts_with(|c: char| c.is_ascii_digit() || c == '+') => {
                Token::Repeat(self.take_count())
            }
            '~' => {
                self.outline.has_intersections = true;
                current.is_terminal = true;
                self.outline.depth += 1;
                return Ok(None);
            }
            _ => return Ok(None),
        }))
    }

    /// Reads what follows a `%`.
    fn directive(&mut self, current: &mut Definition<'a>, nesting: usize) -> Result<Extent, Bound> {
        let mut takes = |name: &str| self.rest.strip_prefix(name).map(|rest| self.rest = rest).is_some();
        let is_schema = takes("json");
        let is_regex = takes("regex");
        if is_schema || is_regex || takes("llguidance") {
            let mut values = serde_json::Deserializer::from_str(self.rest).into_iter::<Value>();
            let Some(Ok(value)) = values.next() else {
                self.rest = "";
                return Ok(Extent::EMPTY);
            };
            let bytes = self.take(values.byte_offset()).len();
            if is_schema {
                self.schemas.measure(value, &mut self.regexes)?;
            }
            return Ok(if is_regex { Extent::literal(bytes).repeated(0) } else { Extent::EMPTY });
        }
        current.is_terminal |= takes("ignore");
        if takes("lark") {
            self.take_delimited('{');
            self.grammar(nesting + 1)?;
        }
        Ok(Extent::EMPTY)
    }
}

/// Measures each named terminal once.
struct Inliner<'a, 'b> {
    unmeasured: HashMap<(usize, &'a str), &'b [Token<'a>]>,
    measured: HashMap<(usize, &'a str), Extent>,
}

impl<'a> Inliner<'a, '_> {
    /// Reads `tokens` up to the end of the current group.
    fn choice(&mut self, scope: usize, tokens: &mut std::slice::Iter<'_, Token<'a>>) -> Result<Extent, Bound> {
        let mut options = Vec::new();
        let mut parts = Vec::<Extent>::new();
        let mut is_optional = false;
        while let Some(token) = tokens.next() {
            match *token {
                Token::TerminalName(name) => parts.push(self.named(scope, name)?),
                Token::Atom(extent) => parts.push(extent),
                Token::Open => parts.push(self.choice(scope, tokens)?),
                Token::Or => options.push(Extent::sequence(parts.drain(..))),
                Token::Repeat(min) => parts.last_mut().into_iter().for_each(|last| *last = last.repeated(min)),
                Token::Close(min) => {
                    is_optional = min == 0;
                    break;
                }
            }
        }
        let extent = Extent::choice(options.into_iter().chain([Extent::sequence(parts)])).check()?;
        Ok(if is_optional { extent.repeated(0) } else { extent })
    }

    /// An imported, undefined or circular terminal counts as one character.
    fn named(&mut self, scope: usize, name: &'a str) -> Result<Extent, Bound> {
        if let Some(body) = self.unmeasured.remove(&(scope, name)) {
            let extent = self.choice(scope, &mut body.iter())?;
            self.measured.insert((scope, name), extent);
        }
        Ok(self.measured.get(&(scope, name)).copied().unwrap_or(Extent::literal(1)))
    }
}
