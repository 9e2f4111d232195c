//! Lays out tables and paragraphs within the width of a terminal. No text is ever cut off.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::{Duration, UNIX_EPOCH};

use anstyle::{AnsiColor, Style};
use comfy_table::presets::NOTHING;
use comfy_table::{ColumnConstraint, Table, Width};

use crate::hints;
use crate::telemetry::logging::shows_color;

/// The width of a terminal that does not report one.
const DEFAULT_WIDTH: usize = 80;
/// A narrower terminal is treated as having this width.
const MIN_WIDTH: usize = 30;
/// The number of spaces between columns.
const GAP: u16 = 2;
/// A column of text is not wrapped to less than this.
const MIN_TEXT_WIDTH: u16 = 16;
/// A table may split a longer word, such as a key.
const MAX_WORD_WIDTH: u16 = 32;

pub(super) const BOLD: Style = Style::new().bold();

/// The width and the colors of an output stream. The default is a pipe.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Screen {
    /// `None` leaves lines whole, so that other programs can search them.
    width: Option<usize>,
    has_color: bool,
}

impl Screen {
    /// Describes stdout. The variable `COLUMNS` overrides its width.
    pub(super) fn stdout() -> Self {
        // A unit test must not depend on the terminal that it runs in.
        if cfg!(test) {
            return Self::default();
        }
        let stdout = std::io::stdout();
        let size = terminal_size::terminal_size_of(&stdout);
        let own_width = size.map_or(DEFAULT_WIDTH, |(width, _)| width.0.into());
        let columns = std::env::var("COLUMNS").unwrap_or_default();
        let width = match columns.parse::<usize>() {
            Ok(width @ 1..) => Some(width),
            _ => stdout.is_terminal().then_some(own_width),
        };
        Self {
            width: width.map(|width| width.max(MIN_WIDTH)),
            has_color: shows_color(&stdout),
        }
    }

    pub(super) fn paint(self, style: Style, text: &str) -> String {
        if self.has_color {
            format!("{style}{text}{style:#}")
        } else {
            text.to_owned()
        }
    }

    /// Formats `label` followed by `text`, whose further lines start with `indent` spaces.
    pub(super) fn paragraph(self, style: Style, label: &str, text: &str, indent: usize) -> String {
        let mut out = self.paint(style, label);
        let Some(width) = self.width else {
            return format!("{out} {text}");
        };
        let indent = indent.min(width / 2);
        let mut column = label.chars().count();
        for word in words(text, width - indent) {
            let length = word.chars().count();
            // At the start of a line, this word of a quoted text would look like our own advice.
            if column + 1 + length > width && word != "fix:" {
                out.extend(["\n", &" ".repeat(indent), &word]);
                column = indent + length;
            } else {
                out.extend([" ", &word]);
                column += 1 + length;
            }
        }
        out
    }

    /// Formats one name and value per line. It skips empty values.
    pub(super) fn fields<'a>(self, fields: impl IntoIterator<Item = (&'a str, String)>) -> String {
        let fields = Vec::from_iter(fields.into_iter().filter(|(_, value)| !value.is_empty()));
        let width = fields
            .iter()
            .map(|(name, _)| name.len() + 1)
            .max()
            .unwrap_or_default();
        let lines = fields
            .iter()
            .map(|(name, value)| self.paragraph(BOLD, &format!("{name:width$}"), value, width + 1));
        Vec::from_iter(lines).join("\n")
    }

    /// Returns whether a [`table`](Self::table) of these rows needs no wrapping.
    pub(super) fn fits<const N: usize>(self, header: [&str; N], rows: &[[String; N]]) -> bool {
        self.width.is_none_or(|width| {
            let widths = plain_table(header, rows).column_max_content_widths();
            padded_width(&widths) <= width.saturating_add(GAP.into())
        })
    }

    /// Formats rows as aligned columns below a header. Text wraps within its column. If the columns
    /// still do not fit, each row becomes a block of [`fields`](Self::fields).
    pub(super) fn table<const N: usize>(
        self,
        header: [&str; N],
        body: impl Iterator<Item = [String; N]>,
    ) -> String {
        let mut rows = Vec::from_iter(body);
        let mut widths = plain_table(header, &rows).column_max_content_widths();
        if let Some(width) = self.width {
            let least: [u16; N] = std::array::from_fn(|column| {
                let words = rows.iter().flat_map(|row| row[column].split(' '));
                let longest = words.chain([header[column]]).map(str::len).max();
                let longest = u16::try_from(longest.unwrap_or_default()).unwrap_or(u16::MAX);
                longest.clamp(MIN_TEXT_WIDTH, MAX_WORD_WIDTH)
            });
            let Some(narrowed) = narrow(&widths, &least, width) else {
                let blocks = rows
                    .into_iter()
                    .map(|row| self.fields(header.into_iter().zip(row)));
                return Vec::from_iter(blocks).join("\n\n");
            };
            widths = narrowed;
            for (cell, width) in rows.iter_mut().flat_map(|row| row.iter_mut().zip(&widths)) {
                break_list(cell, usize::from(*width));
            }
        }
        let mut table = plain_table(header, &rows);
        for (column, width) in table.column_iter_mut().zip(&widths) {
            let width = Width::Fixed(width.saturating_add(GAP));
            column
                .set_padding((0, GAP))
                .set_constraint(ColumnConstraint::Absolute(width));
        }
        let state = header.iter().position(|title| *title == "STATE");
        let state_offset = state.map(|column| padded_width(&widths[..column]));
        let lines = table
            .lines()
            .enumerate()
            .map(|(index, line)| match (index, state_offset) {
                (0, _) => self.paint(BOLD, line.trim_end()),
                (_, Some(offset)) => self.paint_state(line.trim_end(), offset),
                (_, None) => line.trim_end().to_owned(),
            });
        Vec::from_iter(lines).join("\n")
    }

    /// Colors the word that starts `offset` characters into `line`, if it is a state.
    fn paint_state(self, line: &str, offset: usize) -> String {
        let start = line.char_indices().nth(offset);
        let (before, rest) = line.split_at(start.map_or(line.len(), |(index, _)| index));
        let (state, after) = rest.split_at(rest.find(' ').unwrap_or(rest.len()));
        format!("{before}{}{after}", self.paint(state_style(state), state))
    }
}

/// Returns the color of a state or a severity.
pub(super) fn state_style(state: &str) -> Style {
    match state {
        "ready" | "standby" | "flowing" | "running" | "connected" | "listening" | "online" => {
            AnsiColor::Green.on_default()
        }
        "degraded" | "warning" | "waiting" | "connecting" | "blocked" | "paused" => {
            AnsiColor::Yellow.on_default()
        }
        "unready" | "critical" | "retrying" | "failing" | "broken" | "offline" | "silent" => {
            AnsiColor::Red.on_default()
        }
        _ => Style::new(),
    }
}

/// Returns a table without borders, and with `-` in empty cells.
fn plain_table<const N: usize>(header: [&str; N], rows: &[[String; N]]) -> Table {
    let mut table = Table::new();
    table.load_style(NOTHING).set_header(header);
    for row in rows {
        let cells = row.iter().map(String::as_str);
        table.add_row(cells.map(|cell| if cell.is_empty() { "-" } else { cell }));
    }
    table
}

/// Gives each item of a list that is too wide its own line, so that a count stays with its name.
fn break_list(cell: &mut String, width: usize) {
    if cell.len() > width && cell.split(", ").all(|item| item.len() < width) {
        *cell = cell.replace(", ", ",\n");
    }
}

/// Returns the width of some columns, each with the gap behind it.
fn padded_width(widths: &[u16]) -> usize {
    widths
        .iter()
        .map(|width| usize::from(*width) + usize::from(GAP))
        .sum()
}

/// Narrows the widest columns until all fit into `total`, but none to less than its `least` width.
fn narrow(widths: &[u16], least: &[u16], total: usize) -> Option<Vec<u16>> {
    let mut widths = widths.to_vec();
    for _ in total.saturating_add(GAP.into())..padded_width(&widths) {
        let columns = (0..widths.len()).filter(|column| widths[*column] > least[*column]);
        let widest = columns.max_by_key(|column| widths[*column])?;
        widths[widest] -= 1;
    }
    Some(widths)
}

/// Splits `text` into words of at most `width` characters. A phrase in backticks stays whole if it
/// fits. A command always does, because it could not be pasted with a line break.
fn words(text: &str, width: usize) -> Vec<String> {
    let mut is_quoted = false;
    let phrases = text.split(|symbol| {
        is_quoted ^= symbol == '`';
        symbol == ' ' && !is_quoted
    });
    let mut words = Vec::new();
    for phrase in phrases {
        if hints::is_command(phrase) {
            words.push(phrase.to_owned());
            continue;
        }
        let is_too_long = phrase.chars().count() > width;
        for word in phrase.split(|symbol| is_too_long && symbol == ' ') {
            let symbols = Vec::from_iter(word.chars());
            words.extend(symbols.chunks(width).map(String::from_iter));
        }
    }
    words
}

/// Formats a duration in its largest unit, as in `90s`, `12m` or `3d`.
pub(super) fn short_duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds}s"),
        120..7200 => format!("{}m", seconds / 60),
        7200..172_800 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Formats seconds since the Unix epoch in UTC. The result is empty beyond the year 9999, which
/// RFC 3339 cannot express.
pub(super) fn clock_time(seconds: u64) -> String {
    const END_OF_CALENDAR: u64 = 253_402_300_800;

    if seconds >= END_OF_CALENDAR {
        return String::new();
    }
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string()
}

/// Merges the entries that have the same value, and joins their names.
pub(super) fn merge_names<T: Ord>(
    entries: impl IntoIterator<Item = (String, T)>,
) -> Vec<(String, T)> {
    let mut groups = BTreeMap::<T, (usize, Vec<String>)>::new();
    for (position, (name, value)) in entries.into_iter().enumerate() {
        let (_, names) = groups
            .entry(value)
            .or_insert_with(|| (position, Vec::new()));
        names.push(name);
    }
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|(_, (position, _))| *position);
    groups
        .into_iter()
        .map(|(value, (_, names))| (join_names(&names), value))
        .collect()
}

/// Formats a list as in `a, b, c and 5 more`.
pub(super) fn join_names(names: &[String]) -> String {
    const MAX_NAMES: usize = 3;

    match names.split_at_checked(MAX_NAMES) {
        Some((first, rest @ [_, _, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_width_holds_all_the_text() {
        let text = format!("{} `a b c` {}", "ä".repeat(70), "ää ".repeat(15));
        for width in MIN_WIDTH..140 {
            let screen = Screen {
                width: Some(width),
                has_color: false,
            };
            let row = ["up", "1234567", &text].map(str::to_owned);
            let table = screen.table(["NAME", "COUNT", "TEXT"], [row].into_iter());
            let paragraph = screen.paragraph(BOLD, "fix:", &text, 5);
            assert!(table.contains("1234567") && paragraph.contains("`a b c`"));
            for out in [table, paragraph] {
                assert!(
                    out.lines().all(|line| line.chars().count() <= width),
                    "{width}:\n{out}"
                );
                assert_eq!(out.matches('ä').count(), 100);
            }
        }
    }

    #[test]
    fn color_marks_the_header_and_the_state() {
        let screen = Screen {
            width: None,
            has_color: true,
        };
        let row = ["broken", "broken", ""].map(str::to_owned);
        assert_eq!(
            screen.table(["NAME", "STATE", "N"], [row].into_iter()),
            "\x1b[1mNAME    STATE   N\x1b[0m\nbroken  \x1b[31mbroken\x1b[0m  -"
        );
    }
}
