//! The inbox on which a publishing sink receives replies from the server.
//!
//! Each publish has the reply subject `INBOX.TOKEN`, where the token is a number that identifies
//! the publish.

use serde_json::Value;
use weida_net::Disconnect;

use crate::client::{
    ApiError, Connection, ConnectionContext, Event, RequestError, ServerNotice, parse_response,
    reason,
};
use crate::codec::{HeaderBlock, HeaderList, MessageRef, PublishRef, Subject};

const NO_RESPONDERS: u16 = 503;
/// The token of `STREAM.INFO` requests.
pub(super) const INFO_TOKEN: u64 = u64::MAX;

/// Subscribes to a new inbox below `prefix`, and returns it.
pub(super) async fn subscribe(
    prefix: &Subject,
    connection: &mut Connection,
    context: &ConnectionContext,
) -> Result<Subject, Disconnect> {
    let inbox = format!("{prefix}.{:016x}", rand::random::<u64>());
    let (Ok(replies), Ok(inbox)) = (format!("{inbox}.*").parse(), inbox.parse()) else {
        return Err(reason::misconfigured("nats.inbox_prefix is too long"));
    };
    connection.subscribe(&replies, None, 0);
    let subscribed = context.ping(connection, |_| {}).await;
    subscribed.map_err(|disconnect| {
        if disconnect.needs_operator {
            reason::NO_INBOX
        } else {
            disconnect
        }
    })?;
    Ok(inbox)
}

/// Sends a `STREAM.INFO` request to `subject`.
pub(super) fn request_info(subject: &Subject, inbox: &Subject, connection: &mut Connection) {
    let request = PublishRef {
        subject,
        reply: Some((inbox, INFO_TOKEN)),
        headers: &HeaderList::new(),
        payload: b"",
    };
    // An empty message is never too large.
    let _: Result<(), RequestError> = connection.publish(request);
}

/// Waits for the response to [`request_info`]. This discards the server's other replies, so nothing
/// else may be in flight.
pub(super) async fn wait_for_info(
    connection: &mut Connection,
    context: &ConnectionContext,
) -> Result<Result<Value, ApiError>, Disconnect> {
    let progress = connection.progress();
    let response = progress.timeout(connection.response_timeout, async {
        loop {
            match connection.next_event()? {
                None => connection.drive_io().await?,
                Some(Event::Message(reply)) => return Ok(parse_info(reply)),
                Some(Event::Pong(_)) => {}
                Some(Event::Notice(notice)) => {
                    context.record(&notice)?;
                    if matches!(notice, ServerNotice::PublishDenied(_)) {
                        return Ok(Err(RequestError::Denied.into()));
                    }
                }
            }
        }
    });
    let response = context.stop.run_until_cancelled(response).await;
    let response = response.ok_or(Disconnect::SHUTDOWN)?;
    response.unwrap_or(Ok(Err(ApiError::Request(RequestError::TimedOut))))
}

/// Parses the response to [`request_info`].
pub(super) fn parse_info(reply: MessageRef<'_>) -> Result<Value, ApiError> {
    if has_no_responders(reply) {
        return Err(RequestError::NoResponders.into());
    }
    parse_response(reply.payload)
}

/// Returns the token of the publish that a reply belongs to.
pub(super) fn token(reply: MessageRef<'_>) -> Option<u64> {
    let digits = reply.subject.rsplit(|byte| *byte == b'.').next()?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Returns whether the server reports that no subscription matched the publish.
pub(super) fn has_no_responders(reply: MessageRef<'_>) -> bool {
    let status = || HeaderBlock::parse(reply.headers).ok()?.status;
    reply.payload.is_empty() && status().is_some_and(|status| status.code == NO_RESPONDERS)
}
