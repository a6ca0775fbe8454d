//! The real model used in tests: SmolLM2-135M-Instruct as a GGUF file, which `scripts/setup` downloads.

use std::path::PathBuf;

use serde::Deserialize;

/// `tests/golden/smollm2.json`.
#[derive(Debug, Deserialize)]
pub struct Golden {
    pub tokens: Vec<Tokens>,
    pub greedy: Vec<Greedy>,
}

/// A text and its tokenization by llama.cpp.
#[derive(Debug, Deserialize)]
pub struct Tokens {
    pub text: String,
    pub ids: Vec<u32>,
}

/// A prompt and its greedy continuations.
#[derive(Debug, Deserialize)]
pub struct Greedy {
    /// Prompt text, with special tokens written out.
    pub prompt: String,
    /// Token IDs of the prompt.
    pub ids: Vec<u32>,
    /// llama.cpp's continuation, including the EOS token.
    pub llama_cpp: Vec<u32>,
    /// True if `llama_cpp` and `float32` agree.
    pub exact: bool,
    /// The continuation in float32 arithmetic.
    pub float32: Vec<u32>,
    /// The gap between the two largest logits at each step of `float32`.
    pub float32_margins: Vec<f32>,
    /// The largest logits after the prompt, in float32.
    pub float32_top_logits: Vec<(u32, f32)>,
}

/// Below this gap between the two largest logits, arithmetic less precise than f32 may pick a different token, as
/// llama.cpp does; see `golden/README.md`.
const SMALL_MARGIN: f32 = 0.3;

impl Greedy {
    /// Returns the length of the common prefix of `found` and the float32 continuation, and the length of that
    /// continuation before EOS.
    ///
    /// # Errors
    ///
    /// If they diverge at a step whose logit margin is at least `SMALL_MARGIN`.
    pub fn common(&self, found: &[u32], eos: &[u32]) -> Result<(usize, usize), String> {
        let end = self.float32.iter().position(|t| eos.contains(t)).unwrap_or(self.float32.len());
        let same = found.iter().zip(&self.float32[..end]).take_while(|(a, b)| a == b).count();
        if same < end && self.float32_margins[same] >= SMALL_MARGIN {
            let margin = self.float32_margins[same];
            return Err(format!("{:?}: tokens diverge at step {same} despite a logit margin of {margin}", self.prompt));
        }
        Ok((same, end))
    }
}

pub fn golden() -> Golden {
    let path = super::golden::root().join("tests/golden/smollm2.json");
    serde_json::from_slice(&std::fs::read(path).expect("the golden file is readable"))
        .expect("the golden file is valid")
}

/// Path of the model: `DISTKV_TEST_MODEL`, or else the GGUF file found under `.cache/`.
pub fn path() -> PathBuf {
    if let Some(path) = std::env::var_os("DISTKV_TEST_MODEL") {
        return path.into();
    }
    let cache = super::golden::root().join(".cache");
    let mut folders = vec![cache];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.is_file() && path.file_name().is_some_and(|n| n == "SmolLM2-135M-Instruct.Q4_1.gguf") {
                return path;
            }
            if path.is_dir() && path.file_name().is_some_and(|n| n != "venv") {
                folders.push(path);
            }
        }
    }
    panic!("this test needs SmolLM2-135M-Instruct.Q4_1.gguf: run scripts/setup, or set DISTKV_TEST_MODEL to its path");
}
