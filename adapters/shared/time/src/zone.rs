//! Time zones and offsets.

use chrono::{DateTime, Datelike as _, FixedOffset, NaiveDateTime, Timelike as _, Utc};
use jiff::Timestamp;
use jiff::tz::{AmbiguousOffset, Offset, TimeZone, TimeZoneDatabase};

use crate::error::TimeError;

/// A time zone of the IANA database, or a fixed offset. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct Zone(TimeZone);

impl Zone {
    /// Reads a name such as `Europe/Berlin`, or an offset such as `+01:00`.
    ///
    /// # Errors
    /// Fails if `text` is neither.
    pub fn parse(text: &str) -> Result<Self, TimeError> {
        let zone = match parse_offset(text) {
            Some(seconds) => Offset::from_seconds(seconds).map(TimeZone::fixed),
            None => TimeZoneDatabase::bundled().get(text),
        };
        match zone {
            Ok(zone) if !zone.is_unknown() => Ok(Self(zone)),
            Ok(_) | Err(_) => Err(TimeError::UnknownZone),
        }
    }

    /// Returns `time` with the offset that the zone has at that instant.
    #[must_use]
    pub fn localize(&self, time: DateTime<Utc>) -> DateTime<FixedOffset> {
        let seconds = self.0.to_offset(timestamp(time)).seconds();
        match FixedOffset::east_opt(seconds) {
            Some(offset) => time.with_timezone(&offset),
            None => time.fixed_offset(),
        }
    }

    /// Returns whether the zone is called `abbreviation` at this instant.
    pub(crate) fn is_called(&self, abbreviation: &str, time: DateTime<Utc>) -> bool {
        let info = self.0.to_offset_info(timestamp(time));
        info.abbreviation().eq_ignore_ascii_case(abbreviation)
    }

    /// Returns the instants that a local time can mean. They differ only if the clocks repeat or
    /// skip that time.
    pub(crate) fn instants(&self, local: NaiveDateTime) -> Option<[DateTime<Utc>; 2]> {
        let civil = jiff::civil::DateTime::new(
            local.year().try_into().ok()?,
            local.month().try_into().ok()?,
            local.day().try_into().ok()?,
            local.hour().try_into().ok()?,
            local.minute().try_into().ok()?,
            local.second().try_into().ok()?,
            0,
        );
        let (before, after) = match self.0.to_ambiguous_timestamp(civil.ok()?).offset() {
            AmbiguousOffset::Unambiguous { offset } => (offset, offset),
            AmbiguousOffset::Gap { before, after } | AmbiguousOffset::Fold { before, after } => {
                (before, after)
            }
        };
        let instant = |offset: Offset| {
            let utc = local.checked_sub_offset(FixedOffset::east_opt(offset.seconds())?)?;
            Some(utc.and_utc())
        };
        Some([instant(before)?, instant(after)?])
    }
}

/// Converts an instant. jiff's range ends a day before the year 9999 does.
fn timestamp(time: DateTime<Utc>) -> Timestamp {
    Timestamp::from_second(time.timestamp()).unwrap_or(Timestamp::MAX)
}

/// Returns the seconds east of Greenwich for `+01:00`, `+0100` or `+01`. With a colon, the hour may
/// have one digit and no sign, as in CEL.
pub(crate) fn parse_offset(text: &str) -> Option<i32> {
    let unsigned = text.strip_prefix(['+', '-', '−']);
    let (hours, minutes) = match unsigned.unwrap_or(text).split_once(':') {
        Some(parts) => parts,
        None => match unsigned?.split_at_checked(2)? {
            (hours, "") => (hours, "00"),
            parts => parts,
        },
    };
    let mut digits = hours.bytes().chain(minutes.bytes());
    if hours.len() > 2 || minutes.len() != 2 || !digits.all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let hours: i32 = hours.parse().ok()?;
    let minutes: i32 = minutes.parse().ok()?;
    let sign = if text.starts_with(['-', '−']) {
        -1
    } else {
        1
    };
    (hours < 24 && minutes < 60).then_some(sign * (hours * 3600 + minutes * 60))
}
