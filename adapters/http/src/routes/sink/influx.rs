//! Converts a message to points in the batch format `influx`.

use bytes::Bytes;
use serde_json::Value;
use weida_engine::adapter::PayloadEncoder;
use weida_engine::message::json;
use weida_engine::message::names::TEXT;
use weida_engine::{DropCause, Envelope, NameRejected, Route, Template};
use weida_time::{Reading, TimeError};

use crate::codec::line_protocol::{self, InvalidLine, KeysTooLong, Precision};
use crate::config::broker::{BatchConfig, BatchFormat};

/// The keys of a point may have this multiple of the payload's size, plus [`FREE_KEY_BYTES`].
const KEY_BYTES_PER_PAYLOAD_BYTE: usize = 16;
const FREE_KEY_BYTES: usize = 64 << 10;

/// The reason why a message cannot be written as points.
#[derive(Debug, thiserror::Error)]
enum PointError {
    #[error(transparent)]
    Template(#[from] NameRejected),
    #[error("the payload is not UTF-8; decode it with `transform`")]
    NotText,
    #[error("cannot read the payload as JSON: {0}")]
    Json(serde_json::Error),
    #[error(transparent)]
    Line(#[from] InvalidLine),
    #[error(transparent)]
    Keys(#[from] KeysTooLong),
    #[error("`batch.measurement` is empty for this message")]
    NoMeasurement,
    #[error("cannot read `batch.time`: {0}; convert it with `timestamp()`")]
    Time(#[from] TimeError),
    #[error("`batch.time` is outside the years 1678 to 2261, which line protocol can express")]
    TimeRange,
}

impl From<PointError> for NameRejected {
    fn from(error: PointError) -> Self {
        let cause = match &error {
            PointError::Template(rejected) => rejected.cause,
            PointError::NoMeasurement => DropCause::BadName,
            PointError::Keys(_) => DropCause::TooLarge,
            PointError::NotText
            | PointError::Json(_)
            | PointError::Line(_)
            | PointError::Time(_)
            | PointError::TimeRange => DropCause::BadPayload,
        };
        let reason = format!("cannot write line protocol: {error}");
        Self { cause, reason }
    }
}

/// The conversion of one route's messages.
#[derive(Debug, PartialEq)]
pub(crate) struct InfluxEncoder {
    measurement: Option<Template>,
    /// Sorted by key, as InfluxDB prefers them.
    tags: Vec<(String, Template)>,
    time: Option<Template>,
    precision: Precision,
    /// Whether a payload may be line protocol, and so name its own measurement and tags.
    accepts_lines: bool,
}

impl InfluxEncoder {
    /// Returns `None` for another format, and for a template that `check` rejects.
    pub(crate) fn new(batch: &BatchConfig, precision: Precision) -> Option<Self> {
        if batch.format != BatchFormat::Influx {
            return None;
        }
        let parse = |text: &str| Template::parse(text, &TEXT);
        let tags = match &batch.tags {
            Some(tags) => {
                let tags = tags.iter();
                tags.map(|(key, text)| Some((key.clone(), parse(text).ok()?)))
                    .collect::<Option<_>>()?
            }
            None => vec![("topic".to_owned(), parse("{topic}").ok()?)],
        };
        Some(Self {
            measurement: batch.measurement.as_deref().map(parse).transpose().ok()?,
            tags,
            time: batch.time.as_deref().map(parse).transpose().ok()?,
            precision,
            accepts_lines: batch.measurement.is_none() && batch.tags.is_none(),
        })
    }

    /// Returns the lines for a message, which may be none.
    fn lines(&self, route: &Route, envelope: &Envelope) -> Result<String, PointError> {
        let text = json::text(&envelope.payload).ok_or(PointError::NotText)?;
        let text = text.trim_ascii();
        let value = match parse_json(text) {
            Ok(value) => value,
            Err(error) if text.starts_with('{') || text.starts_with("[{") => {
                return Err(PointError::Json(error));
            }
            Err(_) if self.accepts_lines && text.contains('=') => {
                let timestamp = self.timestamp(route, envelope)?;
                return Ok(line_protocol::stamp(text, timestamp)?);
            }
            // The deletion of a retained message has no value.
            Err(_) if text.is_empty() => Value::Null,
            // JSON lacks some spellings of numbers, such as `+5` and `.5`.
            Err(_) => text
                .parse::<f64>()
                .map_or_else(|_| text.into(), Value::from),
        };
        let tags = self.tags.iter().map(|(key, _)| key.as_str());
        let max_key_bytes = FREE_KEY_BYTES + text.len().saturating_mul(KEY_BYTES_PER_PAYLOAD_BYTE);
        let fields = line_protocol::fields(&value, tags, max_key_bytes)?;
        if fields.is_empty() {
            return Ok(fields);
        }
        let series = self.series(route, envelope)?;
        let timestamp = self.timestamp(route, envelope)?;
        Ok(format!("{series} {fields} {timestamp}\n"))
    }

    fn series(&self, route: &Route, envelope: &Envelope) -> Result<String, PointError> {
        let measurement = match &self.measurement {
            Some(template) => route.render_text(template, envelope)?,
            None => route.id.as_str().to_owned(),
        };
        if measurement.is_empty() {
            return Err(PointError::NoMeasurement);
        }
        let mut series = String::new();
        line_protocol::write_measurement(&measurement, &mut series);
        for (key, template) in &self.tags {
            line_protocol::write_tag(key, &route.render_text(template, envelope)?, &mut series);
        }
        Ok(series)
    }

    fn timestamp(&self, route: &Route, envelope: &Envelope) -> Result<i64, PointError> {
        let Some(template) = &self.time else {
            return Ok(self.precision.arrival(envelope.time_or_arrival_nanos()));
        };
        let nanos = parse_time(&route.render_text(template, envelope)?)?;
        Ok(self.precision.timestamp(nanos))
    }
}

impl PayloadEncoder for InfluxEncoder {
    fn encode(&self, route: &Route, envelope: &Envelope) -> Result<Option<Bytes>, NameRejected> {
        let mut lines = self.lines(route, envelope)?;
        // The batch adds the last line break.
        Ok(lines.pop().map(|_| lines.into()))
    }
}

fn parse_json(text: &str) -> Result<Value, serde_json::Error> {
    serde_json::from_str(text).or_else(|error| match json::replace_non_finite(text, "null") {
        Some(finite) => serde_json::from_str(&finite),
        None => Err(error),
    })
}

/// Converts a time with an offset, or Unix seconds, to nanoseconds since the Unix epoch.
fn parse_time(text: &str) -> Result<i64, PointError> {
    let time = match text.trim().parse() {
        Ok(seconds) => weida_time::from_unix_seconds(seconds)?,
        Err(_) => Reading::iso(text)?.instant()?,
    };
    time.timestamp_nanos_opt().ok_or(PointError::TimeRange)
}
