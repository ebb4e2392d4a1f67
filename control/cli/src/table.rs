//! Tables and paragraphs that fit the width of the terminal.

/// Width down to which a last column of text shrinks before other columns do.
const LEAST_TEXT: usize = 24;
/// Minimum width to which a column shrinks.
const LEAST: usize = 8;
/// A narrower cell keeps only its beginning, which is the useful part of an id.
const LEAST_WITH_END: usize = 16;
/// Spaces between columns.
const GAP: usize = 2;
/// Maximum indent that aligns continuation lines with the value of a `key  value` line.
const LONGEST_KEY: usize = 26;

/// Formats a table. `right` lists the right-aligned columns. If the table is wider than `columns`, text in
/// the last column is wrapped. Other long cells, and words wider than the last column, are shortened in the
/// middle.
pub fn lay_out(headings: &[&str], right: &[usize], rows: &[Vec<String>], columns: Option<usize>) -> String {
    let natural = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column)).map(|cell| width(cell));
        cells.chain([width(headings[column])]).max().unwrap_or(0)
    };
    let mut widths: Vec<usize> = (0..headings.len()).map(natural).collect();
    let last = headings.len() - 1;
    let is_text = !right.contains(&last)
        && rows.iter().filter_map(|row| row.get(last)).any(|cell| cell.trim().contains(' '));
    if let Some(columns) = columns {
        let all = widths.iter().sum::<usize>() + GAP * last;
        let mut over = all.saturating_sub(columns);
        if is_text {
            let less = over.min(widths[last].saturating_sub(LEAST_TEXT));
            widths[last] -= less;
            over -= less;
        }
        while over > 0 {
            let may = (0..widths.len()).filter(|column| {
                let least = width(headings[*column]).max(LEAST);
                !right.contains(column) && widths[*column] > least
            });
            let Some(widest) = may.max_by_key(|column| widths[*column]) else { break };
            widths[widest] -= 1;
            over -= 1;
        }
    }
    let mut text = String::new();
    let mut push = |cells: &[&str]| {
        let lines = cells.get(last).filter(|_| is_text).map(|cell| broken(cell, widths[last], widths[last]));
        let mut lines = lines.unwrap_or_default().into_iter();
        let first = lines.next();
        let mut row = String::new();
        for (column, cell) in cells.iter().enumerate() {
            let cell = match &first {
                Some(first) if column == last => cut(first, widths[last]),
                _ => cut(cell, widths[column]),
            };
            let pad = " ".repeat(widths[column].saturating_sub(width(&cell)));
            if column > 0 {
                row.push_str("  ");
            }
            let (before, after) = if right.contains(&column) { (&pad, "") } else { (&String::new(), &*pad) };
            row.extend([before, cell.as_str(), after]);
        }
        text.push_str(row.trim_end());
        text.push('\n');
        let indent = widths[..last].iter().sum::<usize>() + GAP * last;
        for line in lines {
            text.push_str(&format!("{:indent$}{}\n", "", cut(&line, widths[last])));
        }
    };
    if headings.iter().any(|heading| !heading.is_empty()) {
        push(headings);
    }
    for row in rows {
        push(&row.iter().map(String::as_str).collect::<Vec<_>>());
    }
    text
}

/// Wraps lines that are wider than `columns`. Continuation lines of a `key  value` line align with the value.
/// An indented `velo` command stays on one line, because users copy it into a shell.
pub fn wrap(text: &str, columns: usize) -> String {
    let mut wrapped = String::with_capacity(text.len());
    for line in text.lines() {
        if width(line) <= columns || line.starts_with("  velo ") {
            wrapped.extend([line, "\n"]);
            continue;
        }
        let start = line.len() - line.trim_start().len();
        // The value starts after the last run of several spaces near the start of the line.
        let texts = line[start..].match_indices("  ").map(|(gap, _)| {
            let rest = &line[start + gap..];
            width(&line[..start + gap]) + rest.len() - rest.trim_start().len()
        });
        let indent = texts.filter(|text| *text <= LONGEST_KEY).max().unwrap_or(start);
        for (at, part) in broken(line, columns, columns.saturating_sub(indent)).iter().enumerate() {
            let indent = if at == 0 { 0 } else { indent };
            wrapped.push_str(&format!("{:indent$}{part}\n", ""));
        }
    }
    wrapped
}

/// The lines of a text of which the first has `first` columns and the others `others`. A word that is longer has a line of its own.
fn broken(text: &str, first: usize, others: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = String::new();
    // Spaces belong to what follows them, so that those between a key and its text stay.
    for word in words(text) {
        let room = if lines.is_empty() { first } else { others };
        if width(&line) + width(word.trim_end()) > room && !line.trim().is_empty() {
            lines.push(line.trim_end().to_owned());
            line.clear();
        }
        line.push_str(word);
    }
    lines.push(line.trim_end().to_owned());
    lines
}

/// Splits a text into words with their trailing space. A number and its unit are one word.
fn words(text: &str) -> Vec<&str> {
    const UNITS: [&str; 9] = ["%", "ms", "s", "min", "B", "kB", "MB", "GB", "TB"];
    let is_unit =
        |rest: &str| rest.split([' ', ',', ')', '/']).next().is_some_and(|word| UNITS.contains(&word));
    let (mut words, mut start) = (Vec::new(), 0);
    for (at, _) in text.match_indices(' ') {
        if !(text[..at].ends_with(|c: char| c.is_ascii_digit()) && is_unit(&text[at + 1..])) {
            words.push(&text[start..=at]);
            start = at + 1;
        }
    }
    words.extend(Some(&text[start..]).filter(|rest| !rest.is_empty()));
    words
}

/// Replaces the middle of a long cell with `…`. Names often differ only at their end, such as in the tag.
fn cut(cell: &str, columns: usize) -> String {
    if width(cell) <= columns {
        return cell.to_owned();
    }
    let (chars, kept) = (cell.chars().collect::<Vec<char>>(), columns.saturating_sub(1));
    let tail = if columns < LEAST_WITH_END { 0 } else { kept / 2 };
    let (start, end) = (&chars[..kept - tail], &chars[chars.len() - tail..]);
    start.iter().chain(&['…']).chain(end).collect()
}

/// The columns that a text takes: its colours take none.
fn width(text: &str) -> usize {
    let mut in_escape = false;
    let takes = |c: &char| {
        let shown = !in_escape && *c != '\x1b';
        in_escape = (in_escape || *c == '\x1b') && *c != 'm';
        shown
    };
    text.chars().filter(takes).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(rows: &[&[&str]]) -> Vec<Vec<String>> {
        rows.iter().map(|row| row.iter().map(|cell| (*cell).to_owned()).collect()).collect()
    }

    #[test]
    fn columns_align() {
        let rows = rows(&[&["a", "10"], &["\x1b[1mbcd\x1b[0m", "2"]]);
        assert_eq!(lay_out(&["x", "n"], &[1], &rows, None), "x     n\na    10\n\x1b[1mbcd\x1b[0m   2\n");
    }

    #[test]
    fn a_table_fits_the_terminal() {
        let rows = rows(&[
            &[
                "models/a-very-long-name-of-a-model/with-a-tag:v1",
                "1.25 GB",
                "6 copies are missing: only 3 members are up",
            ],
            &["short", "9 B", "complete"],
        ]);
        let text = lay_out(&["name", "size", "state"], &[1], &rows, Some(60));
        assert!(text.lines().all(|line| width(line) <= 60), "{text}");
        assert!(text.contains('…') && text.lines().count() > 3, "{text}");
        let whole = lay_out(&["name", "size", "state"], &[1], &rows, None);
        assert!(whole.contains("with-a-tag:v1") && whole.lines().count() == 3, "{whole}");
    }

    #[test]
    fn long_words_in_the_last_column_fit_too() {
        let long = "gpu-worker-a100-eu-west-1b-02-2";
        let rows = rows(&[&["datasets/common-crawl/filtered:v1", &format!("{long}, vm-1, {long}")]]);
        for columns in 24..90 {
            let text = lay_out(&["transfer", "from"], &[], &rows, Some(columns));
            assert!(text.lines().all(|line| width(line) <= columns), "{columns}:\n{text}");
        }
        assert_eq!(lay_out(&["transfer", "from"], &[], &rows, None).matches(long).count(), 2);
    }

    #[test]
    fn a_number_stays_with_its_unit() {
        assert_eq!(wrap("udp (0.28 ms, 4.60 % retries)", 18), "udp (0.28 ms,\n4.60 % retries)\n");
    }

    #[test]
    fn a_command_to_copy_stays_on_one_line() {
        let text = "run on each:\n  velo up --join 10.0.0.1:7440 --token 0123456789\n";
        assert_eq!(wrap(text, 20), text);
    }

    #[test]
    fn long_lines_are_broken_under_their_text() {
        let text = wrap("warning   one two three four five\nshort\n", 20);
        assert_eq!(text, "warning   one two\n          three four\n          five\nshort\n");
        assert_eq!(wrap("https://host/very/long/address", 10), "https://host/very/long/address\n");
    }
}
