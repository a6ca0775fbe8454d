//! Generates the tables of docs/vllm.md. `UPDATE_EXPECT=1` makes the test rewrite them.

use std::collections::BTreeMap;
use std::fmt::Write;

use super::table::{self, Rule};
use crate::cli::reference;

/// The doc comment of the function that translates `option`.
fn effect_of(option: &str) -> String {
    let (_, rest) = include_str!("table.rs").split_once(&format!("(\"{option}\", Rule::Mapped(values::")).unwrap();
    let function = format!("pub(super) fn {}(", rest.split_once(')').unwrap().0);
    let (before, _) = include_str!("values.rs").split_once(&function).unwrap();
    let mut lines = Vec::from_iter(before.lines().rev().map_while(|line| line.strip_prefix("///")).map(str::trim));
    lines.reverse();
    lines.join(" ")
}

fn spans<'a>(words: impl IntoIterator<Item = &'a &'a str>) -> String {
    Vec::from_iter(words.into_iter().map(|word| format!("`{word}`"))).join(", ")
}

fn tables() -> String {
    let mut mapped = BTreeMap::new();
    let mut ignored = Vec::new();
    let mut refused = BTreeMap::<_, Vec<_>>::new();
    for (name, rule) in table::rules() {
        match rule {
            Rule::Renamed(own) => _ = mapped.insert(name.to_owned(), format!("The same as `{own}`.")),
            Rule::Variable(variable) => _ = mapped.insert(name.to_owned(), format!("Sets the variable `{variable}`.")),
            Rule::Mapped(_) => _ = mapped.insert(name.to_owned(), effect_of(name)),
            Rule::Switch | Rule::Tuning | Rule::Tunings => ignored.push(name),
            Rule::Refused(reason) | Rule::OnlyOff(reason) => {
                refused.entry(reason).or_default().push(format!("`{name}`"))
            }
            Rule::Only(values, reason) | Rule::OnlyDefault(values, reason) => {
                refused.entry(reason).or_default().push(format!("`{name}` (except {})", spans(values)));
            }
        }
    }
    let program = crate::cli::command();
    for option in program.find_subcommand("serve").unwrap().get_arguments().filter(|option| option.is_hide_set()) {
        mapped.insert(format!("--{}", option.get_long().unwrap()), reference::meaning(option));
    }
    let mut text = String::from("## Mapped\n\n| option | effect |\n|---|---|\n");
    for (name, effect) in mapped {
        assert!(!effect.is_empty(), "{name} has no doc comment");
        writeln!(text, "| `{name}` | {effect} |").unwrap();
    }
    text += "\n## Refused\n\n| message | options |\n|---|---|\n";
    refused.iter().for_each(|(reason, names)| writeln!(text, "| {reason} | {} |", names.join(", ")).unwrap());
    ignored.sort_unstable();
    text += "\n## Accepted without effect\n\n";
    ignored.chunks(3).for_each(|names| writeln!(text, "{}", spans(names)).unwrap());
    text
}

#[test]
fn the_page_of_vllms_options_is_current() {
    reference::assert_current("vllm.md", &tables());
}
