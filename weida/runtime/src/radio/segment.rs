//! The application's hand on one segment, on its way to everybody it was opened
//! toward.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use weida_core::{Error, Result};
use weida_protocol::{DataHeader, FrameKind};

use super::copy::{Head, LAYERS, SegmentCopy};
use crate::connection::head::Frame;

/// How many layers a segment can have: 0 to 15. `[wire 8.2]`
pub const MAX_SEGMENT_LAYERS: u8 = LAYERS;

/// How one segment is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SegmentTerms {
    /// A copy that is unfinished or unacknowledged this long after the segment
    /// opened is reset. The smaller of this and the dish's own applies.
    pub max_age: Option<Duration>,
    /// Orders this segment among other topics on the same layer of one
    /// connection; higher goes first. Layer 0 of every topic goes before any
    /// higher layer. Without effect on local transports.
    pub priority: i16,
    /// For a relay whose source may still be streaming when the successor opens:
    /// the successor takes a layer only where a write has to wait, and a layer
    /// that is finished later has the time a finished one has.
    pub follows_upstream: bool,
}

impl SegmentTerms {
    /// Sets how old a copy may get.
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

/// One segment, open toward every receiver it was opened for.
///
/// Writing never waits: a receiver without room for a chunk loses what is above
/// that layer, and then the layer itself, counted; without layer 0 it has lost
/// the segment. Dropping a segment resets every layer that is not finished, so
/// that a part is never taken for the whole. `[wire 15.4]`
#[must_use = "a segment that is dropped is reset"]
pub struct Segment {
    path: Arc<str>,
    topic: Arc<str>,
    number: u64,
    copies: Vec<Arc<SegmentCopy>>,
    /// By layer, made when it is first written.
    heads: Vec<Option<Head>>,
    /// One bit for each layer that was finished.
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

    /// Its number on its topic.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Its topic.
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Hands `chunk` to layer 0 of every copy; returns how many took it.
    ///
    /// # Errors
    ///
    /// As [`Segment::write_layer`].
    pub fn write(&mut self, chunk: impl Into<Bytes>) -> Result<usize> {
        self.write_layer(0, chunk)
    }

    /// Hands `chunk` to `layer` of every copy that wants it; returns how many
    /// took it. It never waits. A receiver that wants no such layer is passed
    /// over, which is no drop. A layer that is opened after the next segment of
    /// the topic, or past the age, is cut at once.
    ///
    /// # Errors
    ///
    /// [`Error::LimitExceeded`] for a layer of 16 or more, or a chunk above
    /// 4 GiB; [`Error::Runtime`] for a layer that was finished.
    pub fn write_layer(&mut self, layer: u8, chunk: impl Into<Bytes>) -> Result<usize> {
        let chunk = chunk.into();
        if layer >= MAX_SEGMENT_LAYERS || u32::try_from(chunk.len()).is_err() {
            return Err(Error::LimitExceeded(None));
        }
        if self.finished & 1 << layer != 0 {
            return Err(Error::Runtime("the layer is already finished".into()));
        }
        let head = self.head(layer)?;
        let taken = self
            .copies
            .iter()
            .filter(|copy| copy.write(layer, &head, &chunk));
        Ok(taken.count())
    }

    /// Ends `layer` wherever it is open; one of 16 or more is ignored. Writing to
    /// it is an error from here on.
    pub fn finish_layer(&mut self, layer: u8) {
        if layer < MAX_SEGMENT_LAYERS {
            self.finished |= 1 << layer;
            self.copies.iter().for_each(|copy| copy.finish(layer));
        }
    }

    /// Ends every layer still open, and returns how many copies hold layer 0. One
    /// to which nothing was written arrives empty.
    pub fn finish(mut self) -> usize {
        let Ok(head) = self.head(0) else {
            return 0;
        };
        let copies = std::mem::take(&mut self.copies);
        copies.iter().filter(|copy| copy.finish_all(&head)).count()
    }

    fn head(&mut self, layer: u8) -> Result<Head> {
        let at = usize::from(layer);
        if self.heads.len() <= at {
            self.heads.resize(at + 1, None);
        }
        if let Some(head) = &self.heads[at] {
            return Ok(head.clone());
        }
        let header = DataHeader {
            topic: Some(&self.topic),
            segment: Some(self.number),
            layer,
            ..DataHeader::addressed(&self.path)
        };
        let frame = Frame::encode(FrameKind::Data, &header)?;
        let head = Head {
            header_bytes: frame.header_bytes() as u64,
            bytes: frame.into_bytes(),
        };
        self.heads[at] = Some(head.clone());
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
