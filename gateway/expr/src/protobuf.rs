//! Converts between Protocol Buffers and CEL values, by the descriptor of a message type.

mod schema;
mod well_known;
mod write;

use std::collections::HashMap;

use cel::common::types::{
    CelBool, CelBytes, CelDouble, CelInt, CelList, CelMap, CelMapKey, CelNull, CelString,
    CelTimestamp,
};
use cel::common::value::Val;
use chrono::DateTime;
use prost_reflect::prost::Message as _;
use prost_reflect::prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{
    DescriptorPool, DynamicMessage, Kind, MapKey, MessageDescriptor, ReflectMessage as _, Value,
};
use sha2::{Digest as _, Sha256};

pub use self::schema::SchemaError;
use self::well_known::{CONTENT, WellKnown};
use self::write::write_message;
use crate::document::{Document, invalid};
use crate::error::{EvalProblem, shorten};
use crate::library::{unsigned, widen};
use crate::memory::{charge_decoded, refunding_errors};
use crate::{Expression, MAX_DOCUMENT_DEPTH, MAX_VALUES};

/// The size of the prefix of Confluent's serializers for the first type of a schema: a zero byte,
/// the schema's ID, and the type's index.
const REGISTRY_PREFIX_BYTES: usize = 6;

/// A message type of Protocol Buffers. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct MessageType(MessageDescriptor);

/// The error for a descriptor set that does not provide a message type.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DescriptorError {
    /// The bytes are not a complete `FileDescriptorSet`. Contains the decoder's message.
    #[error("it is not a complete descriptor set: {0}")]
    Invalid(String),
    /// No message has the name. Contains the first names that exist.
    #[error("it has no such message type, only {0}")]
    UnknownType(String),
}

impl MessageType {
    /// Finds the type with this full `name` in an encoded `FileDescriptorSet`.
    ///
    /// # Errors
    /// Fails if the set is invalid, lacks an import, or has no such type.
    pub fn new(descriptor_set: &[u8], name: &str) -> Result<Self, DescriptorError> {
        let pool = DescriptorPool::decode(descriptor_set);
        let pool = pool.map_err(|error| DescriptorError::Invalid(shorten(&error.to_string())))?;
        pool.get_message_by_name(name).map(Self).ok_or_else(|| {
            let names = pool
                .all_messages()
                .map(|known| format!("`{}`", known.full_name()));
            DescriptorError::UnknownType(shorten(&Vec::from_iter(names).join(", ")))
        })
    }

    /// Validates the fields that `expression` reads, if `protobuf` has this type.
    ///
    /// # Errors
    /// Fails if a path does not exist in the schema, or an enum is compared with text.
    pub fn check(&self, expression: &Expression) -> Result<(), SchemaError> {
        schema::check(&expression.0.tree, &self.0)
    }

    /// Returns a value that is the same for equal types.
    pub(crate) fn digest(&self) -> [u8; 32] {
        let files = Sha256::digest(self.0.parent_pool().encode_to_vec());
        let digest = Sha256::new_with_prefix(files).chain_update(self.0.full_name());
        digest.finalize().into()
    }

    pub(crate) fn decode(&self, payload: &[u8]) -> Document {
        let decode = || {
            // No field has the number 0.
            if payload.len() >= REGISTRY_PREFIX_BYTES && payload[0] == 0 {
                return Err(format!(
                    "it starts with a zero byte, as the prefix of a schema registry does; remove \
                     that in an earlier route, with `payload.slice({REGISTRY_PREFIX_BYTES}, \
                     size(payload))` for the schema's first type"
                ));
            }
            // The library's memory is not limited, and two bytes can make a message.
            let mut count = Count::default();
            count_values(&self.0, payload, 0, &mut count)?;
            let bytes = count.values * BYTES_PER_VALUE + count.messages * BYTES_PER_MESSAGE;
            charge_decoded(bytes + 2 * payload.len()).map_err(|problem| problem.to_string())?;
            let message = DynamicMessage::decode(self.0.clone(), payload);
            Ok(read_message(&message.map_err(|error| error.to_string())?).into())
        };
        refunding_errors(decode).map_err(|reason: String| invalid("Protobuf", payload, &reason))
    }

    pub(crate) fn encode(&self, value: &dyn Val) -> Result<Vec<u8>, EvalProblem> {
        let message = write_message(&self.0, value, 0);
        let message = message.map_err(|reason| EvalProblem::Encode(shorten(&reason)))?;
        Ok(message.encode_to_vec())
    }
}

impl PartialEq for MessageType {
    fn eq(&self, other: &Self) -> bool {
        let own = self.0.parent_pool();
        let others = other.0.parent_pool();
        self.0.full_name() == other.0.full_name()
            && own
                .file_descriptor_protos()
                .eq(others.file_descriptor_protos())
    }
}

/// The memory of a value and of a message without its text, in the library's form and in CEL's.
const BYTES_PER_VALUE: usize = 160;
const BYTES_PER_MESSAGE: usize = 1024;

/// The parts of a payload.
#[derive(Default)]
struct Count {
    values: usize,
    messages: usize,
}

/// Adds an upper bound of the values in a message to `count`, and checks the limits of a payload.
fn count_values(
    message: &MessageDescriptor,
    mut bytes: &[u8],
    depth: usize,
    count: &mut Count,
) -> Result<(), String> {
    if depth > MAX_DOCUMENT_DEPTH {
        return Err(format!(
            "it nests more than {MAX_DOCUMENT_DEPTH} levels deep"
        ));
    }
    count.messages += 1;
    count.values += message
        .fields()
        .filter(|field| !field.supports_presence())
        .count();
    while !bytes.is_empty() && count.values <= MAX_VALUES {
        let (number, wire_type) = decode_key(&mut bytes).map_err(|error| error.to_string())?;
        let mut varint = || decode_varint(&mut bytes).map_err(|error| error.to_string());
        let length = match wire_type {
            WireType::Varint => varint().map(|_| 0)?,
            WireType::ThirtyTwoBit => 4,
            WireType::SixtyFourBit => 8,
            WireType::LengthDelimited => usize::try_from(varint()?).unwrap_or(usize::MAX),
            WireType::StartGroup | WireType::EndGroup => {
                return Err("it has a group, which is not supported".to_owned());
            }
        };
        let (content, rest) = bytes
            .split_at_checked(length)
            .ok_or("it ends inside a value")?;
        bytes = rest;
        count.values += 1;
        let field = if wire_type == WireType::LengthDelimited {
            message.get_field(number)
        } else {
            None
        };
        match field.map(|field| field.kind()) {
            Some(Kind::Message(inner)) => count_values(&inner, content, depth + 1, count)?,
            Some(Kind::String | Kind::Bytes) | None => {}
            Some(packed) if packed.wire_type() == WireType::Varint => count.values += length,
            Some(_) => count.values += length / 4,
        }
    }
    if count.values > MAX_VALUES {
        Err(format!("it has more than {MAX_VALUES} values"))
    } else {
        Ok(())
    }
}

/// Converts a message. A field that is not set is absent, unless it cannot be told from its default.
fn read_message(message: &DynamicMessage) -> Box<dyn Val> {
    let descriptor = message.descriptor();
    if let Some(value) = WellKnown::of(&descriptor).and_then(|kind| read_plain(message, kind)) {
        return value;
    }
    let fields = descriptor.fields();
    let fields = fields.filter(|field| !field.supports_presence() || message.has_field(field));
    let fields = fields.map(|field| {
        (
            field.name().to_owned().into(),
            read(&message.get_field(&field)),
        )
    });
    Box::new(CelMap::from(
        fields.collect::<HashMap<CelMapKey<'static>, _>>(),
    ))
}

/// Converts a message that stands for a plain value.
fn read_plain(message: &DynamicMessage, kind: WellKnown) -> Option<Box<dyn Val>> {
    Some(match kind {
        WellKnown::Timestamp => {
            let seconds = message.get_field_by_number(1)?.as_i64()?;
            let nanos = message.get_field_by_number(2)?.as_i32()?.try_into().ok()?;
            let time = DateTime::from_timestamp(seconds, nanos);
            let time = time.filter(|time| weida_time::is_in_range(*time))?;
            Box::new(CelTimestamp::from(time.fixed_offset()))
        }
        WellKnown::Wrapper => read(&*message.get_field_by_number(CONTENT)?),
        WellKnown::Value => match message.fields().next() {
            Some((field, value)) if field.number() != well_known::NULL => read(value),
            Some(_) | None => Box::new(CelNull),
        },
    })
}

fn read(value: &Value) -> Box<dyn Val> {
    match value {
        Value::Bool(flag) => Box::new(CelBool::from(*flag)),
        Value::I32(number) | Value::EnumNumber(number) => {
            Box::new(CelInt::from(i64::from(*number)))
        }
        Value::I64(number) => Box::new(CelInt::from(*number)),
        Value::U32(number) => unsigned(u64::from(*number)),
        Value::U64(number) => unsigned(*number),
        Value::F32(number) => Box::new(widen(*number)),
        Value::F64(number) => Box::new(CelDouble::from(*number)),
        Value::String(text) => Box::new(CelString::from(text.clone())),
        Value::Bytes(bytes) => Box::new(CelBytes::from(bytes.to_vec())),
        Value::Message(message) => read_message(message),
        Value::List(list) => Box::new(CelList::from(Vec::from_iter(list.iter().map(read)))),
        Value::Map(map) => {
            let entries = map.iter().map(|(key, value)| (read_key(key), read(value)));
            Box::new(CelMap::from(entries.collect::<HashMap<_, _>>()))
        }
    }
}

fn read_key(key: &MapKey) -> CelMapKey<'static> {
    match key {
        MapKey::Bool(flag) => (*flag).into(),
        MapKey::I32(number) => i64::from(*number).into(),
        MapKey::I64(number) => (*number).into(),
        MapKey::U32(number) => i64::from(*number).into(),
        MapKey::U64(number) => i64::try_from(*number).map_or_else(|_| (*number).into(), Into::into),
        MapKey::String(text) => text.clone().into(),
    }
}
