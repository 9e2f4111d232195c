//! The inbox on which a publishing sink receives replies from the server.
//!
//! Each publish has the reply subject `INBOX.TOKEN`, where the token is a number that identifies
//! the publish.

use weida_net::Disconnect;

use crate::client::{Connection, ConnectionContext, reason};
use crate::codec::{HeaderBlock, MessageRef, Subject};

const NO_RESPONDERS: u16 = 503;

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
