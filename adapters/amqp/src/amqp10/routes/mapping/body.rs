//! Converts the body sections of a message to a payload and back.
//!
//! | Body | Payload | `amqp.body` |
//! | --- | --- | --- |
//! | one `data` section | its bytes | absent |
//! | several `data` sections | their bytes, joined | `data:` and their sizes |
//! | an `amqp-value` with a string or a binary | its bytes | `string`, `binary` |
//! | any other `amqp-value` | its encoding | `value` |
//! | `amqp-sequence` sections | their encodings, joined | `sequence` |
//! | none | empty | `none` |

use bytes::{Bytes, BytesMut};
use weida_engine::{Envelope, Headers, HeadersError};

use crate::amqp10::codec::{Message, Section, Value, split_values};
use crate::headers::content_type_for;

const BODY: &str = "amqp.body";
/// The sender's content type, if the envelope's is [`ENCODED_CONTENT_TYPE`].
const CONTENT_TYPE: &str = "amqp.content-type";
/// The content type of a payload that is AMQP-encoded.
pub(super) const ENCODED_CONTENT_TYPE: &str = "application/vnd.amqp.value";

/// Sets the payload and the content type. With `text_body`, a string or binary is not left encoded.
pub(super) fn read_body(
    message: &Message,
    text_body: bool,
    envelope: &mut Envelope,
) -> Result<(), HeadersError> {
    envelope.content_type = message.properties.content_type.clone();
    let sections = &*message.body;
    let (payload, kind) = match sections {
        [] => return envelope.headers.push(BODY, "none"),
        [Section::Data(bytes)] => {
            envelope.payload = bytes.clone();
            return Ok(());
        }
        [Section::Value(Value::Binary(bytes), _)] if text_body => (bytes.clone(), "binary"),
        [Section::Value(Value::String(text), encoded)] if text_body => {
            let start = encoded.len().saturating_sub(text.len());
            (encoded.slice(start..), "string")
        }
        [Section::Value(..), ..] => (join(sections), "value"),
        [Section::Sequence(_), ..] => (join(sections), "sequence"),
        [Section::Data(_), ..] => {
            envelope.payload = join(sections);
            let sizes = sections
                .iter()
                .map(|section| section.bytes().len().to_string());
            let sizes = sizes.collect::<Vec<_>>().join(",");
            return envelope.headers.push(BODY, format!("data:{sizes}"));
        }
    };
    envelope.payload = payload;
    if matches!(kind, "value" | "sequence")
        && let Some(original) = envelope.content_type.replace(ENCODED_CONTENT_TYPE.into())
    {
        envelope.headers.push(CONTENT_TYPE, original)?;
    }
    envelope.headers.push(BODY, kind)
}

fn join(sections: &[Section]) -> Bytes {
    if let [section] = sections {
        return section.bytes().clone();
    }
    let mut payload = BytesMut::new();
    for section in sections {
        payload.extend_from_slice(section.bytes());
    }
    payload.freeze()
}

/// Sets the body and the content type. A payload that does not fit `amqp.body` becomes `data`.
pub(super) fn write_body(
    message: &mut Message,
    headers: &Headers,
    payload: &Bytes,
    content_type: Option<&str>,
) {
    let sections = headers.get(BODY).and_then(|kind| restore(kind, payload));
    let content_type = match (&sections, content_type) {
        (Some(_), Some(ENCODED_CONTENT_TYPE)) => {
            let original = headers.get(CONTENT_TYPE);
            let is_encoded = matches!(headers.get(BODY), Some("value" | "sequence"));
            if is_encoded {
                original
            } else {
                original.or(content_type)
            }
        }
        _ => content_type_for(content_type, headers, payload),
    };
    message.properties.content_type = content_type.map(Into::into);
    message.body = sections.unwrap_or_else(|| vec![Section::Data(payload.clone())]);
}

/// Validates the payload, because a weida peer could otherwise append sections of its own.
fn restore(kind: &str, payload: &Bytes) -> Option<Vec<Section>> {
    let value = |value: Value| {
        let encoded = value.to_bytes().into();
        Some(vec![Section::Value(value, encoded)])
    };
    match kind {
        "none" => payload.is_empty().then(Vec::new),
        "string" => value(Value::String(std::str::from_utf8(payload).ok()?.into())),
        "binary" => value(Value::Binary(payload.clone())),
        "value" => (split_values(payload)?.len() == 1)
            .then(|| vec![Section::Value(Value::Null, payload.clone())]),
        "sequence" => Some(
            split_values(payload)?
                .into_iter()
                .map(Section::Sequence)
                .collect(),
        ),
        _ => {
            let mut rest = payload.clone();
            let sections = kind.strip_prefix("data:")?.split(',').map(|size| {
                let size = size.parse().ok().filter(|size| *size <= rest.len())?;
                Some(Section::Data(rest.split_to(size)))
            });
            let sections = sections.collect::<Option<Vec<_>>>()?;
            rest.is_empty().then_some(sections)
        }
    }
}
