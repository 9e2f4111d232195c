//! Reads `application/x-www-form-urlencoded`, the format of a URL's query and of an HTML form
//! (WHATWG URL Standard §5).

use serde_json::{Map, Value};

use super::envelope::Envelope;
use super::headers::HeadersError;
use super::reserved::QUERY_HEADER;

/// Gives a message the `query` of its request, which also becomes the payload if that is empty.
///
/// # Errors
/// Fails if the message's headers have no room for the query.
pub fn attach_query(envelope: &mut Envelope, query: &str) -> Result<(), HeadersError> {
    if query.is_empty() {
        return Ok(());
    }
    if envelope.payload.is_empty() {
        envelope.payload = to_json(query.as_bytes()).to_string().into();
        envelope.content_type = Some("application/json".into());
    }
    envelope.headers.push(QUERY_HEADER, query)
}

/// Returns the parameters of `encoded` as a JSON object.
///
/// Each value is text, and a repeated name has a list of them. Bytes that are not UTF-8 become
/// U+FFFD.
///
/// ```
/// let json = weida_engine::message::form::to_json(b"id=007&room=a+b%2B&tag=x&tag=y&&tag");
/// assert_eq!(json.to_string(), r#"{"id":"007","room":"a b+","tag":["x","y",""]}"#);
/// ```
#[must_use]
pub fn to_json(encoded: &[u8]) -> Value {
    let mut parameters = Map::new();
    for (name, value) in form_urlencoded::parse(encoded) {
        let value = Value::from(value);
        match parameters.entry(name).or_insert(Value::Null) {
            vacant @ Value::Null => *vacant = value,
            Value::Array(values) => values.push(value),
            first => *first = Value::Array(vec![first.take(), value]),
        }
    }
    Value::Object(parameters)
}
