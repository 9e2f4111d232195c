//! Durations and sizes, which are always written with a unit.

use std::time::Duration;

/// Bytes in a kibibyte.
pub const KIB: u64 = 1024;
/// Bytes in a mebibyte.
pub const MIB: u64 = 1024 * KIB;
/// Bytes in a gibibyte.
pub const GIB: u64 = 1024 * MIB;
/// Milliseconds in a second.
pub const SECOND: u64 = 1000;
/// Milliseconds in a minute.
pub const MINUTE: u64 = 60 * SECOND;
/// Milliseconds in an hour.
pub const HOUR: u64 = 60 * MINUTE;
/// Milliseconds in a day.
pub const DAY: u64 = 24 * HOUR;
/// Milliseconds in 365 days, the longest duration that any key accepts.
pub const YEAR: u64 = 365 * DAY;

/// The units of a duration that messages name.
pub(super) const DURATION_UNITS: &str = "ms, s, m, h and d";

/// The reason why a string is not a duration or size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// The string is a bare number.
    #[error("the unit is missing")]
    Missing,
    /// The string is not a whole number followed by a known unit.
    #[error("not a valid {0}")]
    Malformed(&'static str),
    /// The value does not fit in 64 bits.
    #[error("the value is too large")]
    TooLarge,
    /// A duration has the unit `M`, `month` or `months`.
    #[error("months are not a unit, and minutes are written `m`")]
    Months,
}

/// The reason why a string is not a duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}; the units are {DURATION_UNITS}")]
pub struct DurationError(pub(super) UnitError);

/// Parses a duration such as `250ms`, `8s`, `7d` or `1h 30m`, in a file, a flag or a request.
///
/// # Errors
///
/// Fails if a unit is missing or unknown, or if the value overflows. Months are refused, because
/// `5M` is meant as minutes.
pub fn parse_duration(text: &str) -> Result<Duration, DurationError> {
    let mut units = text.split(|letter: char| !letter.is_alphabetic());
    if units.any(|unit| matches!(unit, "M" | "month" | "months")) {
        return Err(DurationError(UnitError::Months));
    }
    humantime::parse_duration(text).map_err(|error| {
        DurationError(match error {
            _ if text.parse::<f64>().is_ok() => UnitError::Missing,
            humantime::DurationError::NumberOverflow => UnitError::TooLarge,
            _ => UnitError::Malformed("duration"),
        })
    })
}

/// Formats milliseconds for [`parse_duration`], so with days as the largest unit.
pub(super) fn format_millis(millis: u64) -> String {
    let rest = humantime::format_duration(Duration::from_millis(millis % DAY));
    let days = match millis / DAY {
        0 => return rest.to_string(),
        1 => "1day".to_owned(),
        days => format!("{days}days"),
    };
    if millis.is_multiple_of(DAY) {
        days
    } else {
        format!("{days} {rest}")
    }
}

/// Parses a size such as `64B`, `64KiB` or `2GiB`. `KB`, `MB` and `GB` are powers of 1000.
///
/// # Errors
///
/// Fails if the unit is missing or unknown, or if the value overflows.
pub fn parse_size(text: &str) -> Result<u64, UnitError> {
    let text = text.trim();
    if text.parse::<f64>().is_ok() {
        return Err(UnitError::Missing);
    }
    let unit = text.trim_start_matches(|letter: char| letter.is_ascii_digit());
    let digits = &text[..text.len() - unit.len()];
    let factor = match unit.trim() {
        _ if digits.is_empty() => return Err(UnitError::Malformed("size")),
        "B" => 1,
        "KB" | "kB" => 1000,
        "KiB" => KIB,
        "MB" => 1_000_000,
        "MiB" => MIB,
        "GB" => 1_000_000_000,
        "GiB" => GIB,
        "TiB" => 1024 * GIB,
        _ => return Err(UnitError::Malformed("size")),
    };
    let number: u64 = digits.parse().or(Err(UnitError::TooLarge))?;
    number.checked_mul(factor).ok_or(UnitError::TooLarge)
}

/// Formats a size with the largest binary unit that divides it.
#[must_use]
pub fn format_size(bytes: u64) -> String {
    for (factor, unit) in [(GIB, "GiB"), (MIB, "MiB"), (KIB, "KiB")] {
        if bytes >= factor && bytes.is_multiple_of(factor) {
            return format!("{}{unit}", bytes / factor);
        }
    }
    format!("{bytes}B")
}
