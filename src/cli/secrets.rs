//! Keeps secrets off command lines, which every account of a host can read.
//!
//! [`hide`] moves each secret into an environment variable, and leaves the variable's name in its place. A process that
//! is started with those arguments and variables gets the original arguments from [`reveal`], so an option keeps its
//! precedence over `--config` and over its own variable.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

const SECRET_OPTIONS: [&str; 2] = ["--api-key", "--hf-token"];
/// Followed by the position of the argument.
const VARIABLE: &str = "DISTKV_HIDDEN_";

/// Arguments without secrets, and the variables that hold the secrets.
pub struct Hidden {
    pub words: Vec<OsString>,
    pub variables: Vec<(String, OsString)>,
}

/// Hides keys, and the variables of `launch -x NAME=VALUE`. `words` do not include the program's name.
pub fn hide(mut words: Vec<OsString>) -> Hidden {
    let is_launch = words.iter().any(|word| word == "launch");
    let mut variables = Vec::new();
    let mut previous = OsString::new();
    for (at, word) in words.iter_mut().enumerate() {
        let text = word.to_string_lossy();
        let name = format!("{VARIABLE}{at}");
        let attached = text.split_once('=').map(|(option, _)| option);
        let has_key = attached.into_iter().chain(previous.to_str()).any(is_secret_option);
        let is_export = is_launch && text.contains('=') && (previous == "-x" || text.starts_with("-x"));
        let is_secret = (is_export || has_key) && variable_in(word).is_none();
        previous.clone_from(word);
        if is_secret {
            let secret = std::mem::replace(word, format!("${name}").into());
            variables.push((name, secret));
        }
    }
    Hidden { words, variables }
}

/// vLLM's parser also takes underscores for dashes, and abbreviations. `--hf-` and `--api-` begin other options too.
fn is_secret_option(word: &str) -> bool {
    let word = word.replace('_', "-");
    word.len() > "--hf-".len() && word != "--api-" && SECRET_OPTIONS.iter().any(|option| option.starts_with(&word))
}

/// The original of an argument that [`hide`] has replaced; any other argument as it is.
pub fn reveal(word: OsString) -> OsString {
    variable_in(&word).and_then(std::env::var_os).unwrap_or(word)
}

fn variable_in(word: &OsStr) -> Option<&str> {
    word.to_str()?.strip_prefix('$').filter(|name| name.starts_with(VARIABLE))
}

/// If this process has a secret among its arguments, executes the program again without it. The ranks that the process
/// starts with its own arguments then have none either.
pub fn hide_own() -> std::io::Result<()> {
    let mut given = std::env::args_os();
    let name = given.next().unwrap_or_default();
    let Hidden { words, variables } = hide(given.collect());
    if variables.is_empty() {
        return Ok(());
    }
    // Unlike `current_exe`, this path keeps the name of a symbolic link such as `vllm`, which `pkill` matches.
    let program = Path::new(".").join(OsStr::from_bytes(rustix::param::linux_execfn().to_bytes()));
    Err(Command::new(program).arg0(name).args(words).envs(variables).exec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_secret_is_hidden_once() {
        for (line, count) in [
            ("serve m --api-key SECRET --api_key=SECRET --hf-token=SECRET --api-key-file keys -x a=b", 3),
            ("launch -x A=SECRET -xB=SECRET -x=C=SECRET -x D -- serve --hf_tok SECRET", 4),
        ] {
            let Hidden { words, variables } = hide(line.split(' ').map(Into::into).collect());
            assert!(variables.len() == count && !format!("{words:?}").contains("SECRET"), "{words:?}");
            assert!(hide(words).variables.is_empty());
        }
    }
}
