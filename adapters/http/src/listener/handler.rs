//! Turns a request into a message.
//!
//! The checks run in this order: login, method, topic, ACL, route, size, signature. The body is
//! read late, so only a client that may publish can make the listener buffer or decompress one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT_ENCODING, ALLOW, ORIGIN, REFERER};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Incoming};
use tokio::time::{Instant, timeout_at};
use weida_core::TraceContext;
use weida_core::trace::fit_tracestate;
use weida_engine::access::acl::Pattern;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{
    Envelope, HeaderNames, HeadersError, Principal, Reason, Rejection, Topic, Trace,
};
use weida_net::TlsClient;
use weida_net::http::BodyError;

use super::connection::{Connection, IDLE_TIMEOUT};
use super::memory::BodyMemory;
use super::server::Settings;
use super::session::Session;
use crate::codec::compression::{Coding, Decoder, ENCODED_BODY_FIELDS, UnsupportedCoding};
use crate::routes::headers::{self, TRACEPARENT, TRACESTATE};
use crate::routes::source::response::{self, Response};
use crate::routes::source::{RequestMessage, RouteSource, publish};
use crate::routes::topic::{self, InvalidPath, TOPICS};

/// The time that each byte adds to the deadline of its body. The slowest upload is 1 kB/s.
const TIME_PER_BYTE: Duration = Duration::from_millis(1);

/// The reason why a request does not reach a route.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("send messages with {0}; the route's `from.methods` can allow GET, POST and PUT")]
    Method(String),
    #[error("pages of other sites may not send messages")]
    CrossSite,
    #[error(transparent)]
    Path(#[from] InvalidPath),
    #[error("this client may not publish to this topic")]
    NotAuthorized,
    #[error("the login is no longer valid")]
    Revoked,
    #[error("the signature of the body is missing or not valid")]
    Signature,
    #[error("no route takes messages with this topic")]
    NoRoute,
    #[error(transparent)]
    Headers(#[from] HeadersError),
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error(transparent)]
    Coding(#[from] UnsupportedCoding),
    #[error("cannot decompress the body: {0}")]
    Corrupt(std::io::Error),
    #[error("the body did not arrive in time")]
    TooSlow,
    #[error("the gateway has no memory for this message now; send it again")]
    NoMemory,
}

impl RequestError {
    const fn status_and_cause(&self) -> (StatusCode, RefusedCause) {
        use RefusedCause as Cause;
        match self {
            Self::Method(_) => (StatusCode::METHOD_NOT_ALLOWED, Cause::Unsupported),
            Self::CrossSite | Self::NotAuthorized => (StatusCode::FORBIDDEN, Cause::NotAuthorized),
            Self::Revoked => (StatusCode::FORBIDDEN, Cause::NotAuthenticated),
            Self::Signature => (StatusCode::UNAUTHORIZED, Cause::NotAuthenticated),
            Self::Path(_) => (StatusCode::BAD_REQUEST, Cause::BadName),
            Self::NoRoute => (StatusCode::NOT_FOUND, Cause::BadName),
            Self::Headers(_) => (
                StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
                Cause::HeadersTooLarge,
            ),
            Self::Body(BodyError::TooLarge(_)) => (StatusCode::PAYLOAD_TOO_LARGE, Cause::TooLarge),
            Self::Coding(_) => (StatusCode::UNSUPPORTED_MEDIA_TYPE, Cause::Unsupported),
            Self::Body(BodyError::Incomplete(_)) | Self::Corrupt(_) => {
                (StatusCode::BAD_REQUEST, Cause::Malformed)
            }
            Self::TooSlow => (StatusCode::REQUEST_TIMEOUT, Cause::Limit),
            Self::NoMemory => (StatusCode::SERVICE_UNAVAILABLE, Cause::Limit),
        }
    }

    /// Returns the description for the operator, where the cause alone would mislead.
    const fn reason(&self) -> Option<Reason> {
        Some(match self {
            Self::Method(_) => Reason::advised(
                "no route takes the request's method",
                "Change the senders' method, or add it to the route's `from.methods`.",
            ),
            Self::CrossSite => Reason::advised(
                "a browser sent the request for a page of another site",
                "Send the messages from a server, or serve the page from the listener's origin.",
            ),
            Self::Signature => Reason::advised(
                "the signature of the body is missing or not valid",
                "Give the route's `from.signature` the secret and the header that the sender uses.",
            ),
            Self::NoRoute => Reason::advised(
                "no route takes the request's path",
                "Correct the senders' URL, or the `from` of the route that should take it.",
            ),
            Self::Coding(_) => Reason::advised(
                "the request's `Content-Encoding` is not supported",
                "Have the senders use gzip, deflate or no compression.",
            ),
            Self::TooSlow => Reason::new("the body did not arrive in time"),
            _ => return None,
        })
    }
}

pub(super) async fn handle(connection: Arc<Connection>, request: Request<Incoming>) -> Response {
    weida_engine::traffic::mark_interactive();
    let (head, body) = request.into_parts();
    let settings = connection.listener.settings();
    let response = match connection.log_in(&settings, &head.headers).await {
        Err(response) => *response,
        Ok(session) => {
            *connection.deadline.lock() = None;
            let result = connection.receive(&settings, &session, &head, body).await;
            connection.set_has_turn(false);
            *connection.deadline.lock() = Some(Instant::now() + IDLE_TIMEOUT);
            result.unwrap_or_else(|error| connection.reject_request(&session, &head, &error))
        }
    };
    connection.listener.count_response(response.status());
    response
}

/// Returns whether a browser sends the request for a page of another site. Such a page could
/// otherwise use the browser's credentials, or reach a listener on the loopback interface.
fn is_cross_site(head: &Parts) -> bool {
    let fields = &head.headers;
    let is_page = |origin: &HeaderValue| origin.as_bytes().starts_with(b"http") || origin == "null";
    match fields.get("sec-fetch-site") {
        Some(site) if site == "same-origin" => false,
        _ if fields.get(ORIGIN).is_some_and(is_page) => true,
        // Only a GET can leave a page without `Origin`, as for an image or a link.
        _ if head.method != Method::GET => false,
        // `none` means that the user has typed the URL.
        site => site.is_some_and(|site| site != "none") || fields.contains_key(REFERER),
    }
}

/// Fails if there are `routes`, and none of them takes `method`.
fn check_method<'a>(
    routes: impl Iterator<Item = &'a RouteSource> + Clone,
    method: &Method,
) -> Result<(), RequestError> {
    let mut allowed = routes.flat_map(|source| &source.methods).peekable();
    if allowed.peek().is_none() || allowed.clone().any(|allowed| allowed == method) {
        return Ok(());
    }
    let names = BTreeSet::from_iter(allowed.map(Method::as_str));
    Err(RequestError::Method(Vec::from_iter(names).join(", ")))
}

fn trace(fields: &HeaderMap) -> Option<Box<Trace>> {
    let parent = fields.get(TRACEPARENT)?.to_str().ok()?;
    TraceContext::parse_traceparent(parent).ok()?;
    let state = fields.get(TRACESTATE).and_then(|state| state.to_str().ok());
    Some(Box::new(Trace {
        parent: parent.to_owned(),
        state: state.and_then(fit_tracestate).map(str::to_owned),
    }))
}

/// Decompresses a body to at most `limit` bytes. `memory` grows to the larger of its two sizes.
async fn decompress(
    coding: Coding,
    body: Bytes,
    limit: usize,
    memory: &mut BodyMemory,
) -> Result<Bytes, RequestError> {
    let mut payload = Vec::new();
    let mut next = Some(Decoder::new(coding, body));
    while let Some(decoder) = next {
        let chunk;
        (chunk, next) = decoder.next().await.map_err(RequestError::Corrupt)?;
        let size = payload.len() + chunk.len();
        if size > limit {
            return Err(BodyError::TooLarge(limit).into());
        }
        memory.grow_to(size);
        memory.wait_for_room(size).await;
        payload.extend_from_slice(&chunk);
    }
    Ok(payload.into_boxed_slice().into())
}

impl Connection {
    async fn receive(
        &self,
        settings: &Settings,
        session: &Session,
        head: &Parts,
        body: Incoming,
    ) -> Result<Response, RequestError> {
        check_method(settings.routes.iter(), &head.method)?;
        if is_cross_site(head) {
            return Err(RequestError::CrossSite);
        }
        let name = topic::from_path(head.uri.path())?;
        let permissions = &session.permissions;
        if !permissions.publish.allows(&name) {
            return Err(RequestError::NotAuthorized);
        }
        let matches = |source: &&RouteSource| source.filters.iter().any(|f| f.matches(&name));
        let mut routes = Vec::from_iter(settings.routes.iter().filter(matches));
        check_method(routes.iter().copied(), &head.method)?;
        routes.retain(|source| source.methods.contains(&head.method));
        if routes.is_empty() {
            return Err(RequestError::NoRoute);
        }
        let verifiers = || routes.iter().flat_map(|source| &source.signature);
        if verifiers().any(|verifier| verifier.signature(&head.headers).is_none()) {
            return Err(RequestError::Signature);
        }
        let coding = Coding::of(&head.headers)?;
        let limit = settings.max_body_bytes();
        let max_bytes = match body.size_hint().exact() {
            Some(bytes) if coding.is_none() => usize::try_from(bytes).unwrap_or(limit),
            Some(_) | None => limit,
        };
        let mut memory = BodyMemory::new(session.slot.account(), self.address.ip(), max_bytes);
        let mut payload = self.read_body(settings, body, &mut memory).await?;
        session.client.sent.record(payload.len());
        if !verifiers().all(|verifier| verifier.verify(&head.headers, &payload)) {
            return Err(RequestError::Signature);
        }
        if let Some(coding) = coding
            && !payload.is_empty()
        {
            payload = decompress(coding, payload, limit, &mut memory).await?;
        }
        let mut envelope = Envelope::new(Topic::new(&TOPICS, name), payload, Instant::now());
        envelope.session = Some(Arc::clone(&session.client.reference));
        envelope.content_type = headers::content_type(&head.headers);
        envelope.headers = headers::read(&head.headers)?;
        for name in HeaderNames::HTTP_CREDENTIALS {
            // The other routes withhold it like any credential.
            if routes
                .iter()
                .any(|source| source.kept_headers.keeps_credential(name))
            {
                headers::read_local(&head.headers, name, &mut envelope.headers)?;
            }
        }
        if coding.is_some() {
            (envelope.headers).retain(|name, _| !ENCODED_BODY_FIELDS.contains(&name));
        }
        envelope.trace = trace(&head.headers);
        if envelope.trace.is_some() {
            envelope
                .headers
                .retain(|name, _| TRACEPARENT != name && TRACESTATE != name);
        }
        let message = RequestMessage::new(envelope, head.uri.query().unwrap_or_default())?;
        let may_route = |source: &&RouteSource| {
            permissions.may_route(&source.route, message.for_route(source), |filter, name| {
                filter.matches(name)
            })
        };
        if !routes.iter().all(may_route) {
            return Err(RequestError::NotAuthorized);
        }
        if self.revoked.is_cancelled() {
            return Err(RequestError::Revoked);
        }
        publish(&routes, &message)
            .await
            .ok_or(RequestError::NoRoute)
    }

    fn set_has_turn(&self, has_turn: bool) {
        if let Some(tls) = &self.tls {
            tls.set_has_turn(has_turn);
        }
    }

    async fn read_body(
        &self,
        settings: &Settings,
        mut body: Incoming,
        memory: &mut BodyMemory,
    ) -> Result<Bytes, RequestError> {
        let limit = settings.max_body_bytes();
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        if announced > limit {
            return Err(BodyError::TooLarge(limit).into());
        }
        // hyper buffers more of a body once it is polled, so the wait comes first.
        memory.wait_for_room(announced).await;
        if self.listener.process.pressure.stops_reading() {
            return Err(RequestError::NoMemory);
        }
        let mut payload = Vec::new();
        let mut deadline = Instant::now() + settings.handshake_timeout();
        loop {
            self.set_has_turn(memory.has_turn());
            let frame = tokio::select! {
                biased;
                frame = timeout_at(deadline, body.frame()) => frame,
                () = memory.given_up() => return Err(RequestError::TooSlow),
            };
            // The time for which a TLS record waits for memory does not count against the client.
            if frame.is_err() && self.tls.as_ref().is_some_and(TlsClient::is_waiting) {
                deadline = Instant::now() + settings.handshake_timeout();
                continue;
            }
            let frame = frame.map_err(|_| RequestError::TooSlow)?;
            let Some(frame) = frame.transpose().map_err(BodyError::from)? else {
                // The route counts only the length toward its buffer.
                return Ok(payload.into_boxed_slice().into());
            };
            // Trailers are ignored.
            let chunk = frame.into_data().unwrap_or_default();
            let size = payload.len() + chunk.len();
            if size > limit {
                return Err(BodyError::TooLarge(limit).into());
            }
            memory.grow_to(size);
            // A body of unknown size asks for its turn when it becomes large.
            let asked_at = Instant::now();
            memory.wait_for_room(size).await;
            deadline += asked_at.elapsed();
            payload.reserve_exact(announced.saturating_sub(payload.len()));
            payload.extend_from_slice(&chunk);
            let bytes = u32::try_from(chunk.len()).unwrap_or(u32::MAX);
            deadline = (deadline + TIME_PER_BYTE * bytes).min(Instant::now() + IDLE_TIMEOUT);
        }
    }

    fn reject_request(&self, session: &Session, head: &Parts, error: &RequestError) -> Response {
        let (status, cause) = error.status_and_cause();
        let client = &session.client.reference;
        self.listener.record_rejection(&Rejection {
            principal: client.principal.as_ref().map(Principal::to_string),
            address: client.address.clone(),
            name: Some(head.uri.path().to_owned()),
            response: Some(status.to_string()),
            reason: error.reason(),
            ..Rejection::new(&self.listener.name, RefusedOp::Publish, cause.as_str())
        });
        let mut response = response::text(status, error);
        if matches!(error, RequestError::Coding(_)) {
            let codings = HeaderValue::from_static("gzip, deflate");
            response.headers_mut().insert(ACCEPT_ENCODING, codings);
        }
        if let RequestError::Method(allowed) = error {
            response
                .headers_mut()
                .insert(ALLOW, headers::value(allowed));
        }
        // The body may be unread.
        response::closing(response)
    }
}
