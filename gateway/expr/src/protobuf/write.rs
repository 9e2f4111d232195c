//! Converts CEL values to messages.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cel::common::types::{CelBool, CelBytes, CelList, CelMap, CelNull, CelString, CelTimestamp};
use cel::common::value::Val;
use chrono::{DateTime, Utc};
use prost_reflect::{
    DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage as _, Value,
};
use weida_time::Reading;

use super::well_known::{self, CONTENT, WellKnown};
use crate::MAX_DOCUMENT_DEPTH;
use crate::big_integer::BigInteger;
use crate::library::{double, integer};
use crate::output::{self, MAX_EXACT_INTEGER, unwrap_optional};

pub(super) fn write_message(
    descriptor: &MessageDescriptor,
    value: &dyn Val,
    depth: usize,
) -> Result<DynamicMessage, String> {
    let mut message = DynamicMessage::new(descriptor.clone());
    let name = descriptor.full_name();
    if depth > MAX_DOCUMENT_DEPTH {
        return Err("it nests too deeply".to_owned());
    }
    let value = unwrap_optional(value);
    // A timestamp may also be given by its fields.
    let is_map = value.downcast_ref::<CelMap<'_>>().is_some();
    if let Some(kind) = WellKnown::of(descriptor)
        && !(kind == WellKnown::Timestamp && is_map)
    {
        write_plain(&mut message, kind, value, depth)?;
        return Ok(message);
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
        if value.downcast_ref::<CelNull>().is_some() && !holds_null(&field) {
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

/// Returns whether `null` is a value of the field, instead of its absence.
fn holds_null(field: &FieldDescriptor) -> bool {
    let kind = field.kind().as_message().and_then(WellKnown::of);
    kind == Some(WellKnown::Value) && !field.is_list()
}

/// Fills a message that stands for a plain value.
fn write_plain(
    message: &mut DynamicMessage,
    kind: WellKnown,
    value: &dyn Val,
    depth: usize,
) -> Result<(), String> {
    let descriptor = message.descriptor();
    let convert = |number| match descriptor.get_field(number) {
        Some(field) => Ok((number, write_field(&field, value, depth + 1)?)),
        None => Err(format!(
            "`{}` lacks its usual fields",
            descriptor.full_name()
        )),
    };
    let fields = match kind {
        WellKnown::Timestamp => {
            let time = time_of(value)?;
            let nanos = time.timestamp_subsec_nanos().cast_signed();
            vec![(1, Value::I64(time.timestamp())), (2, Value::I32(nanos))]
        }
        WellKnown::Wrapper => vec![convert(CONTENT)?],
        WellKnown::Value => vec![match json_field(value) {
            well_known::NULL => (well_known::NULL, Value::EnumNumber(0)),
            well_known::STRING => (well_known::STRING, Value::String(json_text(value)?)),
            number => convert(number)?,
        }],
    };
    for (number, content) in fields {
        let set = message.try_set_field_by_number(number, content);
        set.map_err(|_| {
            let found = value.get_type().name();
            format!("`{}` cannot hold this {found}", descriptor.full_name())
        })?;
    }
    Ok(())
}

fn time_of(value: &dyn Val) -> Result<DateTime<Utc>, String> {
    if let Some(time) = value.downcast_ref::<CelTimestamp>() {
        return Ok(time.inner().to_utc());
    }
    let time = match value.downcast_ref::<CelString<'_>>() {
        Some(text) => Reading::iso(text).and_then(Reading::instant),
        None => {
            return Err(format!(
                "a timestamp cannot hold this {}",
                value.get_type().name()
            ));
        }
    };
    time.map_err(|error| format!("{error}; read it with `timestamp()`"))
}

/// Returns the field of `google.protobuf.Value` for a value. As CEL specifies, an integer that a
/// double would round becomes text.
fn json_field(value: &dyn Val) -> u32 {
    let is_whole = integer(value).is_some() || value.downcast_ref::<BigInteger>().is_some();
    if value.downcast_ref::<CelNull>().is_some() {
        well_known::NULL
    } else if double(value).is_some_and(|number| !is_whole || number.abs() < MAX_EXACT_INTEGER) {
        well_known::NUMBER
    } else if value.downcast_ref::<CelBool>().is_some() {
        well_known::BOOL
    } else if value.downcast_ref::<CelMap<'_>>().is_some() {
        well_known::STRUCT
    } else if value.downcast_ref::<CelList<'_>>().is_some() {
        well_known::LIST
    } else {
        well_known::STRING
    }
}

fn json_text(value: &dyn Val) -> Result<String, String> {
    match value.downcast_ref::<CelBytes<'_>>() {
        Some(bytes) => Ok(STANDARD.encode(bytes.inner())),
        None => output::text(value).map_err(|error| error.to_string()),
    }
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
