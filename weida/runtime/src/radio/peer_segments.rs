//! Segments sent by a dialing `Peer`. Each goes to one connection, round-robin.

use std::fmt;
use std::sync::Arc;

use weida_core::Result;

use super::copy::{CopyParams, LAYERS, SegmentCopy};
use super::drops::DropRecorder;
use super::topics::SenderId;
use super::{Segment, SegmentTerms};
use crate::config::RuntimeConfig;
use crate::pubsub::{ByteBudget, DropTable, check_topic};
use crate::slot::Dialer;

/// Segment state of one dialing peer.
pub(crate) struct PeerSegments {
    owner: SenderId,
    drops: Arc<DropTable>,
    /// Byte budget shared by all its segments.
    budget: Arc<ByteBudget>,
}

impl PeerSegments {
    pub(crate) fn new(config: &RuntimeConfig) -> Self {
        let limits = &config.limits;
        Self {
            owner: SenderId::next(),
            drops: Arc::new(DropTable::new(limits.max_sequence_scopes)),
            budget: Arc::new(ByteBudget::new(limits.subscriber_buffer_bytes)),
        }
    }

    pub(crate) fn drops(&self) -> &DropTable {
        &self.drops
    }

    /// Opens the next segment of `topic` on the next open connection.
    pub(crate) async fn segment(
        &self,
        dialer: &Dialer,
        topic: &str,
        terms: SegmentTerms,
    ) -> Result<Segment> {
        check_topic(topic)?;
        let mut selector = dialer.selector();
        let (connection, slot) = loop {
            let (connection, slot) = selector.next().await?;
            if connection.is_live() {
                break (connection, slot);
            }
            selector.wait_for_loss(&connection, &slot).await?;
        };
        let path: Arc<str> = slot.path().into();
        let name: Arc<str> = topic.into();
        let outgoing = connection.outgoing_segments();
        // Paths cannot contain NUL, so this key is unambiguous.
        let scope = format!("{path}\0{topic}");
        let mut topics = outgoing.topics();
        let topic = topics.get_or_insert(&scope)?;
        let number = topic.next_segment(self.owner);
        let now = connection.shared().exec.now();
        let negotiated = connection.negotiated();
        let copy = SegmentCopy::new(CopyParams {
            budget: Arc::clone(&self.budget),
            ack_delay: Arc::clone(outgoing.ack_delay()),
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
        topic.track(self.owner, std::slice::from_ref(&copy));
        drop(topics);
        Ok(Segment::new(&path, &name, number, vec![copy]))
    }
}

impl fmt::Debug for PeerSegments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DialledSegments").finish_non_exhaustive()
    }
}
