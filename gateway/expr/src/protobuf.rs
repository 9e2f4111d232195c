//! Converts between Protocol Buffers and CEL values, by the descriptor of a message type.

use std::collections::HashMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cel::common::types::{
    CelBool, CelBytes, CelDouble, CelInt, CelList, CelMap, CelMapKey, CelNull, CelString,
    CelTimestamp,
};
use cel::common::value::Val;
use chrono::DateTime;
use prost_reflect::prost::Message as _;
use prost_reflect::prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor,
    ReflectMessage as _, Value,
};
use sha2::{Digest as _, Sha256};

use crate::document::{Document, invalid};
use crate::error::{EvalProblem, shorten};
use crate::library::{double, integer, unsigned, widen};
use crate::memory::{FREE_VALUES, reserve_for_payload};
use crate::output::unwrap_optional;
use crate::{MAX_DOCUMENT_DEPTH, MAX_VALUES};

const TIMESTAMP: &str = "google.protobuf.Timestamp";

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

    /// Returns whether the type has a field with this name.
    #[must_use]
    pub fn has_field(&self, name: &str) -> bool {
        self.0.get_field_by_name(name).is_some()
    }

    /// Returns a value that is the same for equal types.
    pub(crate) fn digest(&self) -> [u8; 32] {
        let files = Sha256::digest(self.0.parent_pool().encode_to_vec());
        let digest = Sha256::new_with_prefix(files).chain_update(self.0.full_name());
        digest.finalize().into()
    }

    pub(crate) fn decode(&self, payload: &[u8]) -> Document {
        let decode = || {
            // The library's memory is not limited, and two bytes can make a message.
            let mut values = 0;
            count_values(&self.0, payload, 0, &mut values)?;
            if values > FREE_VALUES {
                reserve_for_payload(payload.len());
            }
            let message = DynamicMessage::decode(self.0.clone(), payload);
            Ok(read_message(&message.map_err(|error| error.to_string())?).into())
        };
        decode().map_err(|reason: String| invalid("Protobuf", payload, &reason))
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

/// Adds an upper bound of the values in a message to `count`, and checks the limits of a payload.
fn count_values(
    message: &MessageDescriptor,
    mut bytes: &[u8],
    depth: usize,
    count: &mut usize,
) -> Result<(), String> {
    if depth > MAX_DOCUMENT_DEPTH {
        return Err(format!(
            "it nests more than {MAX_DOCUMENT_DEPTH} levels deep"
        ));
    }
    *count += message
        .fields()
        .filter(|field| !field.supports_presence())
        .count();
    while !bytes.is_empty() && *count <= MAX_VALUES {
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
        *count += 1;
        let field = if wire_type == WireType::LengthDelimited {
            message.get_field(number)
        } else {
            None
        };
        match field.map(|field| field.kind()) {
            Some(Kind::Message(inner)) => count_values(&inner, content, depth + 1, count)?,
            Some(Kind::String | Kind::Bytes) | None => {}
            Some(packed) if packed.wire_type() == WireType::Varint => *count += length,
            Some(_) => *count += length / 4,
        }
    }
    if *count > MAX_VALUES {
        Err(format!("it has more than {MAX_VALUES} values"))
    } else {
        Ok(())
    }
}

/// Converts a message. A field that is not set is absent, unless it cannot be told from its default.
fn read_message(message: &DynamicMessage) -> Box<dyn Val> {
    let descriptor = message.descriptor();
    let time = || {
        let seconds = message.get_field_by_number(1)?.as_i64()?;
        let nanos = message.get_field_by_number(2)?.as_i32()?.try_into().ok()?;
        let time = DateTime::from_timestamp(seconds, nanos)?;
        crate::time::is_in_range(&time).then(|| time.fixed_offset())
    };
    if let Some(time) = (descriptor.full_name() == TIMESTAMP).then(time).flatten() {
        return Box::new(CelTimestamp::from(time));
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

fn write_message(
    descriptor: &MessageDescriptor,
    value: &dyn Val,
    depth: usize,
) -> Result<DynamicMessage, String> {
    let mut message = DynamicMessage::new(descriptor.clone());
    let name = descriptor.full_name();
    let text = value.downcast_ref::<CelString<'_>>();
    let time = value
        .downcast_ref::<CelTimestamp>()
        .map(|time| *time.inner());
    let time = time.or_else(|| DateTime::parse_from_rfc3339(text?.inner()).ok());
    if let Some(time) = time
        && name == TIMESTAMP
    {
        let nanos = time.timestamp_subsec_nanos().cast_signed();
        for (number, value) in [(1, Value::I64(time.timestamp())), (2, Value::I32(nanos))] {
            let set = message.try_set_field_by_number(number, value);
            set.map_err(|error| error.to_string())?;
        }
        return Ok(message);
    }
    if depth > MAX_DOCUMENT_DEPTH {
        return Err("it nests too deeply".to_owned());
    }
    let map = value.downcast_ref::<CelMap<'_>>();
    let map =
        map.ok_or_else(|| format!("`{name}` needs a map, not {}", value.get_type().name()))?;
    for (key, value) in map.inner() {
        let key = key
            .inner()
            .downcast_ref::<CelString<'_>>()
            .map_or("", |key| key.inner());
        let field = descriptor.get_field_by_name(key);
        let field = field.or_else(|| descriptor.get_field_by_json_name(key));
        let field = field.ok_or_else(|| format!("`{name}` has no field {key:?}"))?;
        let value = unwrap_optional(value.as_ref());
        if value.downcast_ref::<CelNull>().is_some() {
            continue;
        }
        if let Some(oneof) = field.containing_oneof()
            && oneof.fields().any(|other| message.has_field(&other))
        {
            return Err(format!(
                "`{}` takes only one of its fields",
                oneof.full_name()
            ));
        }
        let set = message.try_set_field(&field, write_field(&field, value, depth + 1)?);
        set.map_err(|_| mismatch(&field, value))?;
    }
    Ok(message)
}

fn mismatch(field: &FieldDescriptor, value: &dyn Val) -> String {
    format!(
        "`{}` cannot hold this {}",
        field.full_name(),
        value.get_type().name()
    )
}

fn write_field(field: &FieldDescriptor, value: &dyn Val, depth: usize) -> Result<Value, String> {
    let list = value.downcast_ref::<CelList<'_>>();
    let map = value.downcast_ref::<CelMap<'_>>();
    match (field.kind(), list, map) {
        (Kind::Message(entry), _, Some(map)) if field.is_map() => {
            let keys = entry.map_entry_key_field();
            let values = entry.map_entry_value_field();
            let entries = map.inner().iter().map(|(key, element)| {
                let key = write(&keys, key.inner(), depth)?.into_map_key();
                let key = key.ok_or_else(|| mismatch(field, value))?;
                Ok((key, write(&values, element.as_ref(), depth)?))
            });
            entries.collect::<Result<_, _>>().map(Value::Map)
        }
        (_, Some(list), _) if field.is_list() => {
            let elements = list.inner().iter();
            let elements = elements.map(|element| write(field, element.as_ref(), depth));
            elements.collect::<Result<_, _>>().map(Value::List)
        }
        _ => write(field, value, depth),
    }
}

/// Converts one value. Text stands for an integer, bytes or an enum as in Protobuf's JSON mapping.
fn write(field: &FieldDescriptor, value: &dyn Val, depth: usize) -> Result<Value, String> {
    fn whole<T: TryFrom<i128>>(value: &dyn Val, text: Option<&str>) -> Option<T> {
        let exact = || {
            double(value)
                .filter(|n| n.fract() == 0.0)
                .map(|n| n as i128)
        };
        let number = integer(value).or_else(exact).or_else(|| text?.parse().ok());
        number?.try_into().ok()
    }
    let text = value
        .downcast_ref::<CelString<'_>>()
        .map(|text| text.inner());
    let converted = match field.kind() {
        Kind::Message(inner) => Some(Value::Message(write_message(&inner, value, depth)?)),
        Kind::Double => double(value).map(Value::F64),
        Kind::Float => double(value)
            .filter(|n| (*n as f32).is_finite() || !n.is_finite())
            .map(|n| Value::F32(n as f32)),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => whole(value, text).map(Value::I32),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => whole(value, text).map(Value::I64),
        Kind::Uint32 | Kind::Fixed32 => whole(value, text).map(Value::U32),
        Kind::Uint64 | Kind::Fixed64 => whole(value, text).map(Value::U64),
        Kind::Bool => value
            .downcast_ref::<CelBool>()
            .map(|flag| Value::Bool(*flag.inner())),
        Kind::String => text.map(|text| Value::String(text.to_owned())),
        Kind::Bytes => {
            let bytes = value
                .downcast_ref::<CelBytes<'_>>()
                .map(|bytes| bytes.inner().to_vec());
            let bytes = bytes.or_else(|| STANDARD.decode(text?).ok());
            bytes.map(|bytes| Value::Bytes(bytes.into()))
        }
        Kind::Enum(names) => {
            let named = || Some(names.get_value_by_name(text?)?.number());
            whole(value, None).or_else(named).map(Value::EnumNumber)
        }
    };
    converted.ok_or_else(|| mismatch(field, value))
}
