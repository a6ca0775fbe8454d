//! Aligned tables for a person.

use distkv_support::terminal;
use terminal_size::{Width, terminal_size_of};

/// Between two columns.
const GAP: &str = "  ";

/// Someone else's text for a cell. It is escaped here, so that the column gets the right width.
pub fn clean(text: &str) -> String {
    if text.is_empty() { "-".into() } else { terminal::printable(text).replace(['\n', '\t'], " ") }
}

/// A table for standard output. Numeric columns are right-aligned.
pub fn table(head: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    keyed_table(1, head, rows)
}

/// A [`table`] whose first `keys` columns identify a row.
pub fn keyed_table(keys: usize, head: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let width = terminal_size_of(std::io::stdout()).map_or(usize::MAX, |(Width(width), _)| width.into());
    within(width, keys, head, &Vec::from_iter(rows))
}

/// The columns that exceed `width` continue in further tables, each of which repeats the first `keys` columns.
fn within(width: usize, keys: usize, head: &[&str], rows: &[Vec<String>]) -> String {
    let figure =
        |cell: &str| cell == "-" || cell.starts_with(|c: char| c.is_ascii_digit()) && !cell.contains([':', '.']);
    let measured = |cell: &str| [" ms", " us", " s", "B/s", "iB"].iter().any(|unit| cell.ends_with(unit));
    let is_number = |cell: &str| figure(cell) || measured(cell) || cell == "self" || cell.parse::<f64>().is_ok();
    let column = |at: usize| {
        let cells = || rows.iter().map(move |row| row.get(at).map_or("", String::as_str));
        let width = cells().chain([head[at]]).map(|cell| cell.chars().count()).max().unwrap_or(0);
        let is_right = !rows.is_empty() && cells().all(is_number);
        let pad = |cell: &str| if is_right { format!("{cell:>width$}") } else { format!("{cell:<width$}") };
        (width, Vec::from_iter([head[at]].into_iter().chain(cells()).map(pad)))
    };
    let append = |(used, lines): &mut (usize, Vec<String>), (column_width, cells): (usize, Vec<String>)| {
        *used += GAP.len() + column_width;
        lines.iter_mut().zip(cells).for_each(|(line, cell)| line.extend([GAP, &cell]));
    };
    let mut first = column(0);
    (1..keys).for_each(|at| append(&mut first, column(at)));
    let mut parts = vec![first.clone()];
    for next in (keys.max(1)..head.len()).map(column) {
        let used = parts[parts.len() - 1].0;
        if used > first.0 && used + GAP.len() + next.0 > width {
            parts.push(first.clone());
        }
        append(parts.last_mut().expect("there is a first part"), next);
    }
    let text = |(_, lines): (_, Vec<String>)| String::from_iter(lines.iter().flat_map(|line| [line.trim_end(), "\n"]));
    Vec::from_iter(parts.into_iter().map(text)).join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wide_table_continues_below() {
        let rows = [["n1", "toy", "7", "0.5"].map(String::from).to_vec()];
        let table = |width, keys| within(width, keys, &["NODE", "MODEL", "RUNNING", "TOK/S"], &rows);
        assert!(table(26, 2).ends_with("\n\nNODE  MODEL  TOK/S\nn1    toy      0.5\n"));
        assert_eq!(table(27, 1), "NODE  MODEL  RUNNING  TOK/S\nn1    toy          7    0.5\n");
        assert_eq!(table(26, 1), "NODE  MODEL  RUNNING\nn1    toy          7\n\nNODE  TOK/S\nn1      0.5\n");
    }
}
