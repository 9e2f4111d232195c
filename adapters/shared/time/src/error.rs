//! The errors of reading a time. They are logged, so they do not quote the value.

/// The reason why a value is not a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TimeError {
    /// The text is not in the extended form of ISO 8601.
    #[error("the text is not a time such as 2026-01-31T10:00:00+01:00")]
    NotIso,
    /// The text is a local time, and no zone is known.
    #[error("the time has no offset")]
    NoOffset,
    /// The text does not fit the format, or a field is out of its range.
    #[error("the text is not a time in this format")]
    Mismatch,
    /// The fields of the format do not determine a time.
    #[error("the format lacks a part of the date or of the time of day")]
    Incomplete,
    /// The year lacks its century.
    #[error("the year does not have four digits; in a format, `%y` reads two")]
    ShortYear,
    /// The text has an abbreviation that the zone does not use.
    #[error("the text names a zone that is not UTC, GMT or the given zone at that time")]
    OtherZone,
    /// The zone is neither in the database nor an offset.
    #[error("unknown time zone")]
    UnknownZone,
    /// A number is NaN.
    #[error("the time is not a number")]
    NotNumber,
    /// The time is before the year 1.
    #[error("the time is before the year 1")]
    TooEarly,
    /// The time is after the year 9999.
    #[error(
        "the time is after the year 9999; a number counts seconds, so divide milliseconds by 1000.0"
    )]
    TooLate,
}

/// The reason why a format cannot read times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// A placeholder is not one of `strftime`.
    #[error("it has an unknown placeholder")]
    Placeholder,
    /// The hour could be in either half of the day.
    #[error("`%I` counts only 12 hours; add `%p` for AM or PM, or write `%H`")]
    TwelveHours,
    /// Unix seconds could contradict another field.
    #[error("`%s` is a whole time, so only a fraction or an offset may stand beside it")]
    UnixSecondsWithFields,
}
