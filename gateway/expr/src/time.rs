//! The functions for times. Those that read text or a zone replace the ones of CEL, so that
//! [`weida_time`] decides what they mean.

use std::cell::Cell;

use cel::common::functions::Function;
use cel::common::types::{
    CelDouble, CelDuration, CelInt, CelString, CelTimestamp, DOUBLE_TYPE, DURATION_TYPE, INT_TYPE,
    STRING_TYPE, TIMESTAMP_TYPE,
};
use cel::common::value::{CowVal, Val};
use cel::{DeclarationError, Env, ExecutionError};
use chrono::format::StrftimeItems;
use chrono::{DateTime, Datelike as _, FixedOffset, SecondsFormat, Timelike as _, Utc};
use weida_time::{Reading, TimeError, Zone};

type CallResult<'b, 'v> = Result<CowVal<'b, 'v>, ExecutionError>;

const TIMESTAMP: &str = "@timestamp";
/// Replaces `duration`. It is declared in `functions`, which can call the original.
pub(crate) const DURATION: &str = "@duration";

/// The replacements of the methods that return a field of a time in a zone.
const FIELDS: [(&str, Function); 10] = [
    ("@getFullYear", |args| {
        field(&args, |time| time.year().into())
    }),
    ("@getMonth", |args| {
        field(&args, |time| time.month0().into())
    }),
    ("@getDate", |args| field(&args, |time| time.day().into())),
    ("@getDayOfMonth", |args| {
        field(&args, |time| time.day0().into())
    }),
    ("@getDayOfWeek", |args| {
        field(&args, |time| time.weekday().num_days_from_sunday().into())
    }),
    ("@getDayOfYear", |args| {
        field(&args, |time| time.ordinal0().into())
    }),
    ("@getHours", |args| field(&args, |time| time.hour().into())),
    ("@getMinutes", |args| {
        field(&args, |time| time.minute().into())
    }),
    ("@getSeconds", |args| {
        field(&args, |time| time.second().into())
    }),
    ("@getMilliseconds", |args| {
        field(&args, |time| time.timestamp_subsec_millis().into())
    }),
];

thread_local! {
    /// The `received_at` of the running expression, in nanoseconds. The interpreter passes no state
    /// to functions.
    static ARRIVAL: Cell<u64> = const { Cell::new(0) };
}

pub(crate) fn extension(env: &mut Env) -> Result<(), DeclarationError> {
    let texts = |count| Vec::from_iter((0..count).map(|_| STRING_TYPE));
    env.add_overload(TIMESTAMP, "iso", texts(1), from_text)?;
    env.add_overload(TIMESTAMP, "local", texts(2), from_local)?;
    env.add_overload(TIMESTAMP, "formatted", texts(3), from_local)?;
    for (id, number) in [("int", INT_TYPE), ("double", DOUBLE_TYPE)] {
        env.add_overload(TIMESTAMP, id, vec![number], from_seconds)?;
    }
    for (name, same) in [(TIMESTAMP, TIMESTAMP_TYPE), (DURATION, DURATION_TYPE)] {
        env.add_overload(name, "same", vec![same], |mut args| Ok(args.swap_remove(0)))?;
    }
    for (name, function) in FIELDS {
        env.add_member_overload(name, "local", TIMESTAMP_TYPE, texts(1), function)?;
    }
    env.add_member_overload("formatTime", "utc", TIMESTAMP_TYPE, texts(1), format_time)?;
    env.add_member_overload("formatTime", "local", TIMESTAMP_TYPE, texts(2), format_time)?;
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

/// Returns the function that replaces one of CEL. Without a zone, CEL's methods use the offset of
/// the timestamp, which is always zero here.
pub(crate) fn replacement(name: &str, arguments: usize) -> Option<&'static str> {
    if arguments == 0 {
        return None;
    }
    let mut names = FIELDS
        .iter()
        .map(|(name, _)| *name)
        .chain([TIMESTAMP, DURATION]);
    names.find(|own| own[1..] == *name)
}

/// Runs `evaluate` for a message that has arrived at these nanoseconds since the Unix epoch.
pub(crate) fn with_arrival<T>(nanos: u64, evaluate: impl FnOnce() -> T) -> T {
    ARRIVAL.set(nanos);
    let result = evaluate();
    ARRIVAL.set(0);
    result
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

/// Returns whether `format` has only the placeholders of `strftime`.
pub(crate) fn is_format(format: &str) -> bool {
    StrftimeItems::new(format).parse().is_ok()
}

/// Returns whether all of `text` is numbers with units, between which there may be white space.
pub(crate) fn is_duration(text: &str) -> bool {
    const UNITS: [&str; 6] = ["ms", "us", "ns", "h", "m", "s"];

    let mut rest = text;
    while let Some(at) = rest.find(['h', 'm', 's', 'u', 'n']) {
        let (number, tail) = rest.split_at(at);
        match UNITS.iter().find_map(|unit| tail.strip_prefix(unit)) {
            Some(next) if number.trim().parse::<f64>().is_ok() => rest = next,
            Some(_) | None => return false,
        }
    }
    rest.trim().is_empty() || text == "0"
}

pub(crate) fn string<'a>(args: &'a [CowVal<'_, '_>], index: usize) -> Option<&'a str> {
    let text = args.get(index)?.downcast_ref::<CelString<'_>>()?;
    Some(text.inner())
}

/// Returns the receiver of a method for timestamps.
fn receiver(args: &[CowVal<'_, '_>]) -> DateTime<Utc> {
    let time = args[0].downcast_ref::<CelTimestamp>();
    time.map_or(DateTime::UNIX_EPOCH, |time| time.inner().to_utc())
}

fn zone(args: &[CowVal<'_, '_>], index: usize) -> Result<Zone, ExecutionError> {
    let zone = Zone::parse(string(args, index).unwrap_or("UTC"));
    zone.map_err(|error| ExecutionError::function_error("timezone", error))
}

fn timestamp<'b, 'v>(time: Result<DateTime<Utc>, TimeError>) -> CallResult<'b, 'v> {
    let error = match time {
        Ok(time) => return Ok(CowVal::owned(CelTimestamp::from(time.fixed_offset()))),
        Err(error) => error,
    };
    let advice = match error {
        TimeError::NoOffset => "; add its zone, as in `timestamp(text, \"Europe/Berlin\")`",
        TimeError::NotIso => {
            "; write `timestamp(text, format, zone)`, or `timestamp(double(text))` for Unix seconds"
        }
        _ => "",
    };
    let message = format_args!("{error}{advice}");
    Err(ExecutionError::function_error("timestamp", message))
}

fn from_seconds<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let whole = args[0].downcast_ref::<CelInt>().map(|n| *n.inner() as f64);
    let seconds = whole.or_else(|| args[0].downcast_ref::<CelDouble>().map(|n| *n.inner()));
    timestamp(weida_time::from_unix_seconds(seconds.unwrap_or(f64::NAN)))
}

fn from_text<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let text = string(&args, 0).unwrap_or_default();
    timestamp(Reading::iso(text).and_then(Reading::instant))
}

/// Implements `timestamp(text, zone)` and `timestamp(text, format, zone)`.
fn from_local<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let zone = zone(&args, args.len() - 1)?;
    let text = string(&args, 0).unwrap_or_default();
    let reading = match args.len() {
        3 => Reading::with_format(text, string(&args, 1).unwrap_or_default()),
        _ => Reading::iso(text),
    };
    let received_at = from_nanos(ARRIVAL.get()).inner().to_utc();
    timestamp(reading.and_then(|reading| reading.instant_in(&zone, received_at)))
}

fn field<'b, 'v>(
    args: &[CowVal<'b, 'v>],
    select: fn(&DateTime<FixedOffset>) -> i64,
) -> CallResult<'b, 'v> {
    let local = zone(args, 1)?.localize(receiver(args));
    Ok(CowVal::owned(CelInt::from(select(&local))))
}

fn unix<'b, 'v, const PER_SECOND: i64>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let time = receiver(&args);
    let fraction = i64::from(time.timestamp_subsec_nanos()) / (1_000_000_000 / PER_SECOND);
    let whole = time.timestamp().checked_mul(PER_SECOND);
    match whole.and_then(|whole| whole.checked_add(fraction)) {
        Some(units) => Ok(CowVal::owned(CelInt::from(units))),
        None => Err(ExecutionError::function_error(
            "unixNanos",
            "timestamp out of range",
        )),
    }
}

/// Implements `time.formatTime(format)` and `time.formatTime(format, zone)`.
fn format_time<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let local = zone(&args, 2)?.localize(receiver(&args));
    let format = string(&args, 1).unwrap_or_default();
    let mut text = String::new();
    match local.format(format).write_to(&mut text) {
        Ok(()) => Ok(CowVal::owned(CelString::from(text))),
        Err(_) => Err(ExecutionError::function_error(
            "formatTime",
            "invalid format",
        )),
    }
}
