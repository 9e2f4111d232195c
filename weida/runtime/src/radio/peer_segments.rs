//! Radio-style segments sent by a client `Peer` rather than by a `Radio`. Each goes to one
//! connection, round-robin. See `docs/internals/wire-protocol.md#segments`.

use std::sync::Arc;

use parking_lot::Mutex;
use weida_core::Result;

use super::copy::{CopyParams, LAYERS, SegmentCopy};
use super::drops::DropRecorder;
use super::segment::{Segment, SegmentTerms};
use super::topics::{SenderId, TopicTable};
use crate::budget::ByteBudget;
use crate::config::RuntimeConfig;
use crate::connection::Connection;
use crate::pubsub::DropTable;

/// Segment state of one dialing peer.
pub(crate) struct PeerSegments {
    sender: SenderId,
    drops: Arc<DropTable>,
    /// Byte budget shared by all its segments.
    budget: Arc<ByteBudget>,
}

impl PeerSegments {
    pub(crate) fn new(config: &RuntimeConfig) -> Self {
        let limits = &config.limits;
        Self {
            sender: SenderId::next(),
            drops: Arc::new(DropTable::new(limits.max_sequence_scopes)),
            budget: Arc::new(ByteBudget::new(limits.subscriber_buffer_bytes)),
        }
    }

    pub(crate) fn drops(&self) -> &DropTable {
        &self.drops
    }

    /// Opens the next segment of `topic` at `path`. `topics` is the table of `connection`, which
    /// all peers that use the connection share.
    pub(crate) fn segment(
        &self,
        connection: &Connection,
        path: &str,
        topics: &Mutex<TopicTable>,
        topic: &str,
        terms: SegmentTerms,
    ) -> Result<Segment> {
        let path: Arc<str> = path.into();
        let name: Arc<str> = topic.into();
        // Paths cannot contain NUL, so this key is unambiguous.
        let scope = format!("{path}\0{topic}");
        let mut topics = topics.lock();
        let topic = topics.get_or_insert(&scope)?;
        let number = topic.next_segment(self.sender);
        let now = connection.exec().now();
        let negotiated = connection.negotiated();
        let copy = SegmentCopy::new(CopyParams {
            budget: Arc::clone(&self.budget),
            drops: DropRecorder {
                topic: Arc::clone(&name),
                drops: Arc::clone(&self.drops),
                dish: None,
            },
            expires: terms.max_age.and_then(|max_age| now.checked_add(max_age)),
            max_layer: LAYERS - 1,
            max_header_bytes: negotiated.map_or(0, |negotiated| negotiated.send_max_header_bytes),
            priority: terms.priority,
            follows_upstream: terms.follows_upstream,
            connection: connection.clone(),
        });
        topic.track(self.sender, std::slice::from_ref(&copy));
        drop(topics);
        Ok(Segment::new(&path, &name, number, vec![copy]))
    }
}
