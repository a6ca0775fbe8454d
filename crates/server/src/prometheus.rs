//! Joins OpenMetrics texts, and converts them to the Prometheus text format.

use std::collections::HashMap;
use std::fmt::Write as _;

/// One text with the series of all `parts`, in which each family appears once. A part may come with a model's name. Its series
/// then get that as the label `model_name`, unless they have the label already.
pub(super) fn join(parts: &[(Option<String>, String)]) -> String {
    let mut families = Vec::<String>::new();
    let mut positions = HashMap::new();
    for (model, text) in parts {
        let escape = |name: &String| name.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        let label = model.as_ref().map(|name| format!("model_name=\"{}\"", escape(name)));
        let mut family = 0;
        let mut is_new = false;
        for line in text.lines().filter(|line| *line != "# EOF") {
            if let Some(rest) = line.strip_prefix("# HELP ") {
                family = *positions.entry(rest.split(' ').next()).or_insert(families.len());
                is_new = family == families.len();
                families.extend(is_new.then(String::new));
            }
            let (name, rest) = line.split_at(line.find(['{', ' ']).unwrap_or(0));
            let line = match (label.as_ref().filter(|_| !rest.contains("model_name=\"")), rest.strip_prefix('{')) {
                _ if name == "#" && !is_new => continue,
                (Some(label), Some(labels)) => format!("{name}{{{label},{labels}\n"),
                (Some(label), None) if name != "#" => format!("{name}{{{label}}}{rest}\n"),
                _ => format!("{line}\n"),
            };
            if let Some(family) = families.get_mut(family) {
                family.push_str(&line);
            }
        }
    }
    families.concat() + "# EOF\n"
}

/// The Prometheus format differs in two ways: `HELP` and `TYPE` lines name counters with their `_total` suffix, and
/// there are no `UNIT` or `EOF` lines.
pub(super) fn from_openmetrics(openmetrics: &str) -> String {
    let mut out = String::with_capacity(openmetrics.len());
    let mut help: Option<(&str, &str)> = None;
    for line in openmetrics.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            help = rest.split_once(' ');
        } else if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "unknown" => ("", "untyped"),
                _ => ("", kind),
            };
            // Writing to a String cannot fail.
            if let Some((_, help)) = help.take().filter(|(of, _)| *of == name) {
                let _ = writeln!(out, "# HELP {name}{suffix} {help}");
            }
            let _ = writeln!(out, "# TYPE {name}{suffix} {kind}");
        } else if !line.starts_with("# ") {
            out.push_str(line);
            out.push('\n');
        }
    }
    out
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_series_of_several_models_share_their_families() {
        let text = |n| {
            format!(
                "# HELP a A.\n# TYPE a gauge\na {n}\n# HELP b B.\nb{{x=\"y\"}} {n}\nb{{model_name=\"{n}\"}} 0\n# EOF\n"
            )
        };
        let parts = [(Some("1".into()), text(1)), (Some("2".into()), text(2)), (None, "# HELP c C.\nc 3\n".into())];
        let joined = "# HELP a A.\n# TYPE a gauge\na{model_name=\"1\"} 1\na{model_name=\"2\"} 2\n# HELP b B.\n\
                      b{model_name=\"1\",x=\"y\"} 1\nb{model_name=\"1\"} 0\nb{model_name=\"2\",x=\"y\"} 2\n\
                      b{model_name=\"2\"} 0\n# HELP c C.\nc 3\n# EOF\n";
        assert_eq!(super::join(&parts), joined);
        assert_eq!(super::join(&[(None, text(1))]), text(1));
    }

    #[test]
    fn counter_metadata_gets_the_total_suffix() {
        let openmetrics = "# HELP a_seconds How long.\n# TYPE a_seconds histogram\n# UNIT a_seconds seconds\na_seconds_sum 1.0\n\
                    # HELP b More.\n# TYPE b counter\nb_total{x=\"y\"} 2\n# EOF\n";
        let text = "# HELP a_seconds How long.\n# TYPE a_seconds histogram\na_seconds_sum 1.0\n\
                    # HELP b_total More.\n# TYPE b_total counter\nb_total{x=\"y\"} 2\n";
        assert_eq!(super::from_openmetrics(openmetrics), text);
    }
}
