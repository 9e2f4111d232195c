//! The figures of one topic's readings in one period.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::value::RawValue;
use weida_engine::message::json;

/// The field of a reading that is a bare number.
const BARE_NUMBER: &str = "value";
/// 2^53, up to which a double holds every integer.
const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;
/// The memory of a field without its name and its newest value.
const FIELD_BYTES: usize = 176;
/// The most text that a number has in a summary, with the punctuation of its field.
const NUMBER_TEXT_BYTES: usize = 28;

/// The top-level fields of a payload that has a number among them.
#[derive(Debug)]
pub(in crate::route) struct Reading<'a>(Vec<ReadingField<'a>>);

#[derive(Debug)]
struct ReadingField<'a> {
    name: Cow<'a, str>,
    value: &'a RawValue,
    number: Option<f64>,
}

/// The name of a field, which is borrowed unless it has an escape.
#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

struct ObjectVisitor;

impl<'de> Visitor<'de> for ObjectVisitor {
    type Value = Vec<ReadingField<'de>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<M: MapAccess<'de>>(self, mut object: M) -> Result<Self::Value, M::Error> {
        let mut fields = Vec::with_capacity(16);
        while let Some((Name(name), value)) = object.next_entry()? {
            fields.push(ReadingField::new(name, value));
        }
        Ok(fields)
    }
}

impl<'a> ReadingField<'a> {
    fn new(name: Cow<'a, str>, value: &'a RawValue) -> Self {
        // No other JSON value has the syntax of a number.
        let number = value.get().parse::<f64>().ok();
        Self {
            name,
            value,
            number: number.filter(|number| number.is_finite()),
        }
    }
}

impl<'a> Reading<'a> {
    /// Returns `None` unless `payload` is a number, or a JSON object with a number as a field. It may
    /// have the deviations that expressions accept. `repaired` is the place for a text without NaN.
    ///
    /// # Errors
    /// Fails if the payload starts like an object, and is none.
    pub(in crate::route) fn parse(
        payload: &'a [u8],
        repaired: &'a mut Option<String>,
    ) -> Result<Option<Self>, InvalidObject> {
        let fields = match json::text(payload) {
            Some(text) if text.trim_ascii_start().starts_with('{') => match object(text) {
                Ok(fields) => fields,
                Err(error) => {
                    let finite = json::replace_non_finite(text, "null").ok_or(error)?;
                    object(repaired.insert(finite))?
                }
            },
            Some(text) => match serde_json::from_str(text) {
                Ok(value) => vec![ReadingField::new(BARE_NUMBER.into(), value)],
                // Sensors also write `+21.5`, `05` and `.5`, which JSON does not allow.
                Err(_) => match text.trim_ascii().parse::<f64>() {
                    Ok(number) if number.is_finite() => {
                        let value = serde_json::from_str(repaired.insert(number.to_string()))?;
                        vec![ReadingField::new(BARE_NUMBER.into(), value)]
                    }
                    Ok(_) | Err(_) => Vec::new(),
                },
            },
            None if payload.starts_with(b"{\"") => return Err(InvalidObject::NotUtf8),
            None => Vec::new(),
        };
        let has_number = fields.iter().any(|field| field.number.is_some());
        Ok(has_number.then_some(Self(fields)))
    }
}

fn object(text: &str) -> Result<Vec<ReadingField<'_>>, serde_json::Error> {
    let mut parser = serde_json::Deserializer::from_str(text);
    let fields = parser.deserialize_map(ObjectVisitor)?;
    parser.end()?;
    Ok(fields)
}

/// The error for a payload that may have numbers which cannot be read.
#[derive(Debug, thiserror::Error)]
pub(in crate::route) enum InvalidObject {
    #[error("it is not UTF-8")]
    NotUtf8,
    #[error(transparent)]
    Syntax(#[from] serde_json::Error),
}

/// The figures of some readings.
#[derive(Debug, Default)]
pub(super) struct Totals {
    count: u64,
    /// In the order of their first appearance.
    fields: Vec<Field>,
    positions: HashMap<Arc<str>, usize>,
    /// The size of the names, and of the newest values.
    text_bytes: usize,
    /// The most text that the figures of the numbers take.
    figure_bytes: usize,
}

#[derive(Debug)]
struct Field {
    name: Arc<str>,
    /// The newest value, as its sender wrote it.
    last: String,
    figures: Option<Figures>,
}

#[derive(Debug, Clone, Copy)]
struct Figures {
    count: u64,
    min: f64,
    max: f64,
    sum: f64,
    /// What rounding has taken from `sum`, as in Neumaier's summation.
    error: f64,
}

impl Figures {
    const NONE: Self = Self {
        count: 0,
        min: f64::INFINITY,
        max: f64::NEG_INFINITY,
        sum: 0.0,
        error: 0.0,
    };

    fn add(&mut self, number: f64) {
        let sum = self.sum + number;
        self.error += if self.sum.abs() >= number.abs() {
            (self.sum - sum) + number
        } else {
            (number - sum) + self.sum
        };
        self.sum = sum;
        self.count += 1;
        self.min = self.min.min(number);
        self.max = self.max.max(number);
    }

    /// Returns NaN after an overflow.
    fn sum(self) -> f64 {
        self.sum + self.error
    }

    fn mean(self) -> f64 {
        // Rounding must not move the mean of equal readings away from them.
        (self.sum() / self.count as f64).clamp(self.min, self.max)
    }
}

impl Totals {
    pub(super) fn add(&mut self, reading: &Reading<'_>) {
        self.count += 1;
        let mut expected = 0;
        for ReadingField {
            name,
            value,
            number,
        } in &reading.0
        {
            // A sender usually writes its fields in the same order each time.
            let position = match self.fields.get(expected) {
                Some(field) if *field.name == **name => expected,
                Some(_) | None => self.position(name),
            };
            expected = position + 1;
            let field = &mut self.fields[position];
            self.text_bytes -= field.last.capacity();
            field.last.clear();
            field.last.reserve_exact(value.get().len());
            field.last.push_str(value.get());
            self.text_bytes += field.last.capacity();
            if let Some(number) = number {
                if field.figures.is_none() {
                    self.figure_bytes += 4 * (name.len() + NUMBER_TEXT_BYTES);
                }
                field.figures.get_or_insert(Figures::NONE).add(*number);
            }
        }
    }

    /// Returns the position of a field, which it adds if that is new.
    fn position(&mut self, name: &str) -> usize {
        if let Some(position) = self.positions.get(name) {
            return *position;
        }
        let name = Arc::<str>::from(name);
        let position = self.fields.len();
        self.text_bytes += name.len();
        self.positions.insert(Arc::clone(&name), position);
        self.fields.push(Field {
            name,
            last: String::new(),
            figures: None,
        });
        position
    }

    pub(super) const fn count(&self) -> u64 {
        self.count
    }

    pub(super) const fn memory_bytes(&self) -> usize {
        self.fields.len() * FIELD_BYTES + self.text_bytes
    }

    /// Returns about the largest size that the JSON can have with the current fields.
    pub(super) const fn json_bytes(&self) -> usize {
        self.fields.len() * 4 + self.text_bytes + self.figure_bytes
    }

    /// Returns the payload of the summary. `start` counts from the Unix epoch.
    pub(super) fn to_json(&self, start: Duration) -> Vec<u8> {
        let figure = |select| FigureMap {
            fields: &self.fields,
            select,
        };
        let summary = Payload {
            start: humantime::format_rfc3339(UNIX_EPOCH + start).to_string(),
            count: self.count,
            min: figure(|figures| figures.min),
            max: figure(|figures| figures.max),
            mean: figure(Figures::mean),
            sum: figure(Figures::sum),
            last: LastMap(&self.fields),
        };
        serde_json::to_vec(&summary).expect("the keys are text, and the values were parsed as JSON")
    }
}

#[derive(Serialize)]
struct Payload<'a> {
    start: String,
    count: u64,
    min: FigureMap<'a>,
    max: FigureMap<'a>,
    mean: FigureMap<'a>,
    sum: FigureMap<'a>,
    last: LastMap<'a>,
}

/// One figure of each field that had a number.
struct FigureMap<'a> {
    fields: &'a [Field],
    select: fn(Figures) -> f64,
}

impl Serialize for FigureMap<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let mut map = out.serialize_map(None)?;
        for field in self.fields {
            let Some(number) = field.figures.map(self.select) else {
                continue;
            };
            // A column of integers takes `1400`, but not `1400.0`.
            if number.fract() == 0.0 && number.abs() < MAX_EXACT_INTEGER {
                map.serialize_entry(&*field.name, &(number as i64))?;
            } else {
                map.serialize_entry(&*field.name, &number)?;
            }
        }
        map.end()
    }
}

struct LastMap<'a>(&'a [Field]);

impl Serialize for LastMap<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_map(self.0.iter().map(|field| {
            let value = serde_json::from_str::<&RawValue>(&field.last);
            (&*field.name, value.ok())
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(readings: &[&str]) -> String {
        let mut totals = Totals::default();
        for reading in readings {
            let mut repaired = None;
            let reading = Reading::parse(reading.as_bytes(), &mut repaired);
            totals.add(&reading.unwrap().unwrap());
        }
        let json = totals.to_json(Duration::from_secs(1_799_496_000));
        assert!(json.len() <= totals.json_bytes() + 100);
        String::from_utf8(json).unwrap()
    }

    #[test]
    fn figures_are_those_of_the_readings_that_have_the_number() {
        let readings = [
            r#"{"t": 20.5, "on": true, "id": 12345678901234567890123, "m": {"a": 1}}"#,
            r#"{"on": "7", "\u0074": -1, "rpm": 1400.0}"#,
            r#"{"rpm": 1401, "t": null, "id": 1e999}"#,
        ];
        let big = "1.2345678901234568e+22";
        let expected = format!(
            r#"{{"start":"2027-01-09T12:00:00Z","count":3,
            "min":{{"t":-1,"id":{big},"rpm":1400}},"max":{{"t":20.5,"id":{big},"rpm":1401}},
            "mean":{{"t":9.75,"id":{big},"rpm":1400.5}},"sum":{{"t":19.5,"id":{big},"rpm":2801}},
            "last":{{"t":null,"on":"7","id":1e999,"m":{{"a":1}},"rpm":1401}}}}"#
        );
        let compact = |text: &str| text.replace([' ', '\n', '+'], "");
        assert_eq!(compact(&summary(&readings)), compact(&expected));
    }

    #[test]
    fn sums_keep_their_digits_and_an_overflow_is_null() {
        let tenths = summary(&[" 0.1\n"; 10]);
        assert!(
            tenths.contains(r#""mean":{"value":0.1},"sum":{"value":1},"last":{"value":0.1}"#),
            "{tenths}"
        );
        let huge = summary(&["1e308"; 2]);
        assert!(
            huge.contains(r#""mean":{"value":null},"sum":{"value":null}"#),
            "{huge}"
        );
    }

    #[test]
    fn payload_without_a_top_level_number_is_no_reading() {
        for payload in [
            "",
            "online",
            "NaN",
            "true",
            "\"21.5\"",
            "[1]",
            "1 2",
            "{}",
            r#"{"a": {"b": 1}, "c": "1"}"#,
        ] {
            let is_filtered = matches!(Reading::parse(payload.as_bytes(), &mut None), Ok(None));
            assert!(is_filtered, "{payload}");
        }
    }

    #[test]
    fn bare_number_may_have_a_sign_or_padding() {
        let json = summary(&["+21.5", "05", ".5", "3.\r\n"]);
        assert!(
            json.ends_with(r#""sum":{"value":30},"last":{"value":3}}"#),
            "{json}"
        );
    }

    #[test]
    fn json_of_devices_is_read_and_a_broken_object_is_an_error() {
        let readings = [
            "1\0",
            "\u{feff}{\"value\":2}\r\n\0",
            r#"{"value":3,"hum":NaN}"#,
        ];
        let json = summary(&readings);
        assert!(
            json.ends_with(r#""sum":{"value":6},"last":{"value":3,"hum":null}}"#),
            "{json}"
        );
        for payload in [&br#"{"a": 1"#[..], br#"{"a": 1} x"#, b"{\"\xb0C\": 1}"] {
            assert!(Reading::parse(payload, &mut None).is_err());
        }
    }
}
