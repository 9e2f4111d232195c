//! The bodies of the fuzz targets. Each accepts any bytes, and panics only on a bug in the adapter.
//!
//! They cover what the adapter does with the parts that hyper has parsed.

use std::time::UNIX_EPOCH;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use weida_engine::{Captures, Headers, Template};
use weida_net::http::{Redirect, URLS};

use crate::client::response;
use crate::client::secrets::RequestSecrets;
use crate::codec::{is_framing, percent};
use crate::listener::login;
use crate::routes::headers;
use crate::routes::sink::request::{PATHS, encode_path};
use crate::routes::topic::{self, TOPICS};

/// Splits `data` into its first line, and the lines that are valid fields.
fn head(data: &[u8]) -> (&[u8], HeaderMap) {
    let mut lines = data.split(|byte| *byte == b'\n');
    let first = lines.next().unwrap_or_default();
    let field = |line: &[u8]| {
        let (name, value) = line.split_at(line.iter().position(|byte| *byte == b':')?);
        let value = HeaderValue::from_bytes(value[1..].trim_ascii()).ok()?;
        Some((HeaderName::from_bytes(name).ok()?, value))
    };
    (first, lines.filter_map(field).take(100).collect())
}

/// Reads `data` as a path followed by fields. Checks that the topic has one level per segment and
/// no wildcard, and that no credential or reserved name becomes a message header.
pub fn http_request(data: &[u8]) {
    let (path, fields) = head(data);
    let path = String::from_utf8_lossy(path);
    if let Ok(topic) = topic::from_path(&path) {
        assert_eq!(TOPICS.split(&topic).count(), path.matches('/').count());
        assert!(!topic.contains(['+', '#', '\0']), "{topic:?}");
    }
    for value in fields.values() {
        drop(login::parse_credentials(value));
    }
    for (name, _) in headers::read(&fields).unwrap_or_default().iter() {
        assert!(
            name != "authorization" && !name.starts_with("gateway."),
            "{name}"
        );
    }
}

/// Reads `data` as a status code followed by fields. Checks that a pause is bounded, that a
/// redirect has a plain path, and that the description is one short line.
pub fn http_response(data: &[u8]) {
    let (status, fields) = head(data);
    let status = StatusCode::from_bytes(status).unwrap_or(StatusCode::TEMPORARY_REDIRECT);
    let pause = response::pause(status, &fields, UNIX_EPOCH);
    assert!(pause.unwrap_or_default() <= response::MAX_PAUSE);
    let origin = URLS.parse("http://a").expect("a valid URL");
    let (mut parts, ()) = http::Response::new(()).into_parts();
    parts.status = status;
    parts.headers = fields.clone();
    if let Some(Redirect { target, .. }) = Redirect::read(&parts, &origin, &Uri::default()) {
        assert!(
            target.authority().is_none() && target.path().starts_with('/'),
            "{target}"
        );
    }
    let secrets = RequestSecrets::new("/Secret", "", &fields);
    let text = response::describe(status, &fields, data, &secrets);
    assert!(text.len() < 2048 && !text.contains('\n'), "{text}");
}

/// Uses `data` as a value in a path template, and as a message header. Checks that the value stays
/// one segment and can be decoded, and that the header cannot affect the framing.
pub fn http_message(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let (name, value) = text.split_once(':').unwrap_or(("name", &text));
    let mut message = Headers::new();
    if message
        .push("v", value)
        .and_then(|()| message.push(name, value))
        .is_err()
    {
        return;
    }
    let mut fields = HeaderMap::new();
    headers::write(&message, &mut fields).expect("two headers fit");
    assert!(!fields.keys().any(|name| is_framing(name.as_str())));

    let template = Template::parse("/a/{meta.v}/b", &PATHS).expect("a valid template");
    let rendered = template.render(&Captures::new(&TOPICS, "#", "t").headers(&message));
    let mut path = String::new();
    if rendered.is_ok_and(|name| encode_path(&name, &mut path).is_ok()) {
        let target = Uri::try_from(&path).expect("an encoded path is valid");
        let segments = Vec::from_iter(target.path().split('/').filter_map(percent::decode));
        assert_eq!(segments, ["", "a", value, "b"]);
        assert!(value != ".." && target.query().is_none());
    }
}
