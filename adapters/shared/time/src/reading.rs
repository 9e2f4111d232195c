//! Turns text and numbers into instants.

use chrono::format::{ParseErrorKind, ParseResult, Parsed};
use chrono::{DateTime, Datelike as _, NaiveDateTime, Utc};

use crate::error::TimeError;
use crate::format::Fields;
use crate::zone::{Zone, parse_offset};

const UTC_NAMES: [&str; 3] = ["Z", "UTC", "GMT"];
const LAST_YEAR: i32 = 9999;

/// A time as its text gives it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reading<'a> {
    /// A time with an offset.
    Instant(DateTime<Utc>),
    /// A time without an offset.
    Local {
        /// The date and the time of day.
        time: NaiveDateTime,
        /// The text's name for its zone, such as `CET`, or an empty one.
        abbreviation: &'a str,
    },
}

impl<'a> Reading<'a> {
    /// Reads RFC 3339, and the similar forms that devices send: with a space for the `T`, without
    /// seconds, and with the offset as `+0100`, `+01`, `UTC`, `GMT` or nothing.
    ///
    /// # Errors
    /// Fails for any other text.
    pub fn iso(text: &'a str) -> Result<Self, TimeError> {
        if let Ok(time) = DateTime::parse_from_rfc3339(text) {
            return Ok(Self::Instant(time.to_utc()));
        }
        Self::relaxed_iso(text.trim()).map_err(|_| TimeError::NotIso)
    }

    fn relaxed_iso(text: &'a str) -> Result<Self, TimeError> {
        let mut fields = Fields::default();
        let rest = fields.read(text, "%Y-%m-%d")?;
        let rest = rest.strip_prefix(['T', 't', ' ']);
        let mut rest = fields.read(rest.ok_or(TimeError::Mismatch)?, "%H:%M")?;
        if rest.starts_with(':') {
            rest = fields.read(rest, ":%S%.f")?;
        }
        let rest = rest.trim_start();
        if is_utc(rest) {
            fields.abbreviation = rest;
        } else if !rest.is_empty() {
            // A form or a query turns an unescaped `+` into a space, but the sign is not guessed.
            let is_signed = !rest.starts_with(|char: char| char.is_ascii_digit());
            match parse_offset(rest) {
                Some(seconds) if is_signed => checked(fields.parsed.set_offset(seconds.into()))?,
                Some(_) | None => return Err(TimeError::Mismatch),
            }
        }
        Self::from_fields(fields)
    }

    /// Reads `text` by a format that has passed [`check_format`](crate::check_format). A date
    /// without a time of day means its start, and so does an hour without minutes.
    ///
    /// # Errors
    /// Fails if the text does not fit the format.
    pub fn with_format(text: &'a str, format: &str) -> Result<Self, TimeError> {
        let mut fields = Fields::default();
        if !fields.read(text, format)?.is_empty() {
            return Err(TimeError::Mismatch);
        }
        Self::from_fields(fields)
    }

    fn from_fields(fields: Fields<'a>) -> Result<Self, TimeError> {
        let mut parsed = fields.parsed;
        if parsed.timestamp().is_some() {
            // Every field is in range except for a time in the far future.
            let time = parsed.to_datetime().map_err(|_| TimeError::TooLate)?;
            return Ok(Self::Instant(time.to_utc()));
        }
        checked(complete_time_of_day(&mut parsed))?;
        if parsed.offset().is_some() {
            return Ok(Self::Instant(checked(parsed.to_datetime())?.to_utc()));
        }
        let time = checked(parsed.to_naive_datetime_with_offset(0))?;
        let abbreviation = fields.abbreviation;
        if is_utc(abbreviation) {
            Ok(Self::Instant(time.and_utc()))
        } else {
            Ok(Self::Local { time, abbreviation })
        }
    }

    /// Returns the instant of a time that has an offset.
    ///
    /// # Errors
    /// Fails for a local time, and outside the years 1 to 9999.
    pub fn instant(self) -> Result<DateTime<Utc>, TimeError> {
        match self {
            Self::Instant(time) => within_range(time),
            Self::Local { .. } => Err(TimeError::NoOffset),
        }
    }

    /// Returns the instant, with `zone` for a local time.
    ///
    /// If the clocks repeat or skip that time, the offsets before and after their change give two
    /// instants. Unless the text's abbreviation decides, the one nearest to `received_at` is taken.
    ///
    /// # Errors
    /// Fails if the text names another zone, and outside the years 1 to 9999.
    pub fn instant_in(
        self,
        zone: &Zone,
        received_at: DateTime<Utc>,
    ) -> Result<DateTime<Utc>, TimeError> {
        let Self::Local { time, abbreviation } = self else {
            return self.instant();
        };
        within_range(time.and_utc())?;
        let instants = zone.instants(time).ok_or(TimeError::Mismatch)?;
        let nearest = instants
            .into_iter()
            .filter(|instant| abbreviation.is_empty() || zone.is_called(abbreviation, *instant))
            .min_by_key(|instant| instant.timestamp().abs_diff(received_at.timestamp()));
        within_range(nearest.ok_or(TimeError::OtherZone)?)
    }
}

fn is_utc(name: &str) -> bool {
    UTC_NAMES.iter().any(|utc| utc.eq_ignore_ascii_case(name))
}

/// Sets the minute, and then the hour, to zero if the text has no smaller unit.
fn complete_time_of_day(parsed: &mut Parsed) -> ParseResult<()> {
    if parsed.minute().or_else(|| parsed.second()).is_some() {
        return Ok(());
    }
    parsed.set_minute(0)?;
    if parsed.hour_mod_12().is_none() && parsed.hour_div_12().is_none() {
        parsed.set_hour(0)?;
    }
    Ok(())
}

fn checked<T>(result: ParseResult<T>) -> Result<T, TimeError> {
    result.map_err(|error| match error.kind() {
        ParseErrorKind::NotEnough => TimeError::Incomplete,
        _ => TimeError::Mismatch,
    })
}

/// Converts seconds since the Unix epoch. Rounds to microseconds, because a double has no more
/// digits for a current time.
///
/// # Errors
/// Fails for NaN, and outside the years 1 to 9999.
pub fn from_unix_seconds(seconds: f64) -> Result<DateTime<Utc>, TimeError> {
    if seconds.is_nan() {
        return Err(TimeError::NotNumber);
    }
    // The product of a distant time and a million would not be exact as a double.
    let whole = (seconds.trunc() as i64).saturating_mul(1_000_000);
    let micros = whole.saturating_add((seconds.fract() * 1e6).round() as i64);
    match DateTime::from_timestamp_micros(micros) {
        Some(time) => within_range(time),
        None if seconds < 0.0 => Err(TimeError::TooEarly),
        None => Err(TimeError::TooLate),
    }
}

/// Returns whether a time is in the years 1 to 9999, which CEL and RFC 3339 can express.
#[must_use]
pub fn is_in_range(time: DateTime<Utc>) -> bool {
    within_range(time).is_ok()
}

fn within_range(time: DateTime<Utc>) -> Result<DateTime<Utc>, TimeError> {
    match time.year() {
        ..1 => Err(TimeError::TooEarly),
        1..=LAST_YEAR => Ok(time),
        _ => Err(TimeError::TooLate),
    }
}
