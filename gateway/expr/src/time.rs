//! Conversions of timestamps from and to Unix time and local time. CEL itself converts only whole
//! seconds and RFC 3339.

use cel::common::types::{
    CelDouble, CelDuration, CelInt, CelString, CelTimestamp, DOUBLE_TYPE, STRING_TYPE,
    TIMESTAMP_TYPE,
};
use cel::common::value::{CowVal, Val};
use cel::{DeclarationError, Env, ExecutionError};
use chrono::format::StrftimeItems;
use chrono::{
    DateTime, Datelike as _, FixedOffset, NaiveDate, NaiveDateTime, NaiveTime, Offset as _,
    SecondsFormat, TimeZone as _, Utc,
};
use chrono_tz::Tz;

type CallResult<'b, 'v> = Result<CowVal<'b, 'v>, ExecutionError>;

/// The formats that `timestamp(text, zone)` reads.
const DEFAULT_FORMATS: [&str; 3] = ["%+", "%Y-%m-%dT%H:%M:%S%.f", "%Y-%m-%d %H:%M:%S%.f"];

pub(crate) fn extension(env: &mut Env) -> Result<(), DeclarationError> {
    let texts = |count| Vec::from_iter((0..count).map(|_| STRING_TYPE));
    env.add_overload("timestamp", "local", texts(2), from_local)?;
    env.add_overload("timestamp", "formatted", texts(3), from_local)?;
    env.add_member_overload("formatTime", "utc", TIMESTAMP_TYPE, texts(1), format_time)?;
    env.add_member_overload("formatTime", "local", TIMESTAMP_TYPE, texts(2), format_time)?;
    env.add_overload("timestamp", "seconds", vec![DOUBLE_TYPE], from_seconds)?;
    env.add_member_overload("unixMillis", "ms", TIMESTAMP_TYPE, vec![], unix::<1_000>)?;
    env.add_member_overload(
        "unixMicros",
        "us",
        TIMESTAMP_TYPE,
        vec![],
        unix::<1_000_000>,
    )?;
    env.add_member_overload(
        "unixNanos",
        "ns",
        TIMESTAMP_TYPE,
        vec![],
        unix::<1_000_000_000>,
    )
}

/// Returns whether this is a function or method for times with that many arguments.
pub(crate) fn exists(name: &str, is_method: bool, arguments: usize) -> bool {
    const FIELDS: [&str; 10] = [
        "getFullYear",
        "getMonth",
        "getDate",
        "getDayOfMonth",
        "getDayOfWeek",
        "getDayOfYear",
        "getHours",
        "getMinutes",
        "getSeconds",
        "getMilliseconds",
    ];
    match (is_method, name, arguments) {
        (false, "timestamp", 1..=3)
        | (false, "duration", 1)
        | (true, "formatTime", 1..=2)
        | (true, "unixMillis" | "unixMicros" | "unixNanos", 0) => true,
        _ => is_method && arguments <= 1 && FIELDS.contains(&name),
    }
}

/// Returns whether CEL allows this time. Its arithmetic can panic on others.
pub(crate) fn is_in_range(time: &DateTime<Utc>) -> bool {
    (1..=9999).contains(&time.year())
}

pub(crate) fn from_nanos(nanos: u64) -> CelTimestamp {
    let nanos = i64::try_from(nanos).unwrap_or(i64::MAX);
    DateTime::from_timestamp_nanos(nanos).fixed_offset().into()
}

/// Returns a timestamp in the format of RFC 3339, or a duration such as `1.5s`.
pub(crate) fn text(value: &dyn Val) -> Option<String> {
    if let Some(time) = value.downcast_ref::<CelTimestamp>() {
        let time = time.inner().to_utc();
        return Some(time.to_rfc3339_opts(SecondsFormat::AutoSi, true));
    }
    let duration = value.downcast_ref::<CelDuration>()?;
    Some(format!("{}s", duration.inner().as_seconds_f64()))
}

/// Rounds to microseconds, because a double has no more digits for a current time.
fn from_seconds<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let seconds = args[0].downcast_ref::<CelDouble>().map(|n| *n.inner());
    let micros = seconds
        .filter(|n| n.is_finite())
        .map(|n| (n * 1e6).round() as i64);
    let time = micros.and_then(DateTime::from_timestamp_micros);
    match time.filter(is_in_range) {
        Some(time) => Ok(CowVal::owned(CelTimestamp::from(time.fixed_offset()))),
        None => Err(ExecutionError::function_error(
            "timestamp",
            "timestamp out of range",
        )),
    }
}

fn unix<'b, 'v, const PER_SECOND: i64>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let units = args[0].downcast_ref::<CelTimestamp>().and_then(|time| {
        let nanos = i64::from(time.inner().timestamp_subsec_nanos());
        let whole = time.inner().timestamp().checked_mul(PER_SECOND)?;
        whole.checked_add(nanos / (1_000_000_000 / PER_SECOND))
    });
    match units {
        Some(units) => Ok(CowVal::owned(CelInt::from(units))),
        None => Err(ExecutionError::function_error(
            "unixNanos",
            "timestamp out of range",
        )),
    }
}

/// Returns whether `format` has only the placeholders of `strftime`.
pub(crate) fn is_format(format: &str) -> bool {
    StrftimeItems::new(format).parse().is_ok()
}

enum Zone {
    Named(Tz),
    Fixed(FixedOffset),
}

impl Zone {
    /// Reads a name such as `Europe/Berlin`, or an offset such as `+01:00`.
    fn parse(text: &str) -> Result<Self, ExecutionError> {
        let zone = text.parse().map(Self::Named);
        zone.or_else(|_| text.parse().map(Self::Fixed))
            .map_err(|_| ExecutionError::function_error("timezone", "unknown time zone"))
    }

    fn offset_at_utc(&self, time: &NaiveDateTime) -> FixedOffset {
        match self {
            Self::Named(zone) => zone.offset_from_utc_datetime(time).fix(),
            Self::Fixed(offset) => *offset,
        }
    }

    /// Returns the first instant with this local time. A time that the zone skips gets the offset
    /// from one side of the gap.
    fn resolve(&self, local: NaiveDateTime) -> Option<DateTime<FixedOffset>> {
        let first = match self {
            Self::Named(zone) => zone.offset_from_local_datetime(&local).earliest(),
            Self::Fixed(_) => None,
        };
        let offset = first.map_or_else(|| self.offset_at_utc(&local), |offset| offset.fix());
        local.and_local_timezone(offset).single()
    }

    /// Reads `text` as a local time, unless it has an offset of its own.
    fn read(&self, text: &str, format: &str) -> Option<DateTime<FixedOffset>> {
        DateTime::parse_from_str(text, format).ok().or_else(|| {
            let midnight = |date: NaiveDate| date.and_time(NaiveTime::MIN);
            let local = NaiveDateTime::parse_from_str(text, format)
                .or_else(|_| NaiveDate::parse_from_str(text, format).map(midnight));
            self.resolve(local.ok()?)
        })
    }
}

fn string<'a>(args: &'a [CowVal<'_, '_>], index: usize) -> Option<&'a str> {
    let text = args.get(index)?.downcast_ref::<CelString<'_>>()?;
    Some(text.inner())
}

/// Implements `timestamp(text, zone)` and `timestamp(text, format, zone)`.
fn from_local<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let zone = Zone::parse(string(&args, args.len() - 1).unwrap_or_default())?;
    let read = |format: &str| zone.read(string(&args, 0)?, format);
    let time = match args.len() {
        3 => string(&args, 1).and_then(read),
        _ => DEFAULT_FORMATS.into_iter().find_map(read),
    };
    match time.map(|time| time.to_utc()).filter(is_in_range) {
        Some(time) => Ok(CowVal::owned(CelTimestamp::from(time.fixed_offset()))),
        None => Err(ExecutionError::function_error(
            "timestamp",
            "the text is not a time in this format",
        )),
    }
}

/// Implements `time.formatTime(format)` and `time.formatTime(format, zone)`.
fn format_time<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let zone = Zone::parse(string(&args, 2).unwrap_or("UTC"))?;
    let format = string(&args, 1).unwrap_or_default();
    let mut text = String::new();
    let written = args[0].downcast_ref::<CelTimestamp>().and_then(|time| {
        let time = time.inner();
        let local = time.with_timezone(&zone.offset_at_utc(&time.naive_utc()));
        local.format(format).write_to(&mut text).ok()
    });
    match written {
        Some(()) => Ok(CowVal::owned(CelString::from(text))),
        None => Err(ExecutionError::function_error(
            "formatTime",
            "invalid format",
        )),
    }
}
