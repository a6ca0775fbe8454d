//! Compiles one grammar, on threads of its own.

use std::panic::AssertUnwindSafe;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;

use distkv_error::Problem;
use llguidance::TokenParser;
use llguidance::api::{GrammarInit, TopLevelGrammar};
use llguidance::earley::lexerspec::LexerSpec;
use llguidance::panic_utils::catch_unwind;

use super::bounds::{Bound, MAX_COMPILE_TIME, MAX_GRAMMAR, MAX_SYMBOLS, describe, parser_limits};
use super::lark::GrammarOutline;
use super::{ALL_JSON_ESCAPES, Vocabulary};

/// Only the pages of a stack that are used take memory.
const BASE_STACK: usize = 32 << 20;
/// llguidance takes about 5 KiB for a level of a schema, and less for one of a rule.
const STACK_PER_LEVEL: usize = 16 << 10;
/// Estimates of the lexer's specification for each byte of the text, and of a symbol with its rules.
const BYTES_PER_BYTE: usize = 32;
const BYTES_PER_SYMBOL: usize = 512;

/// A grammar in its state before the first token.
pub(super) struct Compiled {
    pub grammar: Arc<str>,
    pub vocabulary: Arc<Vocabulary>,
    pub parser: Mutex<TokenParser>,
    /// The grammar has JSON strings with all escapes.
    pub has_json: bool,
    /// Its approximate memory.
    pub bytes: usize,
    /// The part that a deep copy of `parser` takes again.
    pub lexer_bytes: usize,
}

/// One of the compilations that may run at a time in this process, which bounds their memory.
struct Slot;

static SLOTS_TAKEN: Mutex<usize> = Mutex::new(0);
static SLOT_FREED: Condvar = Condvar::new();

impl Slot {
    /// `None` if compilations that have exceeded their time keep all slots.
    fn take() -> Option<Self> {
        let slots = compilations();
        let taken = SLOTS_TAKEN.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = SLOT_FREED.wait_timeout_while(taken, 2 * MAX_COMPILE_TIME, |taken| *taken >= slots);
        let (mut taken, _) = waited.unwrap_or_else(PoisonError::into_inner);
        (*taken < slots).then(|| {
            *taken += 1;
            Self
        })
    }
}

/// The most grammars that a process compiles at a time.
pub fn compilations() -> usize {
    thread::available_parallelism().map_or(1, usize::from).clamp(2, 8)
}

impl Drop for Slot {
    fn drop(&mut self) {
        *SLOTS_TAKEN.lock().unwrap_or_else(PoisonError::into_inner) -= 1;
        SLOT_FREED.notify_one();
    }
}

/// The inner error is a fault of the grammar. The outer one depends on the host's load too.
pub(super) fn run(grammar: Arc<str>, vocabulary: Arc<Vocabulary>) -> Result<Result<Compiled, Problem>, Problem> {
    if grammar.len() > MAX_GRAMMAR {
        return Ok(Err(Bound::Bytes.into()));
    }
    let slot = Slot::take().ok_or(Bound::Busy)?;
    let (sender, result) = sync_channel(1);
    // After the time limit, the thread keeps its slot until llguidance returns.
    let work = move || {
        let _slot = slot;
        drop(sender.send(measure_and_compile(&grammar, &vocabulary)));
    };
    builder(BASE_STACK).spawn(work).map_err(no_thread)?;
    match result.recv_timeout(MAX_COMPILE_TIME) {
        Ok(result) => result,
        Err(RecvTimeoutError::Timeout) => Err(Bound::CompileTime.into()),
        Err(RecvTimeoutError::Disconnected) => Err("the grammar compiler has failed".into()),
    }
}

fn builder(stack: usize) -> thread::Builder {
    thread::Builder::new().name("grammar".into()).stack_size(stack)
}

fn no_thread(error: std::io::Error) -> Problem {
    Problem(format!("cannot start a thread for the grammar: {error}"))
}

fn measure_and_compile(grammar: &Arc<str>, vocabulary: &Arc<Vocabulary>) -> Result<Result<Compiled, Problem>, Problem> {
    let outline = match GrammarOutline::read(grammar) {
        Ok(outline) => outline,
        Err(bound) => return Ok(Err(bound.into())),
    };
    let compile = || {
        outline.check_terminals()?;
        let (parser, symbols) =
            catch_unwind(AssertUnwindSafe(|| parser(grammar, &outline, vocabulary))).map_err(describe)?;
        // The tables have spare capacity.
        let lexer_bytes = 2 * parser.parser.lexer_stats().num_bytes + BYTES_PER_BYTE * grammar.len();
        Ok(Compiled {
            grammar: grammar.clone(),
            vocabulary: vocabulary.clone(),
            has_json: grammar.contains(ALL_JSON_ESCAPES),
            bytes: lexer_bytes + BYTES_PER_SYMBOL * symbols.min(MAX_SYMBOLS),
            lexer_bytes,
            parser: Mutex::new(parser),
        })
    };
    thread::scope(|scope| {
        let thread = builder(BASE_STACK + outline.depth * STACK_PER_LEVEL).spawn_scoped(scope, compile);
        thread.map_err(no_thread)?.join().map_err(|_| "the grammar compiler has failed".into())
    })
}

/// Also returns the number of symbols.
fn parser(
    grammar: &str,
    outline: &GrammarOutline<'_>,
    Vocabulary { factory, .. }: &Vocabulary,
) -> anyhow::Result<(TokenParser, usize)> {
    let source = GrammarInit::Serialized(TopLevelGrammar::from_lark(grammar.to_owned()));
    let (rules, lexer) = source.to_internal(Some(factory.tok_env().clone()), parser_limits())?;
    if outline.has_intersections {
        try_first_bytes(&lexer)?;
    }
    let symbols = rules.num_symbols();
    let mut parser = factory.create_parser_from_init_default(GrammarInit::Internal(rules, lexer))?;
    parser.start_without_prompt();
    // Rejects a grammar that allows no first token, and leaves that mask cached for every completion.
    parser.compute_mask()?;
    Ok((parser, symbols))
}

/// llguidance follows each first byte without a limit on its fuel, which can take exponential time for an intersection
/// or a complement. This does the same within the limit.
fn try_first_bytes(lexer: &LexerSpec) -> anyhow::Result<()> {
    let mut limits = parser_limits();
    let mut automaton = lexer.to_regex_vec(&mut limits)?;
    automaton.set_fuel(limits.step_lexer_fuel);
    let start = automaton.initial_state(&lexer.all_lexemes());
    for byte in 0..=u8::MAX {
        automaton.transition(start, byte);
        anyhow::ensure!(!automaton.has_error(), Bound::LexerFuel);
    }
    Ok(())
}
