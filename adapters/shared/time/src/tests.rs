//! `compat-tests/tests/second_tier/postgres/times.rs` sends times to every place that reads one.

use chrono::{DateTime, SecondsFormat, Utc};

use crate::{FormatError, Reading, TimeError, Zone, check_format, from_unix_seconds};

fn instant(text: &str) -> DateTime<Utc> {
    DateTime::parse_from_rfc3339(text).unwrap().to_utc()
}

fn assert_time(
    found: Result<DateTime<Utc>, TimeError>,
    expected: Result<&str, TimeError>,
    of: &str,
) {
    let found = found.map(|time| time.to_rfc3339_opts(SecondsFormat::AutoSi, true));
    assert_eq!(found, expected.map(str::to_owned), "{of}");
}

#[test]
fn iso_text_needs_a_clear_offset() {
    const TIME: Result<&str, TimeError> = Ok("2026-03-04T05:06:07Z");
    for (text, expected) in [
        ("2026-03-04T06:06:07+01:00", TIME),
        ("2026-03-04T06:06:07+0100", TIME),
        ("2026-03-04T06:06:07+01", TIME),
        ("2026-03-04 01:36:07 -0330", TIME),
        (" 2026-03-04 05:06:07 UTC\r\n", TIME),
        ("2026-03-04T05:06Z", Ok("2026-03-04T05:06:00Z")),
        ("2026-03-04T06:06:07.75+01", Ok("2026-03-04T05:06:07.750Z")),
        ("0001-01-01T00:00:00Z", Ok("0001-01-01T00:00:00Z")),
        ("0001-01-01T00:00:00+01:00", Err(TimeError::TooEarly)),
        ("2026-03-04T05:06:07", Err(TimeError::NoOffset)),
        ("2026-03-04T05:06:07 01:00", Err(TimeError::NotIso)),
        ("2026-03-04T05:06:07+100", Err(TimeError::NotIso)),
        ("2026-03-04T05:06:07+01:00x", Err(TimeError::NotIso)),
        ("2026-03-04T05:06:07 CST", Err(TimeError::NotIso)),
        ("2026-02-30T05:06:07Z", Err(TimeError::NotIso)),
        ("26-03-04T05:06:07Z", Err(TimeError::NotIso)),
    ] {
        assert_time(
            Reading::iso(text).and_then(Reading::instant),
            expected,
            text,
        );
    }
}

#[test]
fn format_reads_every_field_or_fails() {
    use TimeError::{Incomplete, Mismatch, OtherZone, ShortYear, TooLate};

    let berlin = Zone::parse("Europe/Berlin").unwrap();
    for (format, text, expected) in [
        (
            "%F %T.%f",
            "2026-03-04 06:06:07.750000",
            Ok("2026-03-04T05:06:07.750Z"),
        ),
        (
            "%F %T,%f",
            "2026-03-04 06:06:07,05",
            Ok("2026-03-04T05:06:07.050Z"),
        ),
        (
            "%F %T.%f",
            "2026-03-04 06:06:07.1234567891",
            Ok("2026-03-04T05:06:07.123456789Z"),
        ),
        (
            "%F %T%.3f",
            "2026-03-04 06:06:07.750",
            Ok("2026-03-04T05:06:07.750Z"),
        ),
        ("%F %H", "2026-03-04 17", Ok("2026-03-04T16:00:00Z")),
        ("%F %I %p", "2026-03-04 5 PM", Ok("2026-03-04T16:00:00Z")),
        ("%F", "2026-03-04", Ok("2026-03-03T23:00:00Z")),
        ("%F %z", "2026-03-04 -0200", Ok("2026-03-04T02:00:00Z")),
        ("%F %M", "2026-03-04 17", Err(Incomplete)),
        ("%b %d %T", "Mar 04 05:06:07", Err(Incomplete)),
        ("%F %H", "2026-03-04 24", Err(Mismatch)),
        ("%F", "2026-03-04 17", Err(Mismatch)),
        ("%d.%m.%Y", "04.03.26", Err(ShortYear)),
        ("%d.%m.%y", "04.03.26", Ok("2026-03-03T23:00:00Z")),
        ("%Y%m%d%H%M", "202603040606", Ok("2026-03-04T05:06:00Z")),
        (
            "%F %R %Z",
            "2026-03-04 05:06 UTC",
            Ok("2026-03-04T05:06:00Z"),
        ),
        (
            "%F %R %Z",
            "2026-07-04 05:06 GMT",
            Ok("2026-07-04T05:06:00Z"),
        ),
        (
            "%F %R %Z",
            "2026-10-25 02:30 CEST",
            Ok("2026-10-25T00:30:00Z"),
        ),
        (
            "%F %R %Z",
            "2026-10-25 02:30 CET",
            Ok("2026-10-25T01:30:00Z"),
        ),
        ("%F %R %Z", "2026-03-04 05:06 EST", Err(OtherZone)),
        ("%F %R %Z", "2026-03-04 05:06 GMT+0100", Err(OtherZone)),
        (
            "%F %R %z %Z",
            "2026-03-04 05:06 +0800 CST",
            Ok("2026-03-03T21:06:00Z"),
        ),
        ("%s", "1767225600", Ok("2026-01-01T00:00:00Z")),
        (
            "%s.%f %z",
            "1767225600.5 +0100",
            Ok("2026-01-01T00:00:00.500Z"),
        ),
        ("%s", "1767225600123", Err(TooLate)),
    ] {
        assert_eq!(check_format(format), Ok(()));
        let reading = Reading::with_format(text, format);
        let found = reading.and_then(|reading| reading.instant_in(&berlin, DateTime::UNIX_EPOCH));
        assert_time(found, expected, text);
    }
}

#[test]
fn ambiguous_format_is_rejected() {
    for (format, expected) in [
        ("%Q", FormatError::Placeholder),
        ("%F %I:%M", FormatError::TwelveHours),
        ("%F %l:%M", FormatError::TwelveHours),
        ("%F %s", FormatError::UnixSecondsWithFields),
        ("%s %b", FormatError::UnixSecondsWithFields),
    ] {
        assert_eq!(check_format(format), Err(expected), "{format}");
    }
}

#[test]
fn repeated_or_skipped_time_is_the_one_nearest_to_its_arrival() {
    let berlin = Zone::parse("Europe/Berlin").unwrap();
    for (text, received_at, expected) in [
        (
            "2026-10-25T02:30:00",
            "2026-10-25T00:30:01Z",
            "2026-10-25T00:30:00Z",
        ),
        (
            "2026-10-25T02:30:00",
            "2026-10-25T01:29:58Z",
            "2026-10-25T01:30:00Z",
        ),
        (
            "2026-10-25T01:30:00",
            "2026-10-25T01:30:00Z",
            "2026-10-24T23:30:00Z",
        ),
        (
            "2026-03-29T02:30:00",
            "2026-03-29T01:30:01Z",
            "2026-03-29T01:30:00Z",
        ),
    ] {
        let reading = Reading::iso(text).unwrap();
        assert_time(
            reading.instant_in(&berlin, instant(received_at)),
            Ok(expected),
            text,
        );
    }
}

#[test]
fn zones_have_the_rules_of_2026() {
    for (zone, time, offset) in [
        ("America/Vancouver", "2026-01-09T20:00:00Z", "-08:00"),
        ("America/Vancouver", "2027-01-09T20:00:00Z", "-07:00"),
        ("America/Edmonton", "2027-01-09T20:00:00Z", "-06:00"),
        ("Africa/Casablanca", "2027-01-09T20:00:00Z", "+00:00"),
        ("Asia/Tokyo", "9999-12-31T12:00:00Z", "+09:00"),
        ("UTC", "2026-01-01T00:00:00Z", "+00:00"),
        ("-00:30", "2026-01-01T00:00:00Z", "-00:30"),
        ("2:00", "2026-01-01T00:00:00Z", "+02:00"),
    ] {
        let local = Zone::parse(zone).unwrap().localize(instant(time));
        assert_eq!(local.offset().to_string(), offset, "{zone}");
    }
    for zone in ["", "CST", "Europe/Berln", "Etc/Unknown", "+24:00", "0100"] {
        assert_eq!(
            Zone::parse(zone).err(),
            Some(TimeError::UnknownZone),
            "{zone}"
        );
    }
}

#[test]
fn numbers_are_seconds_up_to_the_year_9999() {
    for (seconds, expected) in [
        (1_767_225_600.123, Ok("2026-01-01T00:00:00.123Z")),
        (-0.5, Ok("1969-12-31T23:59:59.500Z")),
        (253_402_300_799.0, Ok("9999-12-31T23:59:59Z")),
        (1_767_225_600_123.0, Err(TimeError::TooLate)),
        (f64::INFINITY, Err(TimeError::TooLate)),
        (f64::NEG_INFINITY, Err(TimeError::TooEarly)),
        (f64::NAN, Err(TimeError::NotNumber)),
    ] {
        assert_time(from_unix_seconds(seconds), expected, &seconds.to_string());
    }
}
