//! Builds the listener's responses.

use std::fmt::Display;

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_TYPE, RETRY_AFTER, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, StatusCode};
use http_body_util::Full;
use weida_engine::message::cloud_events::Binding;
use weida_engine::{Ack, AckAction, DropCause, Outcome, Reply, RequestFailure};

use crate::routes::headers;

pub(crate) type Response = http::Response<Full<Bytes>>;

/// The fields with which a response changes how clients treat the whole site, or commands a proxy in
/// front of it. They belong to the listener's operator, and not to the responder of one path.
const SITE_WIDE_FIELDS: [&str; 20] = [
    "accept-ch",
    "alt-svc",
    "clear-site-data",
    "critical-ch",
    "expect-ct",
    "nel",
    "origin-agent-cluster",
    "public-key-pins",
    "public-key-pins-report-only",
    "report-to",
    "reporting-endpoints",
    "secure-session-registration",
    "service-worker-allowed",
    "set-cookie2",
    "set-login",
    "strict-transport-security",
    "use-as-dictionary",
    "x-lighttpd-send-file",
    "x-litespeed-location",
    "x-sendfile",
];

fn new(status: StatusCode, body: Bytes) -> Response {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    response
}

/// Returns a response with one line of text, and the fields that go with its status.
pub(crate) fn text(status: StatusCode, text: impl Display) -> Response {
    let mut response = new(status, format!("{text}\n").into());
    let mut set = |name, value| {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    };
    set(CONTENT_TYPE, "text/plain; charset=utf-8");
    set(X_CONTENT_TYPE_OPTIONS, "nosniff");
    if matches!(
        status,
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS
    ) {
        set(RETRY_AFTER, "1");
    }
    response
}

/// Makes the connection close after `response`.
pub(crate) fn closing(mut response: Response) -> Response {
    let close = HeaderValue::from_static("close");
    response.headers_mut().insert(CONNECTION, close);
    response
}

/// Returns the response to a one-way message. `ack` is `None` if the message is still in flight.
pub(super) fn for_message(ack: Option<Ack>) -> Response {
    let Some(Ack {
        action, outcome, ..
    }) = ack
    else {
        return unconfirmed();
    };
    let cause = match (action, outcome) {
        (AckAction::Acknowledge, Outcome::DeadLettered(cause)) => {
            return text(StatusCode::ACCEPTED, format_args!("dead-lettered: {cause}"));
        }
        (AckAction::Acknowledge, _) => return new(StatusCode::ACCEPTED, Bytes::new()),
        (AckAction::Requeue, Outcome::Indeterminate) => return unconfirmed(),
        (AckAction::Requeue, _) => {
            let reason = "the route cannot take the message now; send it again";
            return text(StatusCode::SERVICE_UNAVAILABLE, reason);
        }
        (AckAction::Reject, Outcome::Refused(refusal)) => refusal.cause(),
        (AckAction::Reject, Outcome::Dropped(cause) | Outcome::DeadLettered(cause)) => cause,
        (AckAction::Reject, _) => DropCause::Expired,
    };
    let status = match cause {
        DropCause::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        DropCause::NameTooLong => StatusCode::URI_TOO_LONG,
        DropCause::HeadersTooLarge => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
        DropCause::RateLimited => StatusCode::TOO_MANY_REQUESTS,
        DropCause::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        DropCause::QueueFull
        | DropCause::StoreFull
        | DropCause::Shutdown
        | DropCause::Expired
        | DropCause::NoSubscriber
        | DropCause::Qos0Disconnected => StatusCode::SERVICE_UNAVAILABLE,
        DropCause::BadName
        | DropCause::BadPayload
        | DropCause::Unroutable
        | DropCause::RefusedByDestination
        | DropCause::NotAuthorized
        | DropCause::AttemptsExhausted
        | DropCause::Loop => StatusCode::UNPROCESSABLE_ENTITY,
    };
    text(
        status,
        format_args!("the route rejected the message: {cause}"),
    )
}

fn unconfirmed() -> Response {
    let reason = "the destination has not confirmed the message, which may still arrive";
    text(StatusCode::GATEWAY_TIMEOUT, reason)
}

/// Returns the response to a request.
pub(super) fn for_request(ack: Option<Ack>) -> Response {
    let failure = match ack {
        Some(Ack {
            outcome: Outcome::Reply(reply),
            ..
        }) => return from_reply(&reply),
        // The destination only confirms requests.
        Some(ack) if ack.outcome.reached().is_some() => return for_message(Some(ack)),
        Some(ack) => RequestFailure::of(&ack.outcome),
        None => RequestFailure::Indeterminate,
    };
    text(
        status_of(failure),
        format_args!("the request failed: {failure}"),
    )
}

const fn status_of(failure: RequestFailure) -> StatusCode {
    match failure {
        RequestFailure::UnknownEndpoint => StatusCode::SERVICE_UNAVAILABLE,
        RequestFailure::Rejected => StatusCode::UNPROCESSABLE_ENTITY,
        RequestFailure::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        RequestFailure::NoReply | RequestFailure::Indeterminate => StatusCode::GATEWAY_TIMEOUT,
    }
}

fn from_reply(reply: &Reply) -> Response {
    let reply = &*reply.to_binding(Binding::Http);
    let status = reply
        .headers
        .get(headers::STATUS)
        .and_then(|text| text.parse().ok());
    let status = status.filter(|status: &StatusCode| (200..600).contains(&status.as_u16()));
    let status = status.or_else(|| reply.failure.map(status_of));
    let content_type = headers::content_type_for(reply.content_type.as_deref(), &reply.payload);
    let mut response = new(status.unwrap_or(StatusCode::OK), reply.payload.clone());
    let fields = response.headers_mut();
    if let Err(error) = headers::write(&reply.headers, fields) {
        return text(StatusCode::BAD_GATEWAY, error);
    }
    fields.remove(headers::STATUS);
    for name in SITE_WIDE_FIELDS {
        fields.remove(name);
    }
    fields.insert(CONTENT_TYPE, content_type);
    response
}
