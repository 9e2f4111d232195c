//! Converts between NATS replies and request outcomes.

use bytes::Bytes;
use weida_engine::message::cloud_events::Binding;
use weida_engine::message::fields::REQUEST_FIELDS;
use weida_engine::message::header_value;
use weida_engine::{DropCause, HeaderType, Outcome, Refusal, Reply, RequestFailure};

use super::headers::{
    MSG_ID, content_type, content_type_name, fits_nats, is_application_header, is_content_type,
};
use super::topic::{PEER, is_gateway_only, is_server_command};
use crate::codec::{HeaderBlock, HeaderList, MessageRef};

// The headers of an error reply in the format of the NATS services framework.
const ERROR: &str = "Nats-Service-Error";
const ERROR_CODE: &str = "Nats-Service-Error-Code";
/// The header that carries the status line of a reply, such as `404 Message Not Found`.
const STATUS: &str = "nats.status";
const NO_RESPONDERS: &str = "503";

/// Converts the reply of a NATS responder. Returns `None` if its headers are invalid or too large.
pub(super) fn to_reply(message: MessageRef<'_>) -> Option<Reply> {
    let mut reply = Reply {
        payload: Bytes::copy_from_slice(message.payload),
        ..Reply::default()
    };
    if message.headers.is_empty() {
        return Some(reply);
    }
    let block = HeaderBlock::parse(message.headers).ok()?;
    reply.content_type = content_type(&block.headers, &mut reply.headers).ok()?;
    for (name, value) in block.headers.iter() {
        let is_mapped = reply.content_type.is_some() && is_content_type(name);
        if !is_mapped && !is_gateway_only(name) {
            let value = header_value::from_text(value);
            let pushed = reply.headers.push_received(name, value, &REQUEST_FIELDS);
            pushed.ok()?;
        }
    }
    let error_code = block.headers.get(ERROR_CODE);
    reply.failure = error_code.map(|code| failure(code.parse().unwrap_or(400)));
    if let Some(status) = block.status {
        let line = format!("{:03} {}", status.code, status.description);
        reply.headers.push(STATUS, line.trim_end()).ok()?;
        reply.failure = reply
            .failure
            .or_else(|| (status.code >= 400).then(|| failure(status.code)));
    }
    reply.headers.mark_cloud_event(Binding::Nats);
    Some(reply)
}

/// Returns the failure for a responder's HTTP-like error code.
const fn failure(code: u16) -> RequestFailure {
    match code {
        404 | 503 => RequestFailure::UnknownEndpoint,
        413 => RequestFailure::TooLarge,
        // The responder may have acted on the request.
        500..600 => RequestFailure::Indeterminate,
        _ => RequestFailure::Rejected,
    }
}

/// Converts the headers of a reply for a NATS requester. Invalid headers are omitted rather than
/// failing the reply. So are commands to the server, because the reply subject may be a stream's.
pub(super) fn from_reply(reply: &Reply) -> HeaderList {
    let reply = &*reply.to_binding(Binding::Nats);
    let mut headers = HeaderList::new();
    let status = reply.headers.get(STATUS);
    let has_status = status.is_some_and(|status| headers.set_status(status).is_ok());
    let mut push = |name: &str, value: &str| {
        let _: Result<(), _> = headers.push(name, value); // Invalid headers are omitted.
    };
    for header in reply.headers.outgoing() {
        let name = header.name;
        // The ID is forwarded as on a route between two core subjects.
        if is_application_header(name) && (!is_server_command(name) || name == MSG_ID) {
            push(&header_value::encode_name(name), &header.to_text(fits_nats));
        }
    }
    if let Some(text) = &reply.content_type {
        let text = header_value::to_text(text, HeaderType::TEXT, fits_nats);
        push(content_type_name(&reply.headers), &text);
    }
    if let Some(peer) = &reply.peer {
        push(PEER, &peer.to_string());
    }
    if let Some(failure) = reply.failure
        && !has_status
        && headers.get(ERROR_CODE).is_none()
    {
        push_service_error(&mut headers, error_code(failure), failure);
    }
    headers
}

/// Returns the headers that tell a requester why it gets no reply.
pub(super) fn from_failure(outcome: &Outcome) -> HeaderList {
    let mut headers = HeaderList::new();
    let failure = RequestFailure::of(outcome);
    match (failure, outcome) {
        (RequestFailure::UnknownEndpoint, _) => {
            let _: Result<(), _> = headers.set_status(NO_RESPONDERS); // The status is valid.
        }
        (_, Outcome::Refused(Refusal::QueueFull) | Outcome::Dropped(DropCause::QueueFull)) => {
            push_service_error(&mut headers, "503", failure);
        }
        _ => push_service_error(&mut headers, error_code(failure), failure),
    }
    headers
}

const fn error_code(failure: RequestFailure) -> &'static str {
    match failure {
        RequestFailure::UnknownEndpoint => "503",
        RequestFailure::Rejected => "400",
        RequestFailure::TooLarge => "413",
        RequestFailure::NoReply => "504",
        RequestFailure::Indeterminate => "500",
    }
}

fn push_service_error(headers: &mut HeaderList, code: &str, failure: RequestFailure) {
    for (name, value) in [(ERROR_CODE, code), (ERROR, failure.as_str())] {
        let _: Result<(), _> = headers.push(name, value); // Omitted if the headers are full.
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(headers: &str) -> Reply {
        let message = MessageRef {
            subject: b"_INBOX.1",
            sid: b"0",
            reply: None,
            headers: headers.as_bytes(),
            payload: b"body",
        };
        to_reply(message).unwrap()
    }

    #[test]
    fn error_replies_keep_their_status_and_headers() {
        for (block, failure) in [
            ("NATS/1.0 204 EOB\r\nNats-Num-Pending: 0\r\n\r\n", None),
            (
                "NATS/1.0 404 Not Found\r\n\r\n",
                Some(RequestFailure::UnknownEndpoint),
            ),
            (
                "NATS/1.0\r\nNats-Service-Error: busy\r\nNats-Service-Error-Code: 429\r\n\r\n",
                Some(RequestFailure::Rejected),
            ),
        ] {
            let reply = convert(block);
            assert_eq!(reply.failure, failure);
            assert_eq!(from_reply(&reply).to_block(), block);
        }
    }

    #[test]
    fn reply_cannot_command_the_requesters_server() {
        let reply = convert("NATS/1.0\r\nNats-Rollup: all\r\nWeida-Peer: x\r\n\r\n");
        assert!(from_reply(&reply).is_empty());
    }

    #[test]
    fn failures_become_no_responders_or_service_errors() {
        let no_responders = from_failure(&Outcome::Dropped(DropCause::NoSubscriber));
        assert_eq!(no_responders.to_block(), "NATS/1.0 503\r\n\r\n");
        for (outcome, code, name) in [
            (Outcome::Refused(Refusal::Rejected), "400", "rejected"),
            (Outcome::Refused(Refusal::QueueFull), "503", "rejected"),
            (Outcome::Refused(Refusal::TooLarge), "413", "too-large"),
            (Outcome::Dropped(DropCause::Expired), "504", "no-reply"),
            (Outcome::Indeterminate, "500", "indeterminate"),
        ] {
            let headers = from_failure(&outcome);
            assert!(
                headers.iter().eq([(ERROR_CODE, code), (ERROR, name)]),
                "{headers:?}"
            );
        }
    }
}
