//! Maps `reasoning_effort` to the levels that a template knows, which it finds out by rendering each.

use serde_json::{Map, Value, json};

use super::ChatTemplate;

/// The values that the APIs define, in ascending order.
pub(super) const EFFORTS: [&str; 7] = ["none", "minimal", "low", "medium", "high", "xhigh", "max"];
/// The levels of a model whose template prints any.
const USUAL: [&str; 3] = ["low", "medium", "high"];
/// Other names of `none`.
const OFF: [&str; 2] = ["off", "no_think"];

pub(super) struct KnownEfforts {
    levels: [bool; EFFORTS.len()],
    off: Option<&'static str>,
}

impl ChatTemplate {
    /// Replaces the effort with the closest known level, or the higher one of two. Only `none` can become `none`.
    pub(super) fn fit_effort(&self, variables: &mut Map<String, Value>) {
        let given = variables.get("reasoning_effort");
        let Some(wanted) = given.and_then(|given| EFFORTS.iter().position(|it| given == it)) else { return };
        let KnownEfforts { levels, off } = self.shared.efforts.get_or_init(|| self.known_efforts());
        let is_off = variables.get("enable_thinking").and_then(Value::as_bool).map_or(wanted == 0, |thinks| !thinks);
        let known = (wanted.min(1)..EFFORTS.len()).rev().filter(|level| levels[*level]);
        let nearest = known.min_by_key(|level| level.abs_diff(wanted)).map(|level| EFFORTS[level]);
        if let Some(effort) = off.filter(|_| is_off).or(nearest) {
            variables["reasoning_effort"] = effort.into();
        }
    }

    fn known_efforts(&self) -> KnownEfforts {
        const PROBE: &str = "@effort";
        let render = |effort: &str| {
            let thinks = effort != EFFORTS[0] && !OFF.contains(&effort);
            let variables = [("reasoning_effort".into(), effort.into()), ("enable_thinking".into(), thinks.into())];
            self.render_with(&[json!({"role": "user", "content": "a"})], None, true, &Map::from_iter(variables)).ok()
        };
        let is_named = |effort: &str| ['"', '\''].iter().any(|it| self.source().contains(&format!("{it}{effort}{it}")));
        let prompts = EFFORTS.map(render);
        let other = render(PROBE);
        let prints_any = other.as_ref().is_some_and(|prompt| prompt.contains(PROBE));
        // A template may treat all the levels that it does not name as one that it does.
        let has_default = EFFORTS.iter().zip(&prompts).any(|(effort, prompt)| is_named(effort) && *prompt == other);
        let is_known = |level: usize| match (EFFORTS[level], &prompts[level]) {
            (_, None) => false,
            (effort, _) if is_named(effort) => true,
            (effort, _) if prints_any => USUAL.contains(&effort),
            (_, prompt) => !has_default || *prompt != other,
        };
        let off = OFF.into_iter().find(|off| is_named(off) && render(off).is_some());
        KnownEfforts { levels: std::array::from_fn(is_known), off }
    }
}
