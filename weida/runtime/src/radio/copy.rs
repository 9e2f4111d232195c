//! One copy of one segment on its way to one receiver: a stream for each layer.
//!
//! ```text
//! write ─▶ queue of layer 0 ─▶ stream ─┐
//! write ─▶ queue of layer 1 ─▶ stream ─┼── cut from some layer up: no room, a
//!   ...                                │   newer segment, its age, a stop
//! ```
//!
//! A copy is of use as far as its layers are whole from 0 up, so what is cut at
//! one layer is cut above it too. A cut at layer 0 loses the copy, one above it
//! only thins it out; each of the two is counted once. `[wire 15.4]`

use std::fmt;
use std::future::{Future as _, poll_fn};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use bytes::Bytes;
use tokio::time::Instant;
use weida_core::codes;

use super::layer::{Layer, Phase};
use super::pace::{Pace, PathState};
use super::tally::Tally;
use crate::connection::{Connection, SendFail, SendHalf};
use crate::pubsub::{Budget, DropCause, reserve};

/// Chunks one layer may have waiting. `[wire 18]`
const MAX_QUEUED_CHUNKS: usize = 64;
/// Layers there are.
pub(super) const LAYERS: u8 = 16;
/// How far apart the priorities of two layers are.
const LAYER_STEP: i32 = 65_536;

/// What is fixed about one copy.
pub(super) struct To {
    pub(super) connection: Connection,
    pub(super) budget: Arc<Budget>,
    pub(super) pace: Arc<Pace>,
    /// Where what is cut here is counted.
    pub(super) tally: Tally,
    /// When it is too old to be of use.
    pub(super) expires: Option<Instant>,
    /// The highest layer the receiver wants.
    pub(super) max_layer: u8,
    /// The largest frame header it reads.
    pub(super) max_header_bytes: u64,
    pub(super) priority: i16,
    /// The successor takes a layer only where a write has to wait.
    pub(super) follows_upstream: bool,
}

/// One copy and what is left of it.
pub(super) struct SegmentCopy {
    to: To,
    state: Mutex<State>,
}

struct State {
    /// As many as were opened.
    layers: Vec<Layer>,
    /// The first layer that is cut, or 16.
    cut: u8,
    superseded: bool,
    thinned: bool,
}

/// The head of one layer's streams, the same for every copy.
#[derive(Clone, Debug)]
pub(super) struct Head {
    pub(super) bytes: Bytes,
    pub(super) header_bytes: u64,
}

impl SegmentCopy {
    pub(super) fn new(to: To) -> Arc<Self> {
        Arc::new(Self {
            to,
            state: Mutex::new(State {
                layers: Vec::new(),
                cut: LAYERS,
                superseded: false,
                thinned: false,
            }),
        })
    }

    /// Whether nothing of it is on its way any more.
    pub(super) fn is_settled(&self) -> bool {
        let state = self.lock();
        !state.layers.iter().any(|layer| layer.phase.is_unfinished())
    }

    /// Puts `chunk` into `layer`, which it opens if need be; whether it is taken.
    /// A copy that is cut there, or whose receiver wants no such layer, swallows
    /// it.
    pub(super) fn write(self: &Arc<Self>, layer: u8, head: &Head, chunk: &Bytes) -> bool {
        if layer > self.to.max_layer || layer >= self.lock().cut {
            return false;
        }
        if let Err(cause) = self.open(layer, head) {
            self.cut_from(layer, Some(cause));
            return false;
        }
        let mut pushed = self.push(layer, chunk);
        if pushed == Err(DropCause::Budget) {
            // What is above goes first.
            self.cut_from(layer + 1, Some(DropCause::Budget));
            pushed = self.push(layer, chunk);
        }
        if let Err(cause) = pushed {
            self.cut_from(layer, Some(cause));
        }
        layer < self.lock().cut
    }

    fn open(self: &Arc<Self>, layer: u8, head: &Head) -> Result<(), DropCause> {
        {
            let state = self.lock();
            if state.phase(layer) != Phase::Unopened {
                return Ok(());
            }
            if state.superseded && !self.to.follows_upstream {
                return Err(DropCause::Superseded);
            }
        }
        if head.header_bytes > self.to.max_header_bytes {
            return Err(DropCause::TooLarge);
        }
        let reserved = reserve(&self.to.connection)?;
        let mut state = self.lock();
        if layer >= state.cut {
            return Ok(());
        }
        state.layer(layer).open();
        drop(state);
        let (copy, head) = (Arc::clone(self), head.bytes.clone());
        let task = async move { copy.run(layer, head, reserved).await };
        self.to.connection.shared().tasks.spawn(task);
        Ok(())
    }

    fn push(&self, layer: u8, chunk: &Bytes) -> Result<(), DropCause> {
        let mut state = self.lock();
        let open = state.layer(layer);
        if open.phase != Phase::Open || chunk.is_empty() {
            return Ok(());
        }
        if open.chunks.len() >= MAX_QUEUED_CHUNKS {
            return Err(DropCause::Queue);
        }
        if !self.to.budget.try_charge(chunk.len()) {
            return Err(DropCause::Budget);
        }
        open.chunks.push_back(chunk.clone());
        let waker = open.waker.take();
        drop(state);
        wake(waker);
        Ok(())
    }

    /// Ends `layer`, if it is open: the FIN follows what is queued.
    pub(super) fn finish(&self, layer: u8) {
        let mut state = self.lock();
        if state.phase(layer) == Phase::Open {
            let open = state.layer(layer);
            open.phase = Phase::Finished;
            let waker = open.waker.take();
            self.to.connection.shared().copies.add();
            drop(state);
            wake(waker);
        }
    }

    /// Ends every layer that is open, and gives one that holds none an empty
    /// layer 0; whether it still holds that.
    pub(super) fn finish_all(self: &Arc<Self>, head: &Head) -> bool {
        let empty = {
            let state = self.lock();
            let unopened = |layer: &Layer| layer.phase == Phase::Unopened;
            state.cut > 0 && state.layers.iter().all(unopened)
        };
        if empty {
            self.write(0, head, &Bytes::new());
        }
        for layer in 0..LAYERS {
            self.finish(layer);
        }
        let state = self.lock();
        state.cut > 0 && state.phase(0) != Phase::Unopened
    }

    /// Resets what the application did not finish.
    pub(super) fn abandon(&self) {
        let open = {
            let state = self.lock();
            let open = |layer: &Layer| layer.phase == Phase::Open;
            state.layers.iter().position(open)
        };
        if let Some(from) = open.and_then(|from| u8::try_from(from).ok()) {
            self.cut_from(from, None);
        }
    }

    /// A newer segment is there. What its writer has not finished goes at once,
    /// what is finished and waits to be taken by the transport as soon as that
    /// makes it wait, and what only waits for its acknowledgement is given what
    /// its path needs.
    pub(super) fn supersede(&self) {
        let mut state = self.lock();
        state.superseded = true;
        let keeps = self.to.follows_upstream;
        let open = |layer: &Layer| layer.phase == Phase::Open && !keeps;
        let from = state.layers.iter().position(open);
        let wakers: Vec<_> = state.layers.iter_mut().map(|it| it.waker.take()).collect();
        drop(state);
        if let Some(from) = from.and_then(|from| u8::try_from(from).ok()) {
            self.cut_from(from, Some(DropCause::Superseded));
        }
        wakers.into_iter().for_each(wake);
    }

    /// Cuts `from` and every layer above it; `cause` is why, if it is this side
    /// that does.
    fn cut_from(&self, from: u8, cause: Option<DropCause>) {
        let mut state = self.lock();
        if from >= state.cut {
            return;
        }
        state.cut = from;
        let (mut left, mut finished, mut lost) = (0, 0, false);
        let mut wakers = Vec::new();
        for layer in state.layers.iter_mut().skip(usize::from(from)) {
            lost |= layer.phase.is_unfinished();
            finished += usize::from(layer.phase == Phase::Finished);
            left += layer.cut();
            wakers.push(layer.waker.take());
        }
        let thinned = state.thinned;
        state.thinned |= from > 0 && lost;
        drop(state);
        self.to.budget.release(left);
        self.to.connection.shared().copies.settle(finished);
        wakers.into_iter().for_each(wake);
        match cause {
            Some(cause) if from == 0 => self.to.tally.count(cause),
            // A layer that nobody opened is not missed.
            Some(_) if lost && !thinned => self.to.tally.count(DropCause::LayersCut),
            Some(_) | None => {}
        }
    }

    /// Serves one layer until it is through, cut or lost.
    async fn run(&self, layer: u8, head: Bytes, reserved: Option<SendHalf>) {
        let mut stream = reserved;
        let exec = &self.to.connection.shared().exec;
        let ended = {
            let mut writing = pin!(self.write_out(layer, head, &mut stream));
            let mut deadline = self.to.expires.map(|at| Box::pin(exec.sleep_until(at)));
            let mut grace = None;
            poll_fn(|cx| {
                if self.lock().phase(layer) == Phase::Over {
                    return Poll::Ready(Err(None));
                }
                if let Poll::Ready(written) = writing.as_mut().poll(cx) {
                    return Poll::Ready(written.map_err(|_| None));
                }
                let old = deadline.as_mut().map(|deadline| deadline.as_mut().poll(cx));
                if old.is_some_and(|old| old.is_ready()) {
                    return Poll::Ready(Err(Some(DropCause::Expired)));
                }
                let mut state = self.lock();
                let superseded = state.superseded;
                let layer = state.layer(layer);
                if layer.phase == Phase::Over {
                    // Cut since the look above, when there was nobody to wake.
                    return Poll::Ready(Err(None));
                }
                layer.waker = Some(cx.waker().clone());
                if !superseded {
                    return Poll::Pending;
                }
                let Some(sent) = layer.sent else {
                    return match layer.is_behind() {
                        true => Poll::Ready(Err(Some(DropCause::Superseded))),
                        false => Poll::Pending,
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
        match ended {
            Ok(()) => self.through(layer),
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
    ) -> Result<(), SendFail> {
        let stream = match slot {
            Some(stream) => stream,
            None => match self.to.connection.open_uni().await {
                Ok(stream) => slot.insert(stream),
                Err(_) => return Err(SendFail::Closed),
            },
        };
        stream.set_priority(priority(layer, self.to.priority));
        stream.write_chunks(&mut [head]).await?;
        let mut sent = 0;
        while let Some(chunk) = self.next(layer).await {
            let charged = Charged(&self.to.budget, chunk.len());
            sent += chunk.len();
            stream.write_chunks(&mut [chunk]).await?;
            drop(charged);
        }
        stream.finish()?;
        let finished = self.to.connection.shared().exec.now();
        self.lock().layer(layer).sent = Some(sent);
        stream.settled().await?;
        let took = self.to.connection.shared().exec.now() - finished;
        self.to.pace.took(took);
        Ok(())
    }

    /// The next chunk; `None` is the FIN.
    async fn next(&self, layer: u8) -> Option<Bytes> {
        poll_fn(|cx| {
            let mut state = self.lock();
            let layer = state.layer(layer);
            let next = layer.chunks.pop_front();
            layer.writing = next.is_some();
            match next {
                Some(chunk) => Poll::Ready(Some(chunk)),
                None if layer.phase == Phase::Finished => Poll::Ready(None),
                None => {
                    layer.waker = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }

    /// What a finished layer of `bytes` is given once it is superseded.
    fn grace(&self, bytes: usize) -> std::time::Duration {
        let stats = self.to.connection.link().stats();
        let path = stats.map(|stats| PathState {
            rtt: stats.path.rtt,
            cwnd: stats.path.cwnd,
        });
        self.to.pace.grace(path, bytes)
    }

    fn through(&self, layer: u8) {
        let mut state = self.lock();
        let layer = state.layer(layer);
        if layer.phase == Phase::Finished {
            layer.phase = Phase::Through;
            self.to.connection.shared().copies.settle(1);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn phase(&self, layer: u8) -> Phase {
        let layer = self.layers.get(usize::from(layer));
        layer.map_or(Phase::Unopened, |layer| layer.phase)
    }

    fn layer(&mut self, layer: u8) -> &mut Layer {
        let at = usize::from(layer);
        if self.layers.len() <= at {
            self.layers.resize_with(at + 1, Layer::default);
        }
        &mut self.layers[at]
    }
}

/// A chunk being written; its bytes go back however that ends.
struct Charged<'a>(&'a Budget, usize);

impl Drop for Charged<'_> {
    fn drop(&mut self) {
        self.0.release(self.1);
    }
}

fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// The priority of a layer's stream among those of its connection.
fn priority(layer: u8, own: i16) -> i32 {
    i32::from(LAYERS - 1 - layer.min(LAYERS - 1)) * LAYER_STEP + i32::from(own)
}

impl fmt::Debug for SegmentCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SegmentCopy")
            .field("connection", &self.to.connection)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wire_15_4_segment_layers_go_in_their_order() {
        let order: Vec<i32> = (0..LAYERS).map(|layer| priority(layer, 7)).collect();
        assert_eq!((order[0], order[14], order[15]), (983_047, 65_543, 7));
        for layer in 0..LAYERS - 1 {
            let (lowest, highest) = (priority(layer, i16::MIN), priority(layer + 1, i16::MAX));
            assert!(
                lowest > highest,
                "topic priority must not override layer order"
            );
        }
    }
}
