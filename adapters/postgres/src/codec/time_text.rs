//! Recognizes the texts from which PostgreSQL (12 to 18) would guess a time.

use weida_time::Reading;

use super::table::TypeKind;

const MONTHS: [&str; 12] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];

/// The abbreviations that are in use for several offsets. The server would pick one: `CST` is
/// Chicago's time there, and not that of China or Cuba.
const AMBIGUOUS_ZONES: [&str; 21] = [
    "ACT", "ADT", "AMST", "AMT", "AST", "BDT", "BST", "CAST", "CCT", "CDT", "CST", "EAST", "ECT",
    "GST", "IST", "MST", "NFT", "PST", "SST", "WAST", "WST",
];

/// The reason why the server would guess a time.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UnclearTime {
    #[error("the date does not start with a year of four digits, so the server would guess")]
    YearNotFirst,
    #[error("the server would misread an offset after a name such as `GMT` or `UTC`")]
    OffsetAfterName,
    #[error("`{0}` stands for several time zones, so the server would guess")]
    AmbiguousZone(&'static str),
}

/// Checks a time, date or time of day.
pub(super) fn check(text: &str, kind: TypeKind) -> Result<(), UnclearTime> {
    // The server agrees on these forms. It gets the text, whose offset a `timetz` keeps.
    if Reading::iso(text).is_ok() {
        return Ok(());
    }
    if has_offset_after_name(text) {
        return Err(UnclearTime::OffsetAfterName);
    }
    if let Some(abbreviation) = ambiguous_zone(text) {
        return Err(UnclearTime::AmbiguousZone(abbreviation));
    }
    let is_year_later = match first_date_digits(text) {
        Some(1 | 2) => true,
        // `040326` is a time of day, or a date in any order.
        Some(6) => kind != TypeKind::TimeOfDay,
        Some(_) | None => false,
    };
    if is_year_later && !names_month(text) {
        return Err(UnclearTime::YearNotFirst);
    }
    Ok(())
}

/// Checks each time in the literal of a range or an array.
pub(super) fn check_each(literal: &str, kind: TypeKind) -> Result<(), UnclearTime> {
    let mut times = literal.split([',', '[', ']', '(', ')', '{', '}', '"']);
    times.try_for_each(|time| check(time, kind))
}

/// The server takes `GMT+0100` for a POSIX time zone, which is 100 hours west of Greenwich.
fn has_offset_after_name(text: &str) -> bool {
    text.match_indices(['+', '-']).any(|(at, _)| {
        let before = text[..at].trim_end();
        let start = before.trim_end_matches(|char: char| char.is_ascii_alphabetic());
        let name = &before[start.len()..];
        // `Etc/GMT+1` is the name of a zone, `04-Mar-2026` a date, and `PM` a part of the time.
        let is_harmless = name.is_empty()
            || start.ends_with('/')
            || names_month(name)
            || name.eq_ignore_ascii_case("AM")
            || name.eq_ignore_ascii_case("PM");
        let after = text[at + 1..].trim_start();
        !is_harmless && after.starts_with(|char: char| char.is_ascii_digit())
    })
}

/// Returns the length of the first number that is no part of a clock time, an offset or a name.
fn first_date_digits(text: &str) -> Option<usize> {
    text.split([' ', '\t', ',']).find_map(|word| {
        let digits = word.bytes().take_while(u8::is_ascii_digit).count();
        (digits > 0 && !word[digits..].starts_with(':')).then_some(digits)
    })
}

/// Returns the runs of letters. The name of a zone, such as `Brazil/East`, stays one word.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|char: char| !char.is_ascii_alphabetic() && char != '/');
    words.filter(|word| !word.is_empty())
}

fn ambiguous_zone(text: &str) -> Option<&'static str> {
    words(text).find_map(|word| {
        let mut zones = AMBIGUOUS_ZONES.into_iter();
        zones.find(|zone| word.eq_ignore_ascii_case(zone))
    })
}

fn names_month(text: &str) -> bool {
    let mut starts = words(text).flat_map(|word| word.trim_start_matches('/').get(..3));
    starts.any(|start| MONTHS.iter().any(|month| start.eq_ignore_ascii_case(month)))
}
