//! The sources of routes that read from weida.
//!
//! A source reads payloads only while its backlog is short. Unread transfers fill the flow-control
//! windows of their connections, which makes their senders wait. Each path has its own connections,
//! so a stalled route does not stall another.

mod pull;
mod reply;
mod sequences;
mod subscribe;

use weida_bridge::SourceHandle;

pub(super) use self::pull::{PullEndpoint, PullSource};
pub(super) use self::reply::ReplySource;
pub(super) use self::subscribe::{SubscribeSource, SubscribedRoute};

/// The most transfers that a source handles between two calls into its route.
const BATCH: usize = 64;
/// The backlog size at which a source stops reading.
const MAX_BACKLOG_BYTES: usize = 1 << 20;

fn has_capacity(source: &SourceHandle) -> bool {
    source.backlog() < BATCH && source.backlog_bytes() < MAX_BACKLOG_BYTES
}
