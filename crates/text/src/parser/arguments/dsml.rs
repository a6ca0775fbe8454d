//! The tool calls of DeepSeek-V3.2 and V4. Their tags contain a control token, which is left out here:
//!
//! ```text
//! <function_calls>
//! <invoke name="f">
//! <parameter name="a" string="false">1</parameter>
//! </invoke>
//! </function_calls>
//! ```
//!
//! V4 names the outer element `tool_calls`.

use super::rules::{self, Tags};
use crate::lark::literal;
use crate::parser::Tool;

pub(in super::super) const TOKEN: &str = "｜DSML｜";
pub(in super::super) const OPENING: &str = "<｜DSML｜function_calls>";
pub(in super::super) const CLOSING: &str = "</｜DSML｜function_calls>";
pub(in super::super) const V4_OPENING: &str = "<｜DSML｜tool_calls>";
pub(in super::super) const V4_CLOSING: &str = "</｜DSML｜tool_calls>";

/// The grammar of DSML, given the terminal of the token.
pub(in super::super) struct Grammar(pub String);

impl Grammar {
    /// The fragment that matches `text`, which contains the token once.
    pub fn tag(&self, text: &str) -> String {
        let (before, after) = text.split_once(TOKEN).expect("a tag contains the token");
        format!("{} {} {}", literal(before), self.0, literal(after))
    }

    /// A rule that matches any text and then `tag`.
    pub fn until(&self, rule: &str, tag: &str) -> String {
        let (before, after) = tag.split_once(TOKEN).expect("a tag contains the token");
        let escaped = |text: &str| text.replace('/', "\\/").replace('\n', "\\n");
        // A regex never matches a control token, so it need not be lazy.
        match self.0.starts_with('<') {
            true => format!("{rule}: /(?s:.*){}/ {} {}\n", escaped(before), self.0, literal(after)),
            false => format!("{rule}[lazy]: /(?s:.*){}/\n", escaped(tag)),
        }
    }

    /// The fragment of a call, and its rules, whose names begin with `rule`.
    pub fn call(&self, tool: &Tool, rule: &str) -> (String, String) {
        const END: &str = "</｜DSML｜parameter>\n";
        let [open, kind, close] = [self.tag("<｜DSML｜parameter name=\""), literal("\" string=\""), literal("\">")];
        let start = |name: &str| format!("{open} {name} {kind} (\"true\" | \"false\") {close}");
        let any_value = &|rule: &str| self.until(rule, END);
        let rules = match tool.strict {
            true => {
                let start = &|key: &str| start(&literal(key));
                rules::tagged(rule, tool, &Tags { start, end: self.tag(END), closing: END.trim_end(), any_value })
            }
            false => {
                format!("{rule}: ({} {rule}-value)*\n{}", start("/[^\"<>\\n]+/"), any_value(&format!("{rule}-value")))
            }
        };
        let head = self.tag(&format!("<｜DSML｜invoke name=\"{}\">\n", tool.name));
        // The models write an empty line in a call without arguments.
        (format!("{head} {rule} \"\\n\"? {}", self.tag("</｜DSML｜invoke>\n")), rules)
    }
}
