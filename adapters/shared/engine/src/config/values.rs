//! Value types for configuration tables. Their bounds are enforced and appear in the schema.
//!
//! The deserializer in `de.rs` recognizes the types whose serde name starts with `$`.

use std::borrow::Cow;
use std::fmt;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::invalid;
use super::units::{
    DAY, DURATION_UNITS, GIB, HOUR, KIB, MIB, MINUTE, SECOND, UnitError, format_millis,
    format_size, parse_duration, parse_size,
};

/// Implements `JsonSchema` with a schema that is always inlined.
macro_rules! schema {
    ([$($generics:tt)*] $type:ty, |$generator:pat_param| $schema:tt) => {
        impl<$($generics)*> JsonSchema for $type {
            fn inline_schema() -> bool {
                true
            }

            fn schema_name() -> Cow<'static, str> {
                std::any::type_name::<Self>().into()
            }

            fn json_schema($generator: &mut SchemaGenerator) -> Schema {
                json_schema!($schema)
            }
        }
    };
}

fn out_of_range<E: de::Error>(
    value: impl fmt::Display,
    [min, max]: [String; 2],
    is_low: bool,
) -> E {
    let closest = if is_low { &min } else { &max };
    let message = format!("`$KEY` is {value}, but must be between {min} and {max}");
    let help = format!("use a value in that range, such as `$KEY = {closest}`");
    invalid("E007", message, help)
}

/// Defines methods that return the wrapped number as another integer type.
macro_rules! getters {
    ($($name:ident -> $type:ty),*) => {$(
        /// Returns the number, saturating at the maximum of the return type.
        #[must_use]
        pub const fn $name(self) -> $type {
            if self.0 < <$type>::MAX as u64 { self.0 as $type } else { <$type>::MAX }
        }
    )*};
}

/// A whole number from `MIN` to `MAX`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Count<const MIN: u64, const MAX: u64>(u64);

impl<const MIN: u64, const MAX: u64> Count<MIN, MAX> {
    /// Wraps a number without checking the bounds.
    #[must_use]
    pub const fn new(count: u64) -> Self {
        Self(count)
    }

    getters!(get -> usize, as_u8 -> u8, as_u16 -> u16, as_u32 -> u32, as_u64 -> u64);
}

impl<'de, const MIN: u64, const MAX: u64> Deserialize<'de> for Count<MIN, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let number = i64::deserialize(deserializer)?;
        match u64::try_from(number) {
            Ok(count) if (MIN..=MAX).contains(&count) => Ok(Self(count)),
            count => {
                let is_low = !count.is_ok_and(|count| count > MAX);
                let bounds = [MIN, MAX].map(|bound| bound.to_string());
                Err(out_of_range(number, bounds, is_low))
            }
        }
    }
}

schema!([const MIN: u64, const MAX: u64] Count<MIN, MAX>, |_| {
    "type": "integer", "minimum": MIN, "maximum": MAX
});

/// The notation of sizes or durations, whose amounts are bytes or milliseconds.
struct Notation {
    parse: fn(&str) -> Result<u64, UnitError>,
    format: fn(u64) -> String,
    /// The likely units of a number without a unit, as factors, most likely first.
    guesses: &'static [u64],
    /// Lower-case prefixes of misspelled units, with their factors. A trailing space marks the end
    /// of the unit.
    prefixes: &'static [(&'static [&'static str], u64)],
    units: &'static str,
}

const SIZE: Notation = Notation {
    parse: parse_size,
    format: format_size,
    guesses: &[1, MIB, GIB],
    prefixes: &[
        (&["b ", "byte"], 1),
        (&["k"], KIB),
        (&["m ", "mb", "mi", "meg"], MIB),
        (&["g"], GIB),
    ],
    units: "B, KiB, MiB and GiB",
};

const DURATION: Notation = Notation {
    parse: |text| {
        // In a file, even zero has a unit.
        if text == "0" {
            return Err(UnitError::Missing);
        }
        let duration = parse_duration(text).map_err(|error| error.0)?;
        // Rounded up, because zero often disables a timer.
        let millis = duration.as_nanos().div_ceil(1_000_000);
        millis.try_into().map_err(|_| UnitError::TooLarge)
    },
    format: format_millis,
    guesses: &[SECOND, 1],
    prefixes: &[
        (&["ms", "mil"], 1),
        (&["s"], SECOND),
        (&["m ", "min"], MINUTE),
        (&["h"], HOUR),
        (&["d"], DAY),
    ],
    units: DURATION_UNITS,
};

impl Notation {
    /// Returns the amounts that an invalid `text` may stand for, best guess first.
    fn guess(&self, text: &str) -> Vec<u64> {
        let number = text.trim_end_matches(char::is_alphabetic);
        let unit = format!("{} ", text[number.len()..].to_lowercase());
        let is_meant = |starts: &[&str]| starts.iter().any(|start| unit.starts_with(start));
        let named = self.prefixes.iter().filter(|(starts, _)| is_meant(starts));
        let bare = self.guesses.iter().filter(|_| number == text);
        let amount = |factor: &u64| {
            let amount = number.trim().parse::<f64>().ok()? * *factor as f64;
            (amount >= 0.0 && amount.fract() == 0.0).then_some(amount as u64)
        };
        let factors = named.map(|(_, factor)| factor).chain(bare);
        factors.filter_map(amount).collect()
    }
}

/// Reads a string with a unit as an amount from `MIN` to `MAX`.
struct Amount<const MIN: u64, const MAX: u64>(Notation);

impl<const MIN: u64, const MAX: u64> Visitor<'_> for Amount<MIN, MAX> {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string with a unit")
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<u64, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<u64, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<u64, E> {
        let units = self.0.units;
        let quoted = |amount: u64| format!("\"{}\"", (self.0.format)(amount));
        match (self.0.parse)(text) {
            Ok(amount) if (MIN..=MAX).contains(&amount) => Ok(amount),
            Ok(amount) => {
                let bounds = [MIN, MAX].map(quoted);
                Err(out_of_range(format!("{text:?}"), bounds, amount < MIN))
            }
            Err(error) => {
                let mut guesses = self.0.guess(text.trim()).into_iter();
                let help = match guesses.find(|amount| (MIN..=MAX).contains(amount)) {
                    Some(guess) => format!("write `$KEY = {}`", quoted(guess)),
                    None => format!("write a value from {} to {}", quoted(MIN), quoted(MAX)),
                };
                let help = format!("{help}; the units are {units}");
                Err(invalid(
                    "E006",
                    format!("`$KEY` is {text:?}: {error}"),
                    help,
                ))
            }
        }
    }
}

/// Implements the constructor, serde and the schema of a type that is written with a unit.
macro_rules! quantity {
    ($name:ident, $notation:ident, $kind:literal, example: $example:expr) => {
        impl<const MIN: u64, const MAX: u64> $name<MIN, MAX> {
            /// Wraps an amount in the unit of the bounds, without checking them.
            #[must_use]
            pub const fn new(amount: u64) -> Self {
                Self(amount)
            }
        }

        impl<'de, const MIN: u64, const MAX: u64> Deserialize<'de> for $name<MIN, MAX> {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                deserializer.deserialize_any(Amount::<MIN, MAX>($notation)).map(Self)
            }
        }

        impl<const MIN: u64, const MAX: u64> Serialize for $name<MIN, MAX> {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&($notation.format)(self.0))
            }
        }

        schema!([const MIN: u64, const MAX: u64] $name<MIN, MAX>, |_| {
            "type": "string",
            "x-type": $kind,
            "x-range": [Self(MIN), Self(MAX)],
            "examples": [Self(u64::clamp($example, MIN, MAX))]
        });
    };
}

/// A number of bytes from `MIN` to `MAX`, written with a unit: `"64KiB"`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Size<const MIN: u64, const MAX: u64>(u64);

quantity!(Size, SIZE, "size", example: MIB);

impl<const MIN: u64, const MAX: u64> Size<MIN, MAX> {
    getters!(get -> usize, as_u32 -> u32, as_u64 -> u64);
}

/// A duration from `MIN` to `MAX` milliseconds, written with a unit: `"8s"`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time<const MIN: u64, const MAX: u64>(u64);

quantity!(Time, DURATION, "duration", example: 10_000);

impl<const MIN: u64, const MAX: u64> Time<MIN, MAX> {
    /// Returns the duration.
    #[must_use]
    pub const fn get(self) -> Duration {
        Duration::from_millis(self.0)
    }
}

/// A number from 0 to 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, PartialOrd, Serialize)]
pub struct Ratio(f64);

impl Ratio {
    /// Returns the number.
    #[must_use]
    pub const fn get(self) -> f64 {
        self.0
    }
}

impl<'de> Deserialize<'de> for Ratio {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bounds = || ["0.0", "1.0"].map(str::to_owned);
        match f64::deserialize(deserializer)? {
            ratio @ 0.0..=1.0 => Ok(Self(ratio)),
            ratio => Err(out_of_range(ratio, bounds(), ratio < 0.0)),
        }
    }
}

schema!([] Ratio, |_| { "type": "number", "minimum": 0, "maximum": 1 });

/// A number of messages per second, which may be a fraction. If `MAY_BE_ZERO` is set, 0 is valid.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct PerSecond<const MAY_BE_ZERO: bool>(f64);

// A configuration cannot hold NaN.
impl<const MAY_BE_ZERO: bool> Eq for PerSecond<MAY_BE_ZERO> {}

impl<const MAY_BE_ZERO: bool> PerSecond<MAY_BE_ZERO> {
    /// The lowest positive rate, which is about one message a day.
    const MIN: f64 = 0.000_01;
    const MAX: u32 = 100_000_000;

    /// Wraps a number without checking the bounds.
    #[must_use]
    pub const fn new(rate: f64) -> Self {
        Self(rate)
    }

    /// Returns the number.
    #[must_use]
    pub const fn get(self) -> f64 {
        self.0
    }
}

impl<'de, const MAY_BE_ZERO: bool> Deserialize<'de> for PerSecond<MAY_BE_ZERO> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let rate = f64::deserialize(deserializer)?;
        if (Self::MIN..=Self::MAX.into()).contains(&rate) || MAY_BE_ZERO && rate == 0.0 {
            return Ok(Self(rate));
        }
        let bounds = [Self::MIN.to_string(), Self::MAX.to_string()];
        Err(out_of_range(rate, bounds, rate < Self::MIN))
    }
}

schema!([const MAY_BE_ZERO: bool] PerSecond<MAY_BE_ZERO>, |_| {
    "type": "number",
    "minimum": (if MAY_BE_ZERO { 0.into() } else { serde_json::Value::from(Self::MIN) }),
    "maximum": (Self::MAX)
});

/// A path. A relative one is resolved against the folder of the configuration file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename = "$FilePath")]
pub struct FilePath(PathBuf);

impl Deref for FilePath {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

impl AsRef<Path> for FilePath {
    fn as_ref(&self) -> &Path {
        &self.0
    }
}

impl From<PathBuf> for FilePath {
    fn from(path: PathBuf) -> Self {
        Self(path)
    }
}

schema!([] FilePath, |_| { "type": "string", "x-type": "path" });

/// Returns the help for a comma-separated `text` that should be written as a [`OneOrMany`] list, or
/// `None` if it is not such a text.
#[must_use]
pub fn list_help(text: &str) -> Option<String> {
    let list: Vec<_> = text.split(',').map(str::trim).collect();
    (list.len() > 1 && !list.contains(&"")).then(|| format!("write a list: {list:?}"))
}

/// An array whose brackets may be left out around a single item.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "$OneOrMany")]
pub struct OneOrMany<T>(Vec<T>);

impl<T: PartialEq> OneOrMany<T> {
    /// Returns whether both have the same items, in any order.
    #[must_use]
    pub fn has_same_items(&self, other: &[T]) -> bool {
        self.iter().all(|item| other.contains(item)) && other.iter().all(|item| self.contains(item))
    }
}

impl<T> Default for OneOrMany<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Deref for OneOrMany<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.0
    }
}

impl<T> From<Vec<T>> for OneOrMany<T> {
    fn from(items: Vec<T>) -> Self {
        Self(items)
    }
}

impl<'a, T> IntoIterator for &'a OneOrMany<T> {
    type Item = &'a T;
    type IntoIter = std::slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

schema!([T: JsonSchema] OneOrMany<T>, |generator| {
    "anyOf": [generator.subschema_for::<T>(), generator.subschema_for::<Vec<T>>()]
});

/// A string that is parsed with [`FromStr`]. The parse error becomes the diagnostic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Parsed<T>(pub T);

impl<T> Deref for Parsed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<'de, T: FromStr<Err: fmt::Display>> Deserialize<'de> for Parsed<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map(Self).map_err(de::Error::custom)
    }
}

impl<T: fmt::Display> Serialize for Parsed<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

schema!([T] Parsed<T>, |_| { "type": "string" });

/// The ALPN name that a TLS client offers (RFC 7301).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Alpn {
    /// No name, written `false`.
    #[default]
    Off,
    /// The protocol's own name, written `true`.
    Protocol,
    /// This name, of 1 to 255 bytes.
    Name(String),
}

impl<'de> Deserialize<'de> for Alpn {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct FlagOrName;

        impl Visitor<'_> for FlagOrName {
            type Value = Alpn;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a name, `true` or `false`")
            }

            fn visit_bool<E: de::Error>(self, flag: bool) -> Result<Alpn, E> {
                Ok(if flag { Alpn::Protocol } else { Alpn::Off })
            }

            fn visit_str<E: de::Error>(self, name: &str) -> Result<Alpn, E> {
                match name.len() {
                    1..=255 => Ok(Alpn::Name(name.to_owned())),
                    _ => Err(invalid(
                        "E007",
                        "`$KEY` must have 1 to 255 bytes",
                        "write the name that the broker expects, or remove `$KEY`",
                    )),
                }
            }
        }

        deserializer.deserialize_any(FlagOrName)
    }
}

impl Serialize for Alpn {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Off => serializer.serialize_bool(false),
            Self::Protocol => serializer.serialize_bool(true),
            Self::Name(name) => serializer.serialize_str(name),
        }
    }
}

schema!([] Alpn, |_| { "type": ["string", "boolean"] });

/// A table without keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Empty {}
