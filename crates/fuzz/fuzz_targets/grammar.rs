//! A client's JSON schema, regular expression, or GBNF or Lark grammar is refused briefly, or can be followed.
#![no_main]

use std::sync::LazyLock;

use distkv_model::synth::write_tokenizer;
use distkv_node::ModelText;
use distkv_server::compile_structured_output;
use distkv_text::structured_output::GrammarCompiler;
use distkv_text::tokenizer::Tokenizer;
use libfuzzer_sys::fuzz_target;
use serde_json::Map;

const VOCAB: u32 = 320;
const EOS: u32 = 257;

static TEXT: LazyLock<ModelText> = LazyLock::new(|| {
    let dir = tempfile::tempdir().unwrap();
    write_tokenizer(dir.path(), VOCAB as usize).unwrap();
    let tokenizer = Tokenizer::open(dir.path()).unwrap().unwrap();
    ModelText::new(tokenizer.clone(), None, GrammarCompiler::new(tokenizer, VOCAB as usize, vec![EOS]).into())
});

// llguidance catches its own panics.
fuzz_target!(|source: &str| {
    for field in ["json_schema", "regex", "grammar"] {
        let mut matcher = match compile_structured_output(Map::from_iter([(field.into(), source.into())]), &*TEXT) {
            Ok(Some(constraint)) => constraint.matcher().unwrap(),
            Ok(None) => continue,
            Err(error) => {
                assert!(error.message.len() < 2000);
                continue;
            }
        };
        // The source also selects the tokens.
        for byte in source.bytes().take(16) {
            let Ok(mask) = matcher.next_token_mask() else { break };
            let allowed: Vec<_> = (0..VOCAB).filter(|id| *id != EOS && mask.allows(*id)).collect();
            if allowed.is_empty() || matcher.accept(allowed[usize::from(byte) % allowed.len()]).is_err() {
                break;
            }
        }
    }
});
