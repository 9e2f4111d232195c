//! Converts between HTTP header fields and message headers.

use std::borrow::Cow;

use http::header::{CONNECTION, CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue};
use weida_engine::message::header_value::{self, fits_line};
use weida_engine::message::limits::MAX_CONTENT_TYPE_BYTES;
use weida_engine::message::payload::guess_content_type;
use weida_engine::message::reserved::{HeaderDirection, is_reserved};
use weida_engine::{HeaderType, Headers, HeadersError};

use crate::codec::{is_framing, percent};

pub(crate) const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
pub(crate) const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");
/// The message header that holds the status code of a reply from an HTTP server.
pub(crate) const STATUS: &str = "http-status";

/// The content codings of IANA's registry, and the compressions that servers take besides them.
const CONTENT_CODINGS: [&str; 16] = [
    "aes128gcm",
    "br",
    "bzip2",
    "compress",
    "dcb",
    "dcz",
    "deflate",
    "exi",
    "gzip",
    "lz4",
    "pack200-gzip",
    "snappy",
    "x-compress",
    "x-gzip",
    "xz",
    "zstd",
];

/// The characters of a field name that CGI and PHP do not distinguish from `-`.
const DASHES: [char; 2] = ['_', '.'];

/// Removes the fields that a server could mistake for one of `names`.
pub(crate) fn remove_aliases<'a>(
    fields: &mut HeaderMap,
    names: impl Iterator<Item = &'a HeaderName>,
) {
    let fold = |byte| {
        if matches!(byte, b'_' | b'.') {
            b'-'
        } else {
            byte
        }
    };
    for name in names {
        let folded = name.as_str().bytes().map(fold);
        let is_alias = |other: &&HeaderName| {
            *other != name && other.as_str().bytes().map(fold).eq(folded.clone())
        };
        for alias in Vec::from_iter(fields.keys().filter(is_alias).cloned()) {
            fields.remove(alias);
        }
    }
}

/// Returns whether the lower-case `name` stays on its HTTP hop. Besides framing, these are
/// credentials, and the fields that servers and proxies trust or take as commands.
pub(crate) fn is_local(name: &str) -> bool {
    const PREFIXES: [&str; 8] = [
        "access-control-",
        "proxy-",
        "x-accel-",
        "x-forwarded-",
        "x-http-method",
        "x-method-",
        "x-original-",
        "x-rewrite-",
    ];
    if name.contains(DASHES) {
        return is_reserved(name, HeaderDirection::Weida) || is_local(&name.replace(DASHES, "-"));
    }
    is_framing(name)
        || is_reserved(name, HeaderDirection::Weida)
        || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || matches!(
            name,
            "accept"
                | "accept-encoding"
                | "authorization"
                | "content-type"
                | "cookie"
                | "forwarded"
                | "proxy"
                | "set-cookie"
                | "user-agent"
                | "x-real-ip"
        )
}

/// Returns `text` as a field value. It is [encoded](header_value) if HTTP cannot carry it.
pub(crate) fn value(text: &str) -> HeaderValue {
    let text = header_value::to_text(text, HeaderType::TEXT, fits_line);
    HeaderValue::from_bytes(text.as_bytes()).expect("the text has no control characters")
}

/// Returns `text` as a field name, with the characters that a name cannot have percent-encoded.
/// Returns `None` if it is longer than 64 KiB.
fn name(text: &str) -> Option<HeaderName> {
    if text.is_empty() {
        return HeaderName::try_from(&*header_value::encode_name(text)).ok();
    }
    HeaderName::try_from(text).ok().or_else(|| {
        let mut encoded = String::new();
        let keep = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        percent::encode(text, keep, &mut encoded);
        HeaderName::try_from(encoded).ok()
    })
}

/// The error for message headers that do not fit into an HTTP message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the message has more headers than HTTP can carry; remove some with `headers.remove`")]
pub(crate) struct TooManyHeaders;

/// Appends the headers of a message to `fields`, except those that stay on their hop.
pub(crate) fn write(headers: &Headers, fields: &mut HeaderMap) -> Result<(), TooManyHeaders> {
    /// Leaves room in a [`HeaderMap`] for the fields that the caller adds.
    const MAX_FIELDS: usize = 4096;
    if headers.len() > MAX_FIELDS {
        return Err(TooManyHeaders);
    }
    for header in headers.outgoing() {
        let Some(field) = name(header.name).filter(|name| !is_local(name.as_str())) else {
            continue;
        };
        let mut text = header.to_text(fits_line);
        if field == CONTENT_ENCODING {
            text = content_codings(&text).into();
            if text.is_empty() {
                continue;
            }
        }
        let appended = fields.try_append(field, value(&text));
        appended.map_err(|_| TooManyHeaders)?;
    }
    Ok(())
}

/// Returns the content codings (RFC 9110 §8.4.1) in a message's `content-encoding`.
///
/// AMQP clients also name a character set there: Celery writes `utf-8` or `binary`, and Spring
/// `UTF-8`, `gzip:UTF-8` or `gzip, UTF-8`. A server answers 415 to a coding that it does not know.
fn content_codings(text: &str) -> String {
    let is_coding = |name: &&str| {
        let mut codings = CONTENT_CODINGS.iter();
        codings.any(|coding| coding.eq_ignore_ascii_case(name))
    };
    Vec::from_iter(text.split([',', ':']).map(str::trim).filter(is_coding)).join(", ")
}

/// Returns the end-to-end fields as message headers.
pub(crate) fn read(fields: &HeaderMap) -> Result<Headers, HeadersError> {
    let is_hop_by_hop = |name: &str| {
        let lists = fields.get_all(CONNECTION).into_iter();
        let mut options = lists.flat_map(|list| list.to_str().unwrap_or_default().split(','));
        options.any(|option| option.trim().eq_ignore_ascii_case(name))
    };
    let mut headers = Headers::new();
    for (name, value) in fields {
        if is_local(name.as_str()) || is_hop_by_hop(name.as_str()) {
            continue;
        }
        let (text, value_type) = header_value::from_bytes(value.as_bytes());
        let value = match value_type {
            HeaderType::TEXT => header_value::from_text(&text),
            _ => (&*text, value_type),
        };
        headers.push_received(name.as_str(), value, &[])?;
    }
    Ok(headers)
}

/// Adds the field `name`, which [`read`] leaves out, to `headers`.
pub(crate) fn read_local(
    fields: &HeaderMap,
    name: &str,
    headers: &mut Headers,
) -> Result<(), HeadersError> {
    for value in fields.get_all(name) {
        let (text, value_type) = header_value::from_bytes(value.as_bytes());
        headers.push_received(name, (&*text, value_type), &[])?;
    }
    Ok(())
}

/// Returns `Content-Type` if a message can carry it.
pub(crate) fn content_type(fields: &HeaderMap) -> Option<Box<str>> {
    let (text, value_type) = header_value::from_bytes(fields.get(CONTENT_TYPE)?.as_bytes());
    let text = header_value::to_text(&text, value_type, |_| true);
    (text.len() <= MAX_CONTENT_TYPE_BYTES).then(|| text.into())
}

/// Returns a content type that its source has left among the headers, because it is long or not
/// text. [`write()`] omits such a header.
pub(crate) fn unusual_content_type(headers: &Headers) -> Option<Cow<'_, str>> {
    let found = headers.unusual_content_type();
    found.map(|header| header.to_text(fits_line))
}

/// Returns the `Content-Type` for a payload.
pub(crate) fn content_type_for(declared: Option<&str>, payload: &[u8]) -> HeaderValue {
    if let Some(declared) = declared {
        return value(declared);
    }
    HeaderValue::from_static(guess_content_type(payload).unwrap_or("application/octet-stream"))
}

#[cfg(test)]
mod tests {
    use weida_engine::message::fields::LONG_CONTENT_TYPE;

    use super::*;

    #[test]
    fn content_type_may_have_any_bytes() {
        for (bytes, expected) in [
            ("text/csv; unit=°C".as_bytes(), "text/csv; unit=°C"),
            (&b"\xff"[..], "base64url:_w"),
        ] {
            let mut fields = HeaderMap::new();
            fields.insert(CONTENT_TYPE, HeaderValue::from_bytes(bytes).unwrap());
            assert_eq!(content_type(&fields).as_deref(), Some(expected));
        }
    }

    #[test]
    fn value_that_is_not_text_keeps_its_bytes() {
        let mut fields = HeaderMap::new();
        fields.insert("raw", HeaderValue::from_bytes(b"\xff").unwrap());
        fields.insert("encoded", HeaderValue::from_static("base64url:_w"));
        let headers = read(&fields).unwrap();
        let values = Vec::from_iter(headers.outgoing().map(|header| header.bytes()));
        assert_eq!(values.concat(), b"\xff\xff");
    }

    #[test]
    fn content_encoding_is_sent_only_for_a_content_coding() {
        for (name, text, expected) in [
            ("content-encoding", "UTF-8", None),
            ("Content-Encoding", "binary", None),
            ("content-encoding", "gzip", Some("gzip")),
            ("content-encoding", "gzip:UTF-8", Some("gzip")),
            ("content-encoding", "br,GZIP, utf-8", Some("br, GZIP")),
        ] {
            let mut headers = Headers::new();
            headers.push(name, text).unwrap();
            let mut fields = HeaderMap::new();
            write(&headers, &mut fields).unwrap();
            let sent = fields.get(CONTENT_ENCODING);
            assert_eq!(sent.map(|value| value.to_str().unwrap()), expected);
        }
    }

    #[test]
    fn empty_name_is_encoded() {
        assert_eq!(name("").unwrap().as_str(), "%%");
    }

    #[test]
    fn long_or_binary_content_type_is_found_among_the_headers() {
        let long = &*"x".repeat(300);
        for (name, text, value_type, expected) in [
            ("Content-Type", long, HeaderType::TEXT, Some(long)),
            (LONG_CONTENT_TYPE, long, HeaderType::TEXT, Some(long)),
            (
                "content-type",
                "_w",
                HeaderType::BINARY,
                Some("base64url:_w"),
            ),
            ("content-type", "text/plain", HeaderType::TEXT, None),
        ] {
            let mut headers = Headers::new();
            headers.push_typed(name, text, value_type).unwrap();
            assert_eq!(unusual_content_type(&headers).as_deref(), expected);
        }
    }
}
