//! The application's handle for writing one radio segment to all its receivers. A *copy* is one
//! receiver's instance of the segment. See `docs/internals/wire-protocol.md#segments`.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use weida_core::{Error, Result};
use weida_protocol::{DataHeader, FrameKind};

use super::copy::{LAYERS, LayerHead, SegmentCopy};
use crate::connection::EncodedHead;

/// The number of layers that a segment can have. They are numbered from 0.
pub const MAX_SEGMENT_LAYERS: u8 = LAYERS;

/// Options for sending one segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SegmentTerms {
    /// Maximum age of a copy. A copy that is still unfinished or unacknowledged this long after the
    /// segment opened is reset. If the dish requested a smaller value, that applies.
    pub max_age: Option<Duration>,
    /// Priority relative to other topics on the same layer and connection; higher values are sent
    /// first. Lower layers always take precedence. Has no effect on local transports.
    pub priority: i16,
    /// Set this in a relay whose source may still be streaming this segment when the next one
    /// opens. The next segment then resets a layer only if its write blocks, and layers finished
    /// later still get their grace period.
    pub follows_upstream: bool,
}

impl SegmentTerms {
    /// Sets the maximum age of a copy.
    #[must_use]
    pub fn with_max_age(mut self, max_age: Duration) -> Self {
        self.max_age = Some(max_age);
        self
    }

    /// Sets the priority among topics within a layer.
    #[must_use]
    pub fn with_priority(mut self, priority: i16) -> Self {
        self.priority = priority;
        self
    }

    /// Marks the segment as relayed from a source that may still be streaming it.
    #[must_use]
    pub fn with_follows_upstream(mut self, follows_upstream: bool) -> Self {
        self.follows_upstream = follows_upstream;
        self
    }
}

/// A segment that is being written to its receivers.
///
/// Writes never wait. A receiver without capacity for a chunk first loses the higher layers and
/// then that layer itself. Losing layer 0 loses the segment. All such drops are counted. Dropping
/// the segment resets its unfinished layers, so that receivers cannot mistake them for complete
/// ones.
#[must_use = "a segment that is dropped is reset"]
pub struct Segment {
    path: Arc<str>,
    topic: Arc<str>,
    number: u64,
    copies: Vec<Arc<SegmentCopy>>,
    /// Encoded preamble and header of each layer, created on first write.
    heads: Vec<Option<LayerHead>>,
    /// Bit mask of the finished layers.
    finished: u16,
}

impl Segment {
    pub(super) fn new(
        path: &Arc<str>,
        topic: &Arc<str>,
        number: u64,
        copies: Vec<Arc<SegmentCopy>>,
    ) -> Self {
        Self {
            path: Arc::clone(path),
            topic: Arc::clone(topic),
            number,
            copies,
            heads: Vec::new(),
            finished: 0,
        }
    }

    /// Returns the segment's number within its topic.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the segment's topic.
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Writes `chunk` to layer 0 and returns the number of receivers that accepted it.
    ///
    /// # Errors
    ///
    /// Same as [`Segment::write_layer`].
    pub fn write(&mut self, chunk: impl Into<Bytes>) -> Result<usize> {
        self.write_layer(0, chunk)
    }

    /// Writes `chunk` to `layer` without waiting and returns the number of receivers that accepted
    /// it.
    ///
    /// Receivers that did not request the layer are skipped without counting a drop. A layer that
    /// is opened after the segment was superseded or has expired is dropped immediately.
    ///
    /// # Errors
    ///
    /// - [`Error::LimitExceeded`] if `layer` exceeds 15 or the chunk exceeds 4 GiB.
    /// - [`Error::Runtime`] if the layer is already finished.
    pub fn write_layer(&mut self, layer: u8, chunk: impl Into<Bytes>) -> Result<usize> {
        let chunk = chunk.into();
        if layer >= MAX_SEGMENT_LAYERS || u32::try_from(chunk.len()).is_err() {
            return Err(Error::LimitExceeded(None));
        }
        if self.finished & 1 << layer != 0 {
            return Err(Error::Runtime("the layer is already finished".into()));
        }
        let head = self.head(layer)?;
        let accepted = self
            .copies
            .iter()
            .filter(|copy| copy.write(layer, &head, &chunk));
        Ok(accepted.count())
    }

    /// Finishes `layer`. Later writes to it fail. Layers above 15 are ignored.
    pub fn finish_layer(&mut self, layer: u8) {
        if layer < MAX_SEGMENT_LAYERS {
            self.finished |= 1 << layer;
            self.copies.iter().for_each(|copy| copy.finish(layer));
        }
    }

    /// Finishes all open layers and returns the number of receivers whose layer 0 is intact. If
    /// nothing was written, they receive an empty segment.
    pub fn finish(mut self) -> usize {
        let Ok(head) = self.head(0) else {
            return 0;
        };
        let copies = std::mem::take(&mut self.copies);
        copies.iter().filter(|copy| copy.finish_all(&head)).count()
    }

    fn head(&mut self, layer: u8) -> Result<LayerHead> {
        let index = usize::from(layer);
        if self.heads.len() <= index {
            self.heads.resize(index + 1, None);
        }
        if let Some(head) = &self.heads[index] {
            return Ok(head.clone());
        }
        let header = DataHeader {
            topic: Some(&self.topic),
            segment: Some(self.number),
            layer,
            ..DataHeader::addressed(&self.path)
        };
        let frame = EncodedHead::encode(FrameKind::Data, &header)?;
        let head = LayerHead {
            header_bytes: frame.header_bytes() as u64,
            bytes: frame.into_bytes(),
        };
        self.heads[index] = Some(head.clone());
        Ok(head)
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        self.copies.iter().for_each(|copy| copy.abandon());
    }
}

impl fmt::Debug for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Segment")
            .field("topic", &self.topic)
            .field("number", &self.number)
            .field("copies", &self.copies.len())
            .finish_non_exhaustive()
    }
}
