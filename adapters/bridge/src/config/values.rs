//! Value types for configuration tables. Their bounds are enforced and appear in the schema.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::SeqAccessDeserializer;
use serde::de::{self, IntoDeserializer as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use zeroize::Zeroizing;

use super::invalid;
use super::units::{
    GIB, UnitError, YEAR, format_duration, format_size, parse_duration, parse_size,
};

// Newtype names by which the deserializer recognizes the types that need its context.
pub(super) const SECRET: &str = "$Secret";
pub(super) const FILE_PATH: &str = "$FilePath";
pub(super) const ONE_OR_MANY: &str = "$OneOrMany";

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

fn out_of_range<E: de::Error>(value: &str, min: &str, max: &str, too_small: bool) -> E {
    let closest = if too_small { min } else { max };
    invalid(
        "E007",
        format!("`$KEY` is {value}, but must be between {min} and {max}"),
        format!("use a value in that range, such as `$KEY = {closest}`"),
    )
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

    /// Returns the number.
    #[must_use]
    pub fn get(self) -> usize {
        self.0.try_into().unwrap_or(usize::MAX)
    }

    /// Returns the number, saturating at `u8::MAX`.
    #[must_use]
    pub fn as_u8(self) -> u8 {
        self.0.try_into().unwrap_or(u8::MAX)
    }

    /// Returns the number, saturating at `u16::MAX`.
    #[must_use]
    pub fn as_u16(self) -> u16 {
        self.0.try_into().unwrap_or(u16::MAX)
    }

    /// Returns the number, saturating at `u32::MAX`.
    #[must_use]
    pub fn as_u32(self) -> u32 {
        self.0.try_into().unwrap_or(u32::MAX)
    }

    /// Returns the number.
    #[must_use]
    pub const fn as_u64(self) -> u64 {
        self.0
    }
}

impl<'de, const MIN: u64, const MAX: u64> Deserialize<'de> for Count<MIN, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let number = i64::deserialize(deserializer)?;
        match u64::try_from(number) {
            Ok(count) if (MIN..=MAX).contains(&count) => Ok(Self(count)),
            count => {
                let too_small = !count.is_ok_and(|count| count > MAX);
                let (min, max) = (MIN.to_string(), MAX.to_string());
                Err(out_of_range(&number.to_string(), &min, &max, too_small))
            }
        }
    }
}

schema!([const MIN: u64, const MAX: u64] Count<MIN, MAX>, |_| {
    "type": "integer", "minimum": MIN, "maximum": MAX
});

/// Reads a string with a unit as bytes or milliseconds.
struct Quantity {
    min: u64,
    max: u64,
    parse: fn(&str) -> Result<u64, UnitError>,
    format: fn(u64) -> String,
    /// What a bare number most likely counts, in bytes or milliseconds, best guess first.
    guesses: &'static [u64],
    units: &'static str,
}

impl Quantity {
    fn quoted(&self, amount: u64) -> String {
        format!("\"{}\"", (self.format)(amount))
    }

    fn bad_unit<E: de::Error>(&self, text: &str, error: UnitError) -> E {
        let digits = text.split(|letter: char| !letter.is_ascii_digit()).next();
        let number: u64 = digits.and_then(|digits| digits.parse().ok()).unwrap_or(1);
        let mut guesses = self.guesses.iter().map(|unit| number.saturating_mul(*unit));
        let guess = guesses.find(|amount| (self.min..=self.max).contains(amount));
        let guess = self.quoted(guess.unwrap_or_else(|| number.clamp(self.min, self.max)));
        invalid(
            "E006",
            format!("`$KEY` is {text:?}: {error}"),
            format!(
                "write a unit, as in `$KEY = {guess}`; the units are {}",
                self.units
            ),
        )
    }
}

impl Visitor<'_> for Quantity {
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
        let amount = (self.parse)(text).map_err(|error| self.bad_unit(text, error))?;
        if (self.min..=self.max).contains(&amount) {
            return Ok(amount);
        }
        let (min, max) = (self.quoted(self.min), self.quoted(self.max));
        Err(out_of_range(
            &format!("{text:?}"),
            &min,
            &max,
            amount < self.min,
        ))
    }
}

/// A number of bytes from `MIN` to `MAX`, written with a unit: `"64KiB"`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Size<const MIN: u64, const MAX: u64>(u64);

impl<const MIN: u64, const MAX: u64> Size<MIN, MAX> {
    /// Wraps a number of bytes without checking the bounds.
    #[must_use]
    pub const fn new(bytes: u64) -> Self {
        Self(bytes)
    }

    /// Returns the number of bytes.
    #[must_use]
    pub fn get(self) -> usize {
        self.0.try_into().unwrap_or(usize::MAX)
    }

    /// Returns the number of bytes, saturating at `u32::MAX`.
    #[must_use]
    pub fn as_u32(self) -> u32 {
        self.0.try_into().unwrap_or(u32::MAX)
    }

    /// Returns the number of bytes.
    #[must_use]
    pub const fn as_u64(self) -> u64 {
        self.0
    }
}

impl<'de, const MIN: u64, const MAX: u64> Deserialize<'de> for Size<MIN, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let quantity = Quantity {
            min: MIN,
            max: MAX,
            parse: parse_size,
            format: format_size,
            guesses: &[1, 1 << 20, GIB],
            units: "B, KiB, MiB and GiB",
        };
        deserializer.deserialize_any(quantity).map(Self)
    }
}

impl<const MIN: u64, const MAX: u64> Serialize for Size<MIN, MAX> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format_size(self.0))
    }
}

schema!([const MIN: u64, const MAX: u64] Size<MIN, MAX>, |_| {
    "type": "string",
    "x-type": "size",
    "x-range": [format_size(MIN), format_size(MAX)],
    "examples": [format_size((1 << 20).clamp(MIN, MAX))]
});

/// A duration from `MIN` to `MAX` milliseconds, written with a unit: `"8s"`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time<const MIN: u64, const MAX: u64>(u64);

impl<const MIN: u64, const MAX: u64> Time<MIN, MAX> {
    /// Wraps a number of milliseconds without checking the bounds.
    #[must_use]
    pub const fn new(millis: u64) -> Self {
        Self(millis)
    }

    /// Returns the duration.
    #[must_use]
    pub const fn get(self) -> Duration {
        Duration::from_millis(self.0)
    }
}

fn format_millis(millis: u64) -> String {
    match millis {
        YEAR => "365days".to_owned(),
        _ => format_duration(Duration::from_millis(millis)),
    }
}

impl<'de, const MIN: u64, const MAX: u64> Deserialize<'de> for Time<MIN, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let quantity = Quantity {
            min: MIN,
            max: MAX,
            parse: |text| {
                // Rounded up, because zero often disables a timer.
                let millis = parse_duration(text)?.as_nanos().div_ceil(1_000_000);
                millis.try_into().map_err(|_| UnitError::TooLarge)
            },
            format: format_millis,
            guesses: &[1000, 1],
            units: "ms, s, m, h and d",
        };
        deserializer.deserialize_any(quantity).map(Self)
    }
}

impl<const MIN: u64, const MAX: u64> Serialize for Time<MIN, MAX> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format_millis(self.0))
    }
}

schema!([const MIN: u64, const MAX: u64] Time<MIN, MAX>, |_| {
    "type": "string",
    "x-type": "duration",
    "x-range": [format_millis(MIN), format_millis(MAX)],
    "examples": [format_millis(10_000.clamp(MIN, MAX))]
});

/// A number from 0 to 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, PartialOrd, Serialize)]
pub struct Ratio(f64);

impl Ratio {
    /// Wraps a number without checking the bounds.
    #[must_use]
    pub const fn new(ratio: f64) -> Self {
        Self(ratio)
    }

    /// Returns the number.
    #[must_use]
    pub const fn get(self) -> f64 {
        self.0
    }
}

impl<'de> Deserialize<'de> for Ratio {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match f64::deserialize(deserializer)? {
            ratio @ 0.0..=1.0 => Ok(Self(ratio)),
            ratio => Err(out_of_range(&ratio.to_string(), "0.0", "1.0", ratio < 0.0)),
        }
    }
}

schema!([] Ratio, |_| { "type": "number", "minimum": 0, "maximum": 1 });

/// Reads the string of a [`Secret`] or [`FilePath`], which the deserializer has resolved.
struct Resolved;

impl<'de> Visitor<'de> for Resolved {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<String, E> {
        Ok(text.to_owned())
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<String, D::Error> {
        String::deserialize(inner)
    }
}

/// A password, token or key. It is never printed, and is wiped when dropped.
///
/// A field `password` of this type accepts the keys `password_env`, `password_file` and, if
/// inline secrets are allowed, `password`.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Zeroizing<String>);

impl Secret {
    /// Wraps a secret.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        Self(Zeroizing::new(text.into()))
    }

    /// Returns the secret. Do not log it.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer
            .deserialize_newtype_struct(SECRET, Resolved)
            .map(Self::new)
    }
}

schema!([] Secret, |_| { "type": "string", "x-type": "secret" });

/// A path. A relative one is resolved against the folder of the configuration file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize)]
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

impl<'de> Deserialize<'de> for FilePath {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let path = deserializer.deserialize_newtype_struct(FILE_PATH, Resolved)?;
        Ok(Self(path.into()))
    }
}

schema!([] FilePath, |_| { "type": "string", "x-type": "path" });

/// An array whose brackets may be left out around a single item.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct OneOrMany<T>(Vec<T>);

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

impl<'de, T: Deserialize<'de>> Deserialize<'de> for OneOrMany<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Items<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for Items<T> {
            type Value = Vec<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a value or an array")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Vec<T>, E> {
                T::deserialize(text.into_deserializer()).map(|item| vec![item])
            }

            fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<Vec<T>, A::Error> {
                Vec::deserialize(SeqAccessDeserializer::new(items))
            }

            fn visit_newtype_struct<D: Deserializer<'de>>(
                self,
                inner: D,
            ) -> Result<Vec<T>, D::Error> {
                inner.deserialize_any(self)
            }
        }

        deserializer
            .deserialize_newtype_struct(ONE_OR_MANY, Items(PhantomData))
            .map(Self)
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

impl<T> From<T> for Parsed<T> {
    fn from(value: T) -> Self {
        Self(value)
    }
}

impl<'de, T: FromStr<Err: fmt::Display>> Deserialize<'de> for Parsed<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map(Self)
            .map_err(de::Error::custom)
    }
}

impl<T: fmt::Display> Serialize for Parsed<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

schema!([T] Parsed<T>, |_| { "type": "string" });

/// A table without keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Empty {}
