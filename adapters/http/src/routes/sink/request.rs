//! Builds the request for a message or a batch.

use std::sync::Arc;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Uri};
use serde::de::IgnoredAny;
use sha2::{Digest, Sha256};
use weida_engine::adapter::PayloadEncoder as _;
use weida_engine::config::mask_query;
use weida_engine::message::cloud_events::Binding;
use weida_engine::message::fields::EXPIRY;
use weida_engine::message::fields::canonical_name;
use weida_engine::message::identity::{Spelling, identity_headers};
use weida_engine::message::json;
use weida_engine::{
    Delivery, DropCause, Envelope, NameRejected, ReservedNames, Route, TopicSyntax,
};

use super::influx::InfluxEncoder;
use crate::client::secrets::RoutePath;
use crate::codec::percent;
use crate::codec::query::Query;
use crate::config::broker::{BatchFormat, Method, Server, SinkConfig, precision};
use crate::routes::headers::{self, TRACEPARENT, TRACESTATE, TooManyHeaders};

/// The syntax of `to.path`. A template writes the reserved characters percent-encoded.
pub(crate) const PATHS: TopicSyntax = TopicSyntax::new('/')
    .reserve(" \"#;<>?[\\]^`|")
    .http_path()
    .max_bytes(8 << 10);

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const MESSAGE_KEYS: HeaderName = HeaderName::from_static("weida-idempotency-keys");
const TOPIC: HeaderName = HeaderName::from_static("weida-topic");
const VIA: HeaderName = HeaderName::from_static("weida-via");

/// The reason why a message cannot be sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EncodeError {
    #[error(transparent)]
    Name(#[from] NameRejected),
    #[error("the path would contain a `.` or `..` segment, which addresses another resource")]
    DotSegment,
    #[error("the URL is longer than 64 KiB")]
    TooLong,
    #[error(transparent)]
    Headers(#[from] TooManyHeaders),
    #[error("the payload is not JSON, so it cannot be part of a JSON array: {0}")]
    NotJson(NotJson),
    #[error("the payload is not JSON, so it cannot be a document: {0}")]
    NotDocument(NotJson),
    #[error("the payload has several lines, so it cannot be part of a batch of lines")]
    SeveralLines,
}

/// The reason why a payload is not JSON.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotJson {
    #[error("it is not UTF-8")]
    Encoding,
    #[error(transparent)]
    Syntax(#[from] serde_json::Error),
}

impl EncodeError {
    pub(crate) const fn remedy(&self) -> Option<&'static str> {
        match self {
            Self::NotJson(_) | Self::NotDocument(_) => Some(weida_engine::remedy::SEND_JSON),
            _ => None,
        }
    }

    pub(crate) const fn cause(&self) -> DropCause {
        match self {
            Self::Name(rejected) => rejected.cause,
            Self::DotSegment => DropCause::BadName,
            Self::TooLong => DropCause::NameTooLong,
            Self::Headers(_) => DropCause::HeadersTooLarge,
            Self::NotJson(_) | Self::NotDocument(_) | Self::SeveralLines => DropCause::BadPayload,
        }
    }
}

/// Appends a name in the syntax [`PATHS`] to `out` as a URL path.
pub(crate) fn encode_path(name: &str, out: &mut String) -> Result<(), EncodeError> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,=:@".contains(&byte);
    let mut text = String::new();
    for (index, segment) in PATHS.split(name).enumerate() {
        text.clear();
        PATHS.decode(segment, &mut text);
        // Some servers decode a path before they resolve its dot segments.
        if text
            .split(['/', '\\', ';'])
            .any(|part| matches!(part, "." | ".."))
        {
            return Err(EncodeError::DotSegment);
        }
        out.extend((index > 0).then_some('/'));
        percent::encode(&text, is_plain, out);
    }
    Ok(())
}

fn join_target(mut path: String, query: &str) -> Result<Uri, EncodeError> {
    if !query.is_empty() {
        path.extend(["?", query]);
    }
    path.try_into().map_err(|_| EncodeError::TooLong)
}

/// Returns the JSON in `payload`. It must be standard, because the server parses it.
fn json_of(payload: &[u8]) -> Result<&[u8], NotJson> {
    let text = json::text(payload).ok_or(NotJson::Encoding)?;
    serde_json::from_str::<IgnoredAny>(text)?;
    Ok(text.as_bytes())
}

const fn is_line_break(byte: &u8) -> bool {
    matches!(byte, b'\r' | b'\n')
}

fn without_final_line_break(payload: &[u8]) -> &[u8] {
    let end = payload.iter().rposition(|byte| !is_line_break(byte));
    &payload[..end.map_or(0, |last| last + 1)]
}

pub(super) const fn http_method(method: Method) -> http::Method {
    match method {
        Method::Get => http::Method::GET,
        Method::Post => http::Method::POST,
        Method::Put => http::Method::PUT,
        Method::Patch => http::Method::PATCH,
    }
}

/// Returns the part of `payload` that a batch of this format takes, if it can hold it.
pub(super) fn batch_content(
    format: Option<BatchFormat>,
    payload: &[u8],
) -> Result<&[u8], EncodeError> {
    match format {
        Some(BatchFormat::JsonArray) => json_of(payload).map_err(EncodeError::NotJson),
        Some(BatchFormat::Elasticsearch) => json_of(payload).map_err(EncodeError::NotDocument),
        Some(BatchFormat::Lines) => {
            let line = without_final_line_break(payload);
            if line.iter().any(is_line_break) {
                json_of(line).map_err(|_| EncodeError::SeveralLines)
            } else if line.ends_with(b"\0") {
                Ok(json_of(line).unwrap_or(line))
            } else {
                Ok(line)
            }
        }
        Some(BatchFormat::Influx) | None => Ok(payload),
    }
}

pub(super) fn message_content_type(envelope: &Envelope) -> HeaderValue {
    let unusual = headers::unusual_content_type(&envelope.headers);
    let declared = envelope.content_type.as_deref().or(unusual.as_deref());
    headers::content_type_for(declared, &envelope.payload)
}

pub(super) const fn batch_content_type(format: BatchFormat) -> HeaderValue {
    HeaderValue::from_static(match format {
        BatchFormat::JsonArray => "application/json",
        BatchFormat::Lines | BatchFormat::Elasticsearch => "application/x-ndjson",
        BatchFormat::Influx => "text/plain; charset=utf-8",
    })
}

/// Builds the requests of one route.
#[derive(Debug)]
pub(crate) struct RequestEncoder {
    pub(crate) route: Route,
    pub(crate) method: http::Method,
    /// The template of the path and query, without their secrets.
    pub(crate) shown_path: String,
    server: Arc<Server>,
    /// The queries of the broker's URL and of the route's path.
    query: Query,
    /// The path of all messages, if it has no placeholder.
    fixed_path: Option<String>,
    /// The target of all messages, if it has no placeholder.
    pub(crate) fixed_target: Option<Uri>,
    format: Option<BatchFormat>,
    influx: Option<InfluxEncoder>,
    id_header: Option<String>,
}

impl RequestEncoder {
    pub(crate) fn new(server: &Arc<Server>, config: &SinkConfig, route: Route) -> Self {
        let query = config.query(&server.query);
        let batch = config.batch.as_ref();
        let influx = batch.and_then(|batch| InfluxEncoder::new(batch, precision(&query)?));
        let mut encoder = Self {
            method: http_method(config.method),
            shown_path: config
                .path
                .as_deref()
                .map_or_else(|| "the broker's URL".to_owned(), mask_query),
            server: Arc::clone(server),
            // `check` has rejected an invalid query.
            query: Query::parse(&query).unwrap_or_default(),
            fixed_path: None,
            fixed_target: None,
            format: batch.map(|batch| batch.format),
            influx,
            id_header: config.id_header.clone(),
            route,
        };
        encoder.fixed_path = match config.path_and_query() {
            None => Some(server.path.clone()),
            Some((path, _)) if !path.contains(['{', '}']) => encoder.path_for(path).ok(),
            Some(_) => None,
        };
        if let (Some(path), Some(query)) = (&encoder.fixed_path, encoder.query.as_fixed()) {
            encoder.fixed_target = join_target(path.clone(), query).ok();
        }
        encoder
    }

    /// Validates a message, converts its payload to the batch format, and returns its path and
    /// query. Returns `None` if the message has nothing to send.
    pub(crate) fn prepare(&self, envelope: &mut Arc<Envelope>) -> Result<Option<Uri>, EncodeError> {
        let content = batch_content(self.format, &envelope.payload)?;
        let target = self.target(envelope)?;
        let payload = match &self.influx {
            Some(influx) => influx.encode(&self.route, envelope)?,
            None if content.len() == envelope.payload.len() => return Ok(Some(target)),
            None => Some(envelope.payload.slice_ref(content)),
        };
        let Some(payload) = payload else {
            return Ok(None);
        };
        // This changes a copy. The route keeps the message for retries and dead letters.
        Arc::make_mut(envelope).payload = payload;
        Ok(Some(target))
    }

    /// Returns whether the route writes line protocol.
    pub(crate) const fn writes_points(&self) -> bool {
        self.influx.is_some()
    }

    fn target(&self, envelope: &Envelope) -> Result<Uri, EncodeError> {
        if let Some(target) = &self.fixed_target {
            return Ok(target.clone());
        }
        let route = &self.route;
        let path = match &self.fixed_path {
            Some(path) => path.clone(),
            None => self.path_for(&route.destination_name(envelope, &ReservedNames::NONE)?)?,
        };
        join_target(path, &self.query.render(route, envelope)?)
    }

    fn path_for(&self, name: &str) -> Result<String, EncodeError> {
        let mut path = self.server.path.trim_end_matches('/').to_owned();
        encode_path(name, &mut path)?;
        Ok(path)
    }

    /// Returns the route's own part of the path of `target`.
    pub(crate) fn route_path<'a>(&'a self, target: &'a Uri) -> RoutePath<'a> {
        let base = self.server.path.trim_end_matches('/');
        RoutePath {
            template: self.route.topic.as_str(),
            rendered: target.path().strip_prefix(base).unwrap_or_default(),
        }
    }

    /// Builds the request for `messages`: one, or several if the route sends batches.
    pub(crate) fn encode(
        &self,
        target: &Uri,
        messages: &[Delivery],
    ) -> Result<Request<Bytes>, EncodeError> {
        let configured = self.server.fields();
        // Includes the fields that the client adds, so that the map does not have to grow.
        let mut fields = HeaderMap::with_capacity(configured.len() + 10);
        let body = match self.format {
            Some(format) => self.encode_batch(format, messages, &mut fields),
            None => self.encode_message(&messages[0].envelope, &mut fields)?,
        };
        headers::remove_aliases(&mut fields, configured.keys().chain([&IDEMPOTENCY_KEY]));
        for (name, value) in &*configured {
            fields.insert(name, value.clone());
        }
        let mut request = Request::new(body);
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = target.clone();
        *request.headers_mut() = fields;
        Ok(request)
    }

    fn encode_message(
        &self,
        envelope: &Envelope,
        fields: &mut HeaderMap,
    ) -> Result<Bytes, EncodeError> {
        let outgoing = envelope.to_binding(Binding::Http);
        headers::write(&outgoing.headers, fields)?;
        if let Some(millis) = envelope.missing_expiry_header() {
            fields.append(EXPIRY, headers::value(&millis));
        }
        fields.insert(IDEMPOTENCY_KEY, ascii(&self.idempotency_key(envelope)));
        fields.insert(TOPIC, headers::value(envelope.topic.as_str()));
        if let Some(trace) = &envelope.trace {
            fields.insert(TRACEPARENT, headers::value(&trace.parent));
            if let Some(state) = &trace.state {
                fields.insert(TRACESTATE, headers::value(state));
            }
        }
        for (name, value) in identity_headers(envelope, Spelling::Lower) {
            fields.insert(name, headers::value(&value));
        }
        if !envelope.via.is_empty() {
            fields.insert(VIA, headers::value(&envelope.via.to_text()));
        }
        for (name, value) in envelope
            .dead_letter
            .iter()
            .flat_map(|info| info.headers("weida-"))
        {
            if let Ok(name) = HeaderName::try_from(name) {
                fields.insert(name, headers::value(&value));
            }
        }
        if self.method == http::Method::GET {
            return Ok(Bytes::new());
        }
        fields.insert(CONTENT_TYPE, message_content_type(&outgoing));
        Ok(envelope.payload.clone())
    }

    fn encode_batch(
        &self,
        format: BatchFormat,
        messages: &[Delivery],
        fields: &mut HeaderMap,
    ) -> Bytes {
        let mut body = Vec::new();
        let mut keys = Vec::new();
        for Delivery { envelope, .. } in messages {
            let is_first = keys.is_empty();
            if !is_first {
                keys.push(b',');
            }
            let key = self.idempotency_key(envelope);
            keys.extend(key);
            if format == BatchFormat::Elasticsearch {
                body.extend([br#"{"create":{"_id":""#.as_slice(), &key, b"\"}}\n"].concat());
            }
            let payload = &envelope.payload;
            match format {
                BatchFormat::JsonArray => {
                    body.push(if is_first { b'[' } else { b',' });
                    body.extend_from_slice(payload);
                }
                BatchFormat::Lines | BatchFormat::Elasticsearch => {
                    // Only JSON has line breaks here, and they are white space in it.
                    body.extend(payload.iter().filter(|byte| !is_line_break(byte)));
                    body.push(b'\n');
                }
                BatchFormat::Influx => {
                    body.extend_from_slice(payload);
                    body.push(b'\n');
                }
            }
        }
        body.extend((format == BatchFormat::JsonArray).then_some(b']'));
        fields.insert(CONTENT_TYPE, batch_content_type(format));
        fields.insert(IDEMPOTENCY_KEY, ascii(&hex(Sha256::new_with_prefix(&keys))));
        // A repeated point replaces itself, and the keys of thousands would not fit into a header.
        if format != BatchFormat::Influx {
            fields.insert(MESSAGE_KEYS, ascii(&keys));
        }
        body.into()
    }

    /// Returns a key that is the same for every attempt to send a message on this route. It is a
    /// hash, so that one key does not reveal the next.
    fn idempotency_key(&self, envelope: &Envelope) -> [u8; 32] {
        let mut hash = Sha256::new();
        let mut add = |text: &str| {
            hash.update((text.len() as u64).to_be_bytes());
            hash.update(text);
        };
        add(self.route.id.as_str());
        let mut headers = envelope.headers.outgoing();
        if let Some(name) = self.id_header.as_deref().map(canonical_name)
            && !envelope.id.is_replay()
            && let Some(id) = headers.find(|header| header.name.eq_ignore_ascii_case(name))
        {
            add(envelope.topic.as_str());
            add(id.text);
        } else {
            let (process, number) = envelope.id.into_parts();
            hash.update(process.to_be_bytes());
            hash.update(number.to_be_bytes());
        }
        hex(hash)
    }
}

fn hex(hash: Sha256) -> [u8; 32] {
    let mut digits = [0; 32];
    HEXLOWER.encode_mut(&hash.finalize()[..16], &mut digits);
    digits
}

fn ascii(digits: &[u8]) -> HeaderValue {
    HeaderValue::from_bytes(digits).expect("hex digits and commas are a valid field value")
}
