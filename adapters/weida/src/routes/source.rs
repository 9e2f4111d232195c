//! The sources of routes that read from weida.
//!
//! A source's backlog is the messages that it has read but its route has not accepted yet. A source
//! reads payloads only while that backlog is short. Unread transfers fill the flow-control windows
//! of their connections, which makes their senders wait. Each path has its own connections, so a
//! stalled route does not stall another.

pub(crate) mod demand;
pub(crate) mod inbound;
mod pull;
mod queue;
mod reply;
mod subscribe;

use weida_engine::SourceHandle;

pub(crate) use self::pull::{PullEndpoint, PullSource};
pub(crate) use self::queue::QueueSource;
pub(crate) use self::reply::ReplySource;
pub(crate) use self::subscribe::{SubscribeSource, SubscribedRoute};

/// Maximum number of transfers that a source handles in one batch. Also the maximum number of
/// messages in its backlog.
const BATCH: usize = 64;
/// The backlog size at which a source stops reading.
const MAX_BACKLOG_BYTES: usize = 1 << 20;

pub(crate) fn has_capacity(source: &SourceHandle) -> bool {
    source.backlog() < BATCH
        && source.backlog_bytes() < MAX_BACKLOG_BYTES
        && !source.is_window_full()
}
