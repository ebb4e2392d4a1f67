//! Tables and paragraphs that fit the width of the terminal.
//!
//! `textwrap` measures and wraps text. The column layout is done here, because names must be shortened in the
//! middle to keep their tags visible.

use std::borrow::Cow;

use textwrap::core::{Word, display_width as width};
use textwrap::{Options, WordSeparator, WordSplitter};

/// Width down to which a last column of text shrinks before other columns do.
const MIN_TEXT_WIDTH: usize = 24;
/// Minimum width to which a column shrinks.
const MIN_WIDTH: usize = 8;
/// A narrower cell keeps only its beginning, which is the useful part of an id.
const MIN_WIDTH_WITH_SUFFIX: usize = 16;
/// Spaces between columns.
const GAP: usize = 2;
/// Maximum indent that aligns continuation lines with the value of a `key  value` line.
const MAX_INDENT: usize = 26;

/// Formats a table. `right_aligned` lists the right-aligned columns. If the table is wider than `columns`,
/// text in the last column is wrapped. Other long cells, and words wider than the last column, are shortened
/// in the middle.
pub fn lay_out(
    headings: &[&str],
    right_aligned: &[usize],
    rows: &[Vec<String>],
    columns: Option<usize>,
) -> String {
    let content_width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column)).map(|cell| width(cell));
        cells.chain([width(headings[column])]).max().unwrap_or(0)
    };
    let mut widths: Vec<usize> = (0..headings.len()).map(content_width).collect();
    let last = headings.len() - 1;
    let is_text = !right_aligned.contains(&last)
        && rows.iter().filter_map(|row| row.get(last)).any(|cell| cell.trim().contains(' '));
    if let Some(columns) = columns {
        let total_width = widths.iter().sum::<usize>() + GAP * last;
        let mut excess = total_width.saturating_sub(columns);
        if is_text {
            let reduction = excess.min(widths[last].saturating_sub(MIN_TEXT_WIDTH));
            widths[last] -= reduction;
            excess -= reduction;
        }
        while excess > 0 {
            let shrinkable = (0..widths.len()).filter(|column| {
                let min = width(headings[*column]).max(MIN_WIDTH);
                !right_aligned.contains(column) && widths[*column] > min
            });
            let Some(widest) = shrinkable.max_by_key(|column| widths[*column]) else { break };
            widths[widest] -= 1;
            excess -= 1;
        }
    }
    let mut text = String::new();
    let mut push = |cells: &[&str]| {
        let lines = cells.get(last).filter(|_| is_text).map(|cell| wrap_line(cell, widths[last], 0));
        let mut lines = lines.unwrap_or_default().into_iter();
        let first = lines.next();
        let mut row = String::new();
        for (column, cell) in cells.iter().enumerate() {
            let cell = match &first {
                Some(first) if column == last => ellipsize(first, widths[last]),
                _ => ellipsize(cell, widths[column]),
            };
            let pad = " ".repeat(widths[column].saturating_sub(width(&cell)));
            if column > 0 {
                row.push_str("  ");
            }
            let (before, after) =
                if right_aligned.contains(&column) { (&pad, "") } else { (&String::new(), &*pad) };
            row.extend([before, cell.as_str(), after]);
        }
        text.push_str(row.trim_end());
        text.push('\n');
        let indent = widths[..last].iter().sum::<usize>() + GAP * last;
        for line in lines {
            text.push_str(&format!("{:indent$}{}\n", "", ellipsize(&line, widths[last])));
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
        let value_columns = line[start..].match_indices("  ").map(|(gap, _)| {
            let rest = &line[start + gap..];
            width(&line[..start + gap]) + rest.len() - rest.trim_start().len()
        });
        let indent = value_columns.filter(|column| *column <= MAX_INDENT).max().unwrap_or(start);
        for part in wrap_line(line, columns, indent) {
            wrapped.extend([&*part, "\n"]);
        }
    }
    wrapped
}

/// Wraps one line and indents its continuation lines. Words are never split.
fn wrap_line(text: &str, columns: usize, indent: usize) -> Vec<String> {
    let indent = " ".repeat(indent);
    let options = Options::new(columns)
        .subsequent_indent(&indent)
        .break_words(false)
        .word_splitter(WordSplitter::NoHyphenation)
        .word_separator(WordSeparator::Custom(|text| Box::new(words(text).into_iter().map(Word::from))));
    textwrap::wrap(text, options).into_iter().map(Cow::into_owned).collect()
}

/// Splits a text into words with their trailing spaces. A number and its unit are one word.
fn words(text: &str) -> Vec<&str> {
    const UNITS: [&str; 9] = ["%", "ms", "s", "min", "B", "kB", "MB", "GB", "TB"];
    let is_unit =
        |rest: &str| rest.split([' ', ',', ')', '/']).next().is_some_and(|word| UNITS.contains(&word));
    let mut words = Vec::new();
    let mut start = 0;
    for (at, _) in text.match_indices(' ') {
        let word = &text[start..at];
        let rest = &text[at + 1..];
        let is_quantity = word.ends_with(|c: char| c.is_ascii_digit()) && is_unit(rest);
        if !is_quantity && !word.trim().is_empty() && !rest.starts_with(' ') {
            words.push(&text[start..=at]);
            start = at + 1;
        }
    }
    words.extend(Some(&text[start..]).filter(|rest| !rest.is_empty()));
    words
}

/// Replaces the middle of a long cell with `…`. Names often differ only at their end, such as in the tag.
fn ellipsize(cell: &str, columns: usize) -> String {
    if width(cell) <= columns {
        return cell.to_owned();
    }
    let kept = columns.saturating_sub(1);
    let tail = if columns < MIN_WIDTH_WITH_SUFFIX { 0 } else { kept / 2 };
    let offsets = || cell.char_indices().map(|(offset, _)| offset);
    let start = offsets().map(|end| &cell[..end]).take_while(|start| width(start) <= kept - tail).last();
    let end = offsets().rev().map(|start| &cell[start..]).take_while(|end| width(end) <= tail).last();
    format!("{}…{}", start.unwrap_or_default(), end.unwrap_or_default())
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
    fn wide_characters_take_two_columns() {
        let rows = rows(&[&["模型模型模型", "1"], &["abcdefghijkl", "2"]]);
        assert_eq!(lay_out(&["", ""], &[1], &rows, None), "模型模型模型  1\nabcdefghijkl  2\n");
        assert_eq!(lay_out(&["", ""], &[1], &rows, Some(11)), "模型模…   1\nabcdefg…  2\n");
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
    fn wrapped_lines_align_with_the_value() {
        let text = wrap("warning   one two three four five\nshort\n", 20);
        assert_eq!(text, "warning   one two\n          three four\n          five\nshort\n");
        assert_eq!(wrap("https://host/very/long/address", 10), "https://host/very/long/address\n");
    }
}
