//! Conversions between timestamps and Unix time. CEL itself converts only whole seconds.

use cel::common::types::{
    CelDouble, CelDuration, CelInt, CelTimestamp, DOUBLE_TYPE, TIMESTAMP_TYPE,
};
use cel::common::value::{CowVal, Val};
use cel::{DeclarationError, Env, ExecutionError};
use chrono::{DateTime, Datelike as _, SecondsFormat, Utc};

type CallResult<'b, 'v> = Result<CowVal<'b, 'v>, ExecutionError>;

pub(crate) fn extension(env: &mut Env) -> Result<(), DeclarationError> {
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
        (false, "timestamp" | "duration", 1)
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
