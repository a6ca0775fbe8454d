//! Converts OpenMetrics text to the Prometheus text format.

use std::fmt::Write as _;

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
    fn counter_metadata_gets_the_total_suffix() {
        let openmetrics = "# HELP a_seconds How long.\n# TYPE a_seconds histogram\n# UNIT a_seconds seconds\na_seconds_sum 1.0\n\
                    # HELP b More.\n# TYPE b counter\nb_total{x=\"y\"} 2\n# EOF\n";
        let text = "# HELP a_seconds How long.\n# TYPE a_seconds histogram\na_seconds_sum 1.0\n\
                    # HELP b_total More.\n# TYPE b_total counter\nb_total{x=\"y\"} 2\n";
        assert_eq!(super::from_openmetrics(openmetrics), text);
    }
}
