//! Sends one radio segment to one receiver, with one stream per layer. A *copy* is that receiver's
//! instance of the segment. See `docs/internals/wire-protocol.md#segments`.
//!
//! ```text
//! write ─▶ queue of layer 0 ─▶ stream
//! write ─▶ queue of layer 1 ─▶ stream
//!   ...
//! ```
//!
//! A layer is *cut* (reset) if its queue is full, the segment is superseded or expires, or the
//! receiver stops it. Each layer depends on those below, so cutting one also cuts all higher
//! layers. Cutting layer 0 loses the copy, and cutting a higher layer only degrades it. Each of
//! these is counted once per copy.

use std::future::{Future as _, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use weida_core::codes;

use super::drops::DropRecorder;
use super::layer::{Layer, LayerPhase};
use crate::budget::{BudgetGuard, ByteBudget};
use crate::connection::{Connection, PathEstimate};
use crate::link::{SendError, SendHalf};
use crate::pubsub::{DropCause, reserve};

/// Maximum number of queued chunks per layer.
const MAX_QUEUED_CHUNKS: usize = 64;
/// Number of layers.
pub(super) const LAYERS: u8 = 16;
/// Difference between the stream priorities of adjacent layers.
const LAYER_STEP: i32 = 65_536;

/// The fixed parameters of one copy.
pub(super) struct CopyParams {
    pub(super) connection: Connection,
    pub(super) budget: Arc<ByteBudget>,
    /// Counters for this copy's drops.
    pub(super) drops: DropRecorder,
    /// The time at which the copy expires.
    pub(super) expires: Option<Instant>,
    /// The highest layer that the receiver requested.
    pub(super) max_layer: u8,
    /// The receiver's header size limit.
    pub(super) max_header_bytes: u64,
    pub(super) priority: i16,
    /// If set, a newer segment cuts a layer only when its write blocks.
    pub(super) follows_upstream: bool,
}

/// One receiver's copy of a segment.
pub(super) struct SegmentCopy {
    params: CopyParams,
    state: Mutex<State>,
}

struct State {
    /// The layers up to the highest one opened.
    layers: Vec<Layer>,
    /// The lowest layer that is cut, or 16 if none is.
    lowest_cut_layer: u8,
    superseded: bool,
    degraded: bool,
}

/// The encoded preamble and header of one layer's stream, shared by all copies.
#[derive(Clone, Debug)]
pub(super) struct LayerHead {
    pub(super) bytes: Bytes,
    pub(super) header_bytes: u64,
}

impl SegmentCopy {
    pub(super) fn new(params: CopyParams) -> Arc<Self> {
        Arc::new(Self {
            params,
            state: Mutex::new(State {
                layers: Vec::new(),
                lowest_cut_layer: LAYERS,
                superseded: false,
                degraded: false,
            }),
        })
    }

    /// Returns whether no layer is in flight.
    pub(super) fn is_complete(&self) -> bool {
        let state = self.state.lock();
        !state.layers.iter().any(|layer| layer.phase.is_in_flight())
    }

    /// Queues `chunk` on `layer`, opening it if necessary. Returns `false` if the layer is cut or
    /// the receiver did not request it.
    pub(super) fn write(self: &Arc<Self>, layer: u8, head: &LayerHead, chunk: &Bytes) -> bool {
        if layer > self.params.max_layer || layer >= self.state.lock().lowest_cut_layer {
            return false;
        }
        if let Err(cause) = self.open(layer, head) {
            self.cut_from(layer, Some(cause));
            return false;
        }
        let mut pushed = self.push(layer, chunk);
        if pushed == Err(DropCause::Budget) {
            // Free budget by cutting the higher layers first.
            self.cut_from(layer + 1, Some(DropCause::Budget));
            pushed = self.push(layer, chunk);
        }
        if let Err(cause) = pushed {
            self.cut_from(layer, Some(cause));
        }
        layer < self.state.lock().lowest_cut_layer
    }

    fn open(self: &Arc<Self>, layer: u8, head: &LayerHead) -> Result<(), DropCause> {
        {
            let state = self.state.lock();
            if state.phase(layer) != LayerPhase::Unopened {
                return Ok(());
            }
            if state.superseded && !self.params.follows_upstream {
                return Err(DropCause::Superseded);
            }
        }
        if head.header_bytes > self.params.max_header_bytes {
            return Err(DropCause::TooLarge);
        }
        let reserved = reserve(&self.params.connection)?;
        let mut state = self.state.lock();
        if layer >= state.lowest_cut_layer {
            return Ok(());
        }
        state.layer(layer).open();
        drop(state);
        let copy = Arc::clone(self);
        let head = head.bytes.clone();
        let task = async move { copy.run(layer, head, reserved).await };
        self.params.connection.shared().tasks.spawn(task);
        Ok(())
    }

    fn push(&self, layer: u8, chunk: &Bytes) -> Result<(), DropCause> {
        let mut state = self.state.lock();
        let open = state.layer(layer);
        if open.phase != LayerPhase::Open || chunk.is_empty() {
            return Ok(());
        }
        if open.chunks.len() >= MAX_QUEUED_CHUNKS {
            return Err(DropCause::Queue);
        }
        if !self.params.budget.try_charge(chunk.len()) {
            return Err(DropCause::Budget);
        }
        open.chunks.push_back(chunk.clone());
        let waker = open.waker.take();
        drop(state);
        wake(waker);
        Ok(())
    }

    /// Finishes `layer` after its queued chunks, if it is open.
    pub(super) fn finish(&self, layer: u8) {
        let mut state = self.state.lock();
        if state.phase(layer) == LayerPhase::Open {
            let open = state.layer(layer);
            open.phase = LayerPhase::Finished;
            let waker = open.waker.take();
            self.params.connection.shared().pending_writes.add();
            drop(state);
            wake(waker);
        }
    }

    /// Finishes all open layers, sending an empty layer 0 if none was opened. Returns whether layer
    /// 0 is intact.
    pub(super) fn finish_all(self: &Arc<Self>, head: &LayerHead) -> bool {
        let empty = {
            let state = self.state.lock();
            let unopened = |layer: &Layer| layer.phase == LayerPhase::Unopened;
            state.lowest_cut_layer > 0 && state.layers.iter().all(unopened)
        };
        if empty {
            self.write(0, head, &Bytes::new());
        }
        for layer in 0..LAYERS {
            self.finish(layer);
        }
        let state = self.state.lock();
        state.lowest_cut_layer > 0 && state.phase(0) != LayerPhase::Unopened
    }

    /// Resets the layers that the application did not finish.
    pub(super) fn abandon(&self) {
        let open = {
            let state = self.state.lock();
            let open = |layer: &Layer| layer.phase == LayerPhase::Open;
            state.layers.iter().position(open)
        };
        if let Some(from) = open.and_then(|from| u8::try_from(from).ok()) {
            self.cut_from(from, None);
        }
    }

    /// Handles the start of a newer segment. Unfinished layers are cut immediately. Finished layers
    /// are cut if their write blocks, and get a grace period if they only await acknowledgement.
    pub(super) fn supersede(&self) {
        let mut state = self.state.lock();
        state.superseded = true;
        let keep_open = self.params.follows_upstream;
        let open = |layer: &Layer| layer.phase == LayerPhase::Open && !keep_open;
        let from = state.layers.iter().position(open);
        let wakers: Vec<_> = state
            .layers
            .iter_mut()
            .map(|layer| layer.waker.take())
            .collect();
        drop(state);
        if let Some(from) = from.and_then(|from| u8::try_from(from).ok()) {
            self.cut_from(from, Some(DropCause::Superseded));
        }
        wakers.into_iter().for_each(wake);
    }

    /// Cuts layer `from` and all higher ones. `cause` is the drop cause to count, if any.
    fn cut_from(&self, from: u8, cause: Option<DropCause>) {
        let mut state = self.state.lock();
        if from >= state.lowest_cut_layer {
            return;
        }
        state.lowest_cut_layer = from;
        let mut released = 0;
        let mut finished = 0;
        let mut lost = false;
        let mut wakers = Vec::new();
        for layer in state.layers.iter_mut().skip(usize::from(from)) {
            lost |= layer.phase.is_in_flight();
            finished += usize::from(layer.phase == LayerPhase::Finished);
            released += layer.cut();
            wakers.push(layer.waker.take());
        }
        let degraded = state.degraded;
        state.degraded |= from > 0 && lost;
        drop(state);
        self.params.budget.release(released);
        self.params
            .connection
            .shared()
            .pending_writes
            .complete(finished);
        wakers.into_iter().for_each(wake);
        match cause {
            Some(cause) if from == 0 => self.params.drops.count(cause),
            // Count only if an open layer was affected.
            Some(_) if lost && !degraded => self.params.drops.count(DropCause::LayersCut),
            Some(_) | None => {}
        }
    }

    /// Writes one layer until it is acknowledged, cut or lost.
    async fn run(&self, layer: u8, head: Bytes, reserved: Option<SendHalf>) {
        let mut stream = reserved;
        let exec = self.params.connection.exec();
        let result = {
            let mut writing = pin!(self.write_out(layer, head, &mut stream));
            let mut deadline = self
                .params
                .expires
                .map(|deadline| Box::pin(exec.sleep_until(deadline)));
            let mut grace = None;
            poll_fn(|cx| {
                if self.state.lock().phase(layer) == LayerPhase::Aborted {
                    return Poll::Ready(Err(None));
                }
                if let Poll::Ready(written) = writing.as_mut().poll(cx) {
                    return Poll::Ready(written.map_err(|_| None));
                }
                let expired = deadline.as_mut().map(|deadline| deadline.as_mut().poll(cx));
                if expired.is_some_and(|expired| expired.is_ready()) {
                    return Poll::Ready(Err(Some(DropCause::Expired)));
                }
                let mut state = self.state.lock();
                let superseded = state.superseded;
                let layer = state.layer(layer);
                if layer.phase == LayerPhase::Aborted {
                    // The layer was cut since the check above, before a waker was registered.
                    return Poll::Ready(Err(None));
                }
                layer.waker = Some(cx.waker().clone());
                if !superseded {
                    return Poll::Pending;
                }
                let Some(sent) = layer.sent else {
                    return if layer.has_unwritten_data() {
                        Poll::Ready(Err(Some(DropCause::Superseded)))
                    } else {
                        Poll::Pending
                    };
                };
                drop(state);
                let grace = grace.get_or_insert_with(|| Box::pin(exec.sleep(self.grace(sent))));
                grace
                    .as_mut()
                    .poll(cx)
                    .map(|()| Err(Some(DropCause::Superseded)))
            })
            .await
        };
        match result {
            Ok(()) => self.mark_acknowledged(layer),
            Err(cause) => {
                if let Some(mut stream) = stream {
                    stream.reset(codes::CANCELED);
                }
                self.cut_from(layer, cause);
            }
        }
    }

    async fn write_out(
        &self,
        layer: u8,
        head: Bytes,
        slot: &mut Option<SendHalf>,
    ) -> Result<(), SendError> {
        let stream = match slot {
            Some(stream) => stream,
            None => match self.params.connection.open_uni().await {
                Ok(stream) => slot.insert(stream),
                Err(_) => return Err(SendError::Closed),
            },
        };
        stream.set_priority(priority(layer, self.params.priority));
        stream.write_chunks(&mut [head]).await?;
        let mut sent = 0;
        while let Some(chunk) = self.next(layer).await {
            let guard = BudgetGuard(&self.params.budget, chunk.len());
            sent += chunk.len();
            stream.write_chunks(&mut [chunk]).await?;
            drop(guard);
        }
        stream.finish()?;
        let finished = self.params.connection.exec().now();
        self.state.lock().layer(layer).sent = Some(sent);
        stream.acknowledged().await?;
        let elapsed = self.params.connection.exec().now() - finished;
        self.params.connection.ack_delay().record(elapsed);
        Ok(())
    }

    /// Waits for the next chunk. Returns `None` at the FIN.
    async fn next(&self, layer: u8) -> Option<Bytes> {
        poll_fn(|cx| {
            let mut state = self.state.lock();
            let layer = state.layer(layer);
            let next = layer.chunks.pop_front();
            layer.writing = next.is_some();
            match next {
                Some(chunk) => Poll::Ready(Some(chunk)),
                None if layer.phase == LayerPhase::Finished => Poll::Ready(None),
                None => {
                    layer.waker = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }

    /// Returns the grace period for a superseded, finished layer of `bytes` bytes.
    fn grace(&self, bytes: usize) -> std::time::Duration {
        let stats = self.params.connection.link().stats();
        let path = stats.map(|stats| PathEstimate {
            rtt: stats.path.rtt,
            cwnd: stats.path.cwnd,
        });
        self.params.connection.ack_delay().grace_period(path, bytes)
    }

    fn mark_acknowledged(&self, layer: u8) {
        let mut state = self.state.lock();
        let layer = state.layer(layer);
        if layer.phase == LayerPhase::Finished {
            layer.phase = LayerPhase::Acknowledged;
            self.params.connection.shared().pending_writes.complete(1);
        }
    }
}

impl State {
    fn phase(&self, layer: u8) -> LayerPhase {
        let layer = self.layers.get(usize::from(layer));
        layer.map_or(LayerPhase::Unopened, |layer| layer.phase)
    }

    fn layer(&mut self, layer: u8) -> &mut Layer {
        let index = usize::from(layer);
        if self.layers.len() <= index {
            self.layers.resize_with(index + 1, Layer::default);
        }
        &mut self.layers[index]
    }
}

fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// Returns the stream priority for a layer. Lower layers always take precedence.
fn priority(layer: u8, topic_priority: i16) -> i32 {
    i32::from(LAYERS - 1 - layer.min(LAYERS - 1)) * LAYER_STEP + i32::from(topic_priority)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lower_layers_always_have_higher_priority() {
        let order: Vec<i32> = (0..LAYERS).map(|layer| priority(layer, 7)).collect();
        assert_eq!((order[0], order[14], order[15]), (983_047, 65_543, 7));
        for layer in 0..LAYERS - 1 {
            let lowest = priority(layer, i16::MIN);
            let highest = priority(layer + 1, i16::MAX);
            assert!(
                lowest > highest,
                "topic priority must not override layer order"
            );
        }
    }
}
