//! llama.cpp's `-hf`, which clap would read as `-h` and answer with the help.

use std::ffi::OsString;

const MODEL_OPTIONS: [&str; 3] = ["-hf", "-hfr", "--hf-repo"];
const TAKE_A_MODEL: [&str; 5] = ["serve", "batch", "run-batch", "run", "generate"];

/// `words` begin with the subcommand.
pub(super) fn translate(words: &mut [OsString]) -> Result<(), String> {
    let takes_a_model = words.first().is_some_and(|word| TAKE_A_MODEL.iter().any(|name| word == name));
    // The command that `launch` starts is translated by each rank.
    let is_launch = words.first().is_some_and(|word| word == "launch");
    for word in words.iter_mut().take_while(|word| !is_launch && *word != "--") {
        let Some(text) = word.to_str() else { continue };
        let (name, value) = text.split_at(text.find('=').unwrap_or(text.len()));
        let remedy = match name {
            _ if MODEL_OPTIONS.contains(&name) && takes_a_model => {
                *word = format!("--model{value}").into();
                continue;
            }
            "-hf" | "-hfr" | "--hf-repo" => "give the name without this option, as in `distkv serve org/name`",
            "-hff" | "--hf-file" => "give the file after the repository, as in `distkv serve org/name:FILE.gguf`",
            "-hft" | "--hf-token" => "set HF_TOKEN",
            "-hfd" | "-hfrd" | "--hf-repo-draft" => "use --draft-model org/name",
            _ => continue,
        };
        return Err(format!("{name}: {remedy}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(line: &str) -> Result<String, String> {
        let mut words: Vec<OsString> = line.split(' ').map(Into::into).collect();
        translate(&mut words).map(|()| words.join(" ".as_ref()).into_string().unwrap())
    }

    #[test]
    fn a_repository_becomes_the_model() {
        assert_eq!(translated("serve -hf a/b:Q4_K_M").unwrap(), "serve --model a/b:Q4_K_M");
        assert_eq!(translated("run --hf-repo=a/b").unwrap(), "run --model=a/b");
        assert_eq!(translated("launch -n 2 serve -hf a/b").unwrap(), "launch -n 2 serve -hf a/b");
        assert!(translated("-hf a/b").unwrap_err().contains("distkv serve org/name"));
        assert!(translated("serve -hf a/b -hff c.gguf").unwrap_err().contains("org/name:FILE.gguf"));
    }
}
