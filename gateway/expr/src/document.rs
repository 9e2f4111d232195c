//! Decodes JSON and CBOR payloads to CEL values.
//!
//! Building a CEL value costs several times as much as parsing it. So the JSON decoder validates
//! the whole payload, but builds only the fields that the route's expressions read.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::Arc;
use std::{fmt, io};

use cel::common::types::{
    CelBool, CelBytes, CelDouble, CelInt, CelList, CelMap, CelMapKey, CelNull, CelString, CelUInt,
};
use cel::common::value::Val;
use serde::de::{
    self, DeserializeSeed, EnumAccess, IgnoredAny, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde::{Deserialize, Deserializer};
use weida_engine::message::form::to_json;
use weida_engine::message::json::{replace_non_finite, text};
use weida_engine::message::payload::compression;

use crate::big_integer::{BigInteger, INT_LIMIT, next_large_number};
use crate::error::{EvalProblem, shorten};
use crate::library::widen;
use crate::memory::{
    ELEMENT_BYTES, LIST_BYTES, MAP_BYTES, SCALAR_BYTES, TEXT_BYTES, charge_decoded,
    refunding_errors, size_of_entry,
};
use crate::{MAX_DOCUMENT_DEPTH, MAX_VALUES};

/// Maximum number of parameters in a form. Each takes far more memory than its two bytes.
const MAX_PARAMETERS: usize = 10_000;

thread_local! {
    /// The size of the last read from the CBOR payload that this thread decodes.
    static CBOR_READ_BYTES: Cell<usize> = const { Cell::new(0) };
}

pub(crate) type Document = Result<Arc<dyn Val>, EvalProblem>;

/// The parts of a value that are read.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Projection {
    Whole,
    Fields(Vec<(Box<str>, Self)>),
}

impl Default for Projection {
    fn default() -> Self {
        Self::Fields(Vec::new())
    }
}

impl Projection {
    /// Adds the value at `path`. Fields deeper than a payload may nest are ignored.
    pub(crate) fn insert(&mut self, path: &[&str]) {
        let path = path.iter().take(MAX_DOCUMENT_DEPTH).rev();
        self.merge(&path.fold(Self::Whole, |inner, name| {
            Self::Fields(vec![((*name).into(), inner)])
        }));
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        let (Self::Fields(fields), Self::Fields(others)) = (&mut *self, other) else {
            *self = Self::Whole;
            return;
        };
        for (name, other) in others {
            match fields.iter_mut().find(|(field, _)| field == name) {
                Some((_, field)) => field.merge(other),
                None => fields.push((name.clone(), other.clone())),
            }
        }
    }

    /// Returns whether this reads all that `other` reads.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Whole, _) => true,
            (Self::Fields(_), Self::Whole) => false,
            (Self::Fields(_), Self::Fields(others)) => others
                .iter()
                .all(|(name, other)| self.field(name).is_some_and(|field| field.covers(other))),
        }
    }

    /// Returns whether both read a common part.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let Self::Fields(fields) = self else {
            return true;
        };
        fields
            .iter()
            .any(|(name, field)| other.field(name).is_some_and(|other| field.overlaps(other)))
    }

    /// Returns the parts of a field that are read, or `None` if it is not read.
    pub(crate) fn field(&self, name: &str) -> Option<&Self> {
        match self {
            Self::Whole => Some(self),
            Self::Fields(fields) => {
                let found = fields.iter().find(|(field, _)| **field == *name);
                found.map(|(_, projection)| projection)
            }
        }
    }
}

/// Decodes the parts of a JSON payload that `projection` names.
pub(crate) fn json(payload: &[u8], projection: &Projection) -> Document {
    let text = text(payload).ok_or_else(|| invalid("JSON", payload, "it is not UTF-8"))?;
    let parse = |text: &str, nan| {
        let mut parser = serde_json::Deserializer::from_str(text);
        let source = Source::Json(Cell::new(text));
        let value = decode(&mut parser, projection, nan, source)?;
        parser.end().map(|()| value)
    };
    let value = parse(text, None).or_else(|error| {
        // The parser has no NaN, so a number that no sensor measures takes its place.
        match replace_non_finite(text, &format!("{:e}", f64::MIN)) {
            Some(finite) => parse(&finite, Some(f64::MIN)),
            None => Err(error),
        }
    });
    value.map_err(|error| invalid("JSON", payload, &error.to_string()))
}

/// Decodes the parameters of a form or a query that `projection` names.
pub(crate) fn form(encoded: &[u8], projection: &Projection) -> Document {
    // The error does not quote the input, which may have a password.
    let error = |reason: &dyn fmt::Display| {
        EvalProblem::Operation(format!("cannot read the form: {reason}"))
    };
    if encoded
        .split(|&byte| byte == b'&')
        .nth(MAX_PARAMETERS)
        .is_some()
    {
        return Err(error(&format_args!(
            "it has more than {MAX_PARAMETERS} parameters"
        )));
    }
    let decoded = decode(to_json(encoded), projection, None, Source::Form);
    decoded.map_err(|reason| error(&reason))
}

/// Decodes a CBOR payload. A tag is replaced by its content.
pub(crate) fn cbor(payload: &[u8]) -> Document {
    use ciborium::de::Error;

    // `ciborium` does not accept a `DeserializeSeed`, so it cannot be given a projection.
    struct Whole(Arc<dyn Val>);

    impl<'de> Deserialize<'de> for Whole {
        fn deserialize<D: Deserializer<'de>>(parser: D) -> Result<Self, D::Error> {
            decode(parser, &Projection::Whole, None, Source::Cbor).map(Self)
        }
    }

    let mut rest = CborReader(payload);
    let reason = match ciborium::from_reader::<Whole, _>(&mut rest) {
        Ok(Whole(value)) if rest.0.is_empty() => return Ok(value),
        Ok(_) => "it has more than one value".to_owned(),
        Err(Error::Io(_)) => "it ends inside a value".to_owned(),
        Err(Error::Syntax(offset)) => format!("syntax error at byte {offset}"),
        Err(Error::Semantic(_, message)) => message,
        Err(Error::RecursionLimitExceeded) => "it nests too deeply".to_owned(),
    };
    Err(invalid("CBOR", payload, &reason))
}

/// Records the size of each read, because `ciborium` passes on floats of all sizes as doubles.
struct CborReader<'a>(&'a [u8]);

impl io::Read for CborReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }

    fn read_exact(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        CBOR_READ_BYTES.set(buffer.len());
        self.0.read_exact(buffer)
    }
}

pub(crate) fn invalid(format: &'static str, payload: &[u8], reason: &str) -> EvalProblem {
    let reason = match compression(payload) {
        Some(name) => format!("it is compressed with {name}"),
        None if payload.is_empty() => "it is empty".to_owned(),
        None => shorten(reason),
    };
    EvalProblem::Payload { format, reason }
}

fn decode<'de, D: Deserializer<'de>>(
    parser: D,
    projection: &Projection,
    nan: Option<f64>,
    source: Source<'_>,
) -> Result<Arc<dyn Val>, D::Error> {
    let decoder = Decoder {
        projection: Some(projection),
        depth: 0,
        nan,
        progress: &Progress {
            values: Cell::new(0),
            source,
        },
    };
    let value = refunding_errors(|| decoder.deserialize(parser))?;
    Ok(value.unwrap_or_else(|| Box::new(CelNull)).into())
}

/// Decodes one value, or only validates it if `projection` is `None`.
#[derive(Clone, Copy)]
struct Decoder<'a, 't> {
    projection: Option<&'a Projection>,
    depth: usize,
    /// The number that stands for NaN.
    nan: Option<f64>,
    progress: &'a Progress<'t>,
}

/// The number of values that were built from a payload.
struct Progress<'t> {
    values: Cell<usize>,
    source: Source<'t>,
}

/// The format of a payload, with what its parser does not tell about a number.
enum Source<'t> {
    /// Contains the text after the last number beyond 63 bits. The parser rounds those.
    Json(Cell<&'t str>),
    Cbor,
    Form,
}

type Decoded<E> = Result<Option<Box<dyn Val>>, E>;

impl<'a> Decoder<'a, '_> {
    fn build<T: Val + 'static, E: de::Error>(self, value: impl FnOnce() -> T) -> Decoded<E> {
        self.build_sized(SCALAR_BYTES, value)
    }

    /// Builds a value that takes `bytes` of memory beside its parts.
    fn build_sized<T: Val + 'static, E: de::Error>(
        self,
        bytes: usize,
        value: impl FnOnce() -> T,
    ) -> Decoded<E> {
        if self.projection.is_none() {
            return Ok(None);
        }
        let values = self.progress.values.get();
        self.progress.values.set(values + 1);
        charge_decoded(bytes).map_err(E::custom)?;
        if values >= MAX_VALUES {
            return Err(E::custom(format_args!(
                "it has more than {MAX_VALUES} values"
            )));
        }
        Ok(Some(Box::new(value())))
    }

    /// Builds a whole number that may not fit 64 bits. `None` stands for one beyond 128.
    fn build_large<E: de::Error>(self, value: Option<i128>) -> Decoded<E> {
        match value {
            Some(value) => match (i64::try_from(value), u64::try_from(value)) {
                (Ok(value), _) => self.build(|| CelInt::from(value)),
                (_, Ok(value)) => self.build(|| CelUInt::from(value)),
                (Err(_), Err(_)) => self.build(|| BigInteger(value)),
            },
            None if self.projection.is_none() => Ok(None),
            None => Err(E::custom("a whole number has more than 38 digits")),
        }
    }

    fn nested<E: de::Error>(self, projection: Option<&'a Projection>) -> Result<Self, E> {
        if self.depth >= MAX_DOCUMENT_DEPTH {
            return Err(E::custom(format_args!(
                "it nests more than {MAX_DOCUMENT_DEPTH} levels deep"
            )));
        }
        Ok(Self {
            projection,
            depth: self.depth + 1,
            ..self
        })
    }
}

impl<'de> DeserializeSeed<'de> for Decoder<'_, '_> {
    type Value = Option<Box<dyn Val>>;

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Decoded<D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Decoder<'_, '_> {
    type Value = Option<Box<dyn Val>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E: de::Error>(self) -> Decoded<E> {
        self.build(|| CelNull)
    }

    fn visit_none<E: de::Error>(self) -> Decoded<E> {
        self.build(|| CelNull)
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Decoded<E> {
        self.build(|| CelBool::from(value))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Decoded<E> {
        self.build(|| CelInt::from(value))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Decoded<E> {
        match i64::try_from(value) {
            Ok(value) => self.visit_i64(value),
            Err(_) => self.build(|| CelUInt::from(value)),
        }
    }

    fn visit_i128<E: de::Error>(self, value: i128) -> Decoded<E> {
        self.build_large(Some(value))
    }

    fn visit_u128<E: de::Error>(self, value: u128) -> Decoded<E> {
        self.build_large(value.try_into().ok())
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Decoded<E> {
        match &self.progress.source {
            Source::Json(position) if value.abs() >= INT_LIMIT => {
                let mut rest = position.get();
                let number = next_large_number(&mut rest);
                position.set(rest);
                if let Some(digits) = number.filter(|text| !text.contains(['.', 'e', 'E'])) {
                    return self.build_large(digits.parse().ok());
                }
            }
            // Encoders also use 32 bits for a double that fits them, such as some Unix times. A
            // whole number therefore stays exact.
            Source::Cbor if CBOR_READ_BYTES.get() == size_of::<f32>() && value.fract() != 0.0 => {
                return self.build(|| widen(value as f32));
            }
            Source::Json(_) | Source::Cbor | Source::Form => {}
        }
        let is_nan = self.nan == Some(value);
        self.build(|| CelDouble::from(if is_nan { f64::NAN } else { value }))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Decoded<E> {
        self.build_sized(TEXT_BYTES + value.len(), || {
            CelString::<'static>::from(value.to_owned())
        })
    }

    fn visit_bytes<E: de::Error>(self, value: &[u8]) -> Decoded<E> {
        self.build_sized(TEXT_BYTES + value.len(), || {
            CelBytes::<'static>::from(value.to_vec())
        })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Decoded<A::Error> {
        let decoder = self.nested(self.projection.and(Some(&Projection::Whole)))?;
        let mut elements = Vec::new();
        while let Some(element) = array.next_element_seed(decoder)? {
            if let Some(element) = element {
                charge_decoded(ELEMENT_BYTES).map_err(de::Error::custom)?;
                elements.push(element);
            }
        }
        self.build_sized(LIST_BYTES, || CelList::from(elements))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Decoded<A::Error> {
        let mut decoder = self.nested(None)?;
        let mut fields = HashMap::new();
        while let Some(field) = object.next_key_seed(KeyDecoder(self.projection))? {
            decoder.projection = field.as_ref().map(|(_, projection)| *projection);
            if let (Some(value), Some((key, _))) = (object.next_value_seed(decoder)?, field) {
                charge_decoded(size_of_entry(&key)).map_err(de::Error::custom)?;
                fields.insert(key, value);
            }
        }
        self.build_sized(MAP_BYTES, || CelMap::from(fields))
    }

    /// `ciborium` presents a tag as a variant with the fields (number, content).
    fn visit_enum<A: EnumAccess<'de>>(self, tag: A) -> Decoded<A::Error> {
        let (IgnoredAny, fields) = tag.variant()?;
        fields.tuple_variant(2, TagContent(self.nested(self.projection)?))
    }
}

struct TagContent<'a, 't>(Decoder<'a, 't>);

impl<'de> Visitor<'de> for TagContent<'_, '_> {
    type Value = Option<Box<dyn Val>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a tag")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Decoded<A::Error> {
        fields.next_element::<u64>()?;
        Ok(fields.next_element_seed(self.0)?.flatten())
    }
}

/// Decodes the key of a field, unless the projection of its object omits the field.
struct KeyDecoder<'a>(Option<&'a Projection>);

impl<'de, 'a> DeserializeSeed<'de> for KeyDecoder<'a> {
    type Value = Option<(CelMapKey<'static>, &'a Projection)>;

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<Self::Value, D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'a> Visitor<'_> for KeyDecoder<'a> {
    type Value = Option<(CelMapKey<'static>, &'a Projection)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("text or an integer as a key")
    }

    fn visit_str<E: de::Error>(self, key: &str) -> Result<Self::Value, E> {
        let field = self.0.and_then(|projection| projection.field(key));
        Ok(field.map(|projection| (key.to_owned().into(), projection)))
    }

    fn visit_i64<E: de::Error>(self, key: i64) -> Result<Self::Value, E> {
        Ok(self.0.map(|projection| (key.into(), projection)))
    }

    fn visit_u64<E: de::Error>(self, key: u64) -> Result<Self::Value, E> {
        let key = i64::try_from(key).map_or_else(|_| CelMapKey::from(key), CelMapKey::from);
        Ok(self.0.map(|projection| (key, projection)))
    }
}
