//! The remedies for causes that several protocols have. See [`Reason`](crate::Reason).

use std::io::ErrorKind;

use crate::message::outcome::{DropCause, Outcome, Refusal};

/// The server does not accept connections, or does not answer at all.
pub const START_SERVER: &str = "Check that the server runs, that the host and port in its URL are \
                                right, and that no firewall is in between.";
/// The server's host name does not resolve.
pub const CORRECT_HOST: &str =
    "Correct the host name in the address, or repair this machine's DNS.";
/// The server rejects the login.
pub const CORRECT_LOGIN: &str = "Correct `username` and the password, or the token or key, and \
                                 reload. Check that the server has this account.";
/// The server accepts the login, but denies an operation.
pub const GRANT_PERMISSION: &str =
    "At the broker, give the gateway's login the permission for this operation.";
/// The object that a route names does not exist.
pub const CREATE_MISSING: &str = "Create the missing queue, stream, topic or path at the server, \
                                  or correct its name in the route.";
/// The server has as many connections as it allows.
pub const RAISE_CONNECTION_LIMIT: &str =
    "Raise the server's connection limit, or close other connections to it.";
/// The server has no memory or disk space left.
pub const FREE_SPACE: &str = "Free memory or disk space at the broker.";
/// A queue at the destination is at its limit.
pub const DRAIN_QUEUE: &str = "Start or speed up the queue's consumers, or raise its limit.";
/// A message exceeds a size limit of the destination.
pub const RAISE_SIZE_LIMIT: &str =
    "Raise the destination's limit for the size of a message, or send smaller ones.";
/// The server throttles the gateway.
pub const RAISE_QUOTA: &str =
    "Raise the gateway's quota at the server, or set `rate_limit` on the route.";
/// A message has no subscriber.
pub const START_SUBSCRIBER: &str =
    "Start the subscriber. If these messages need none, set `on_unroutable` on the route.";
/// A subscriber does not keep up.
pub const READ_FASTER: &str = "Make the subscriber read faster or subscribe to less. If it is gone \
                               for good, delete its session.";
/// The destination does not keep up, and reports no error.
pub const SPEED_UP: &str = "Speed up the destination or the line to it, or send less.";
/// A route's dead-letter queue is at its limit.
pub const EMPTY_DEAD_LETTERS: &str = "Fix the cause that `weida-gateway routes dead list {route}` \
                                      shows, then replay or delete the dead letters.";
/// A message has exceeded its route's `timeout`.
pub const RAISE_TIMEOUT: &str = "Restore or speed up the destination. If older messages should \
                                 still arrive, raise the route's `timeout`.";
/// An expression fails for a message.
pub const CORRECT_EXPRESSION: &str = "Correct the expression, or exclude such messages with `when`. \
                                      `weida-gateway tap {route}` shows them.";
/// A route has to read a payload as JSON, and it is something else.
pub const SEND_JSON: &str = "Send JSON, or start `when` with `is_json` to skip other payloads. \
                             `weida-gateway tap {route}` shows them.";
/// A route has to read a payload that is compressed.
pub const SEND_UNCOMPRESSED: &str = "A route cannot read a compressed payload. Turn off \
                                     compression at the sender. An HTTP listener decompresses \
                                     gzip or deflate if the request's `Content-Encoding` names it.";
/// A template gives no valid name for a message.
pub const CORRECT_TEMPLATE: &str = "Give the route a template that suits these messages, or exclude \
                                    them with `when`. `weida-gateway tap {route}` shows them.";
/// A message has no valid name at its destination, as when its routing key is empty.
pub const CORRECT_NAME: &str = "Correct the name in `to`, such as `to.topic`, or filter with \
                                `when`. `weida-gateway tap {route}` shows the messages.";
/// A listener does not accept the credentials of its clients.
pub const ACCEPT_CREDENTIALS: &str = "Give the clients valid credentials, or change the listener's \
                                      login settings to accept those that they have.";
/// A listener refuses banned clients.
pub const LIFT_BAN: &str =
    "If the clients are yours, lift the ban that `weida-gateway bans` shows.";

/// Returns the remedy that follows from a sink's outcome alone.
#[must_use]
pub const fn for_outcome(outcome: &Outcome) -> Option<&'static str> {
    match outcome {
        Outcome::Dropped(DropCause::NoSubscriber) => Some(START_SUBSCRIBER),
        Outcome::Dropped(DropCause::NotAuthorized) => Some(GRANT_PERMISSION),
        Outcome::Dropped(DropCause::Unroutable) | Outcome::Refused(Refusal::UnknownEndpoint) => {
            Some(CREATE_MISSING)
        }
        Outcome::Refused(Refusal::TooLarge) => Some(
            "Raise the size limit that applies, at the destination or in the route's \
             `max_message_bytes`, or send smaller messages.",
        ),
        Outcome::Refused(Refusal::QueueFull) => Some(DRAIN_QUEUE),
        Outcome::Dropped(DropCause::Expired) => Some(RAISE_TIMEOUT),
        Outcome::Dropped(DropCause::BadName | DropCause::NameTooLong) => Some(CORRECT_NAME),
        _ => None,
    }
}

/// Returns the remedy for an address that cannot be bound.
#[must_use]
pub const fn for_bind(error: ErrorKind) -> Option<&'static str> {
    Some(match error {
        ErrorKind::AddrInUse => {
            "Stop the program that has the address (`ss -lntup` names it), or change `bind`."
        }
        ErrorKind::AddrNotAvailable => {
            "Bring up the network interface that has this address, or change `bind`."
        }
        ErrorKind::PermissionDenied => {
            "Give the gateway's user the permission (`CAP_NET_BIND_SERVICE` for a port below \
             1024), or change `bind`."
        }
        _ => return None,
    })
}
