//! The send queue and state of one layer of a radio segment, for one receiver. See
//! `docs/internals/wire-protocol.md#segments`.

use std::collections::VecDeque;
use std::task::Waker;

use bytes::Bytes;

/// One layer of a `SegmentCopy`. A task writes its chunks to a stream.
#[derive(Default)]
pub(super) struct Layer {
    pub(super) chunks: VecDeque<Bytes>,
    pub(super) phase: LayerPhase,
    /// Wakes the task when this layer changes.
    pub(super) waker: Option<Waker>,
    /// Whether the task has data that the transport has not accepted yet.
    pub(super) writing: bool,
    /// The payload size, set once all data and the FIN are written.
    pub(super) sent: Option<usize>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum LayerPhase {
    #[default]
    Unopened,
    Open,
    /// The FIN follows the queued chunks.
    Finished,
    /// The receiver's transport has acknowledged the layer.
    Acknowledged,
    /// Reset locally, stopped by the receiver, or lost with the connection.
    Aborted,
}

impl LayerPhase {
    pub(super) fn is_in_flight(self) -> bool {
        matches!(self, Self::Open | Self::Finished)
    }
}

impl Layer {
    pub(super) fn open(&mut self) {
        self.phase = LayerPhase::Open;
        // The frame header has not been written yet.
        self.writing = true;
    }

    /// Returns whether the layer has unwritten data.
    pub(super) fn has_unwritten_data(&self) -> bool {
        self.writing || !self.chunks.is_empty()
    }

    /// Aborts the layer and returns the number of bytes that were queued.
    pub(super) fn cut(&mut self) -> usize {
        if self.phase.is_in_flight() {
            self.phase = LayerPhase::Aborted;
        }
        self.chunks.drain(..).map(|chunk| chunk.len()).sum()
    }
}
