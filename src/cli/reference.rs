//! Generates the tables of docs/options.md. `UPDATE_EXPECT=1` makes the test rewrite them.

use std::fmt::Write;
use std::path::Path;

use clap::{Arg, Command};

/// What precedes this line in a page is written by hand.
const MARK: &str = "<!-- The rest is generated from the code. -->\n\n";

pub(super) fn assert_current(page: &str, tables: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(page);
    let text = std::fs::read_to_string(&path).unwrap();
    expect_test::expect_file![path].assert_eq(&[text.split_once(MARK).unwrap().0, MARK, tables].concat());
}

/// Its long help with its possible values, as the cell of a table.
pub(super) fn meaning(option: &Arg) -> String {
    let help = option.get_long_help().or(option.get_help()).map(ToString::to_string).unwrap_or_default();
    let mut text = Vec::from_iter(help.split_whitespace()).join(" ");
    text += if text.is_empty() || text.ends_with(['.', ']']) { "" } else { "." };
    let describe = |value: &clap::builder::PossibleValue| match value.get_help() {
        Some(help) => format!("`{}` ({})", value.get_name(), help.to_string().trim_end_matches('.')),
        None => format!("`{}`", value.get_name()),
    };
    let values = option.get_possible_values();
    let values = Vec::from_iter(
        values.iter().filter(|value| !value.is_hide_set() && option.get_action().takes_values()).map(describe),
    );
    if !values.is_empty() {
        write!(text, " Values: {}.", values.join(", ")).unwrap();
    }
    text.replace('|', "\\|")
}

fn table<'a>(text: &mut String, options: impl Iterator<Item = &'a Arg>) {
    *text += "| option | default | meaning |\n|---|---|---|\n";
    for option in options {
        let defaults = option.get_default_values().iter().filter(|_| option.get_action().takes_values());
        let default = Vec::from_iter(defaults.map(|value| value.to_string_lossy())).join(",");
        let name = option.get_long().map_or_else(|| option.get_short().unwrap().into(), |long| format!("-{long}"));
        writeln!(text, "| `-{name}` | {default} | {} |", meaning(option)).unwrap();
    }
    *text += "\n";
}

fn shown(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|option| !option.is_hide_set() && !option.is_positional())
}

/// The commands below `parent`, each with the options that `serve` does not have with the same meaning.
fn others(text: &mut String, prefix: &str, parent: &Command, serve: &Command) {
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "serve") {
        let name = format!("{prefix} {}", command.get_name());
        let is_shared =
            |own: &Arg| shown(serve).any(|it| it.get_long() == own.get_long() && meaning(it) == meaning(own));
        let mut own = shown(command).filter(|option| !is_shared(option)).peekable();
        if own.peek().is_some() {
            write!(text, "## `{name}`\n\n{}.\n\n", command.get_about().unwrap()).unwrap();
            table(text, own);
        }
        others(text, &name, command, serve);
    }
}

#[test]
fn the_page_of_options_is_current() {
    let program = super::command();
    let serve = program.find_subcommand("serve").unwrap();
    let mut text = String::new();
    let mut headings = vec![None];
    let options = Vec::from_iter(shown(serve).chain(shown(&program)));
    for heading in options.iter().map(|option| option.get_help_heading()) {
        headings.extend(Some(heading).filter(|heading| !headings.contains(heading)));
    }
    for heading in headings {
        write!(text, "## `distkv serve`: {}\n\n", heading.unwrap_or("General")).unwrap();
        table(&mut text, options.iter().copied().filter(|option| option.get_help_heading() == heading));
    }
    others(&mut text, "distkv", &program, serve);
    assert_current("options.md", &(text.trim_end().to_owned() + "\n"));
}
