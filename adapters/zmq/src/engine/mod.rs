//! Floor 4: sockets of the system, and the tasks that drive connections.

pub(crate) mod auth;
pub(crate) mod dial;
pub(crate) mod driver;
pub(crate) mod handshake;
mod heartbeat;
pub(crate) mod inproc;
pub(crate) mod listen;
pub(crate) mod stream;
mod write;

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::context::{ContextInner, lock};
use crate::core::{Core, Hand, Loan, Received};
use crate::error::Error;
use crate::message::{Message, PeerInfo};
use crate::monitor::{EventKind, MonitorEvent, MonitorHub};
use crate::options::SocketOptions;
use crate::socket::PeerSnapshot;
use crate::zmtp::traffic::encode_message;
use crate::zmtp::{Frames, SocketType};

/// How far an endpoint, with its connections, is on its way out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// In use.
    Open,
    /// Accepts nobody any more; connections go on.
    Unbound,
    /// Sends what is queued until then, or for ever.
    Linger(Option<Instant>),
}

/// State of an endpoint. [zmq 10.4]
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum EndpointState {
    /// Bound, or connected.
    Active,
    /// Being connected.
    Connecting,
    /// Given up; only another `connect` starts it again.
    Failed {
        /// Why.
        reason: String,
    },
}

/// One endpoint of a socket.
#[derive(Debug)]
pub(crate) struct EndpointEntry {
    pub(crate) name: String,
    pub(crate) bound: bool,
    pub(crate) pipe: Option<u64>,
    pub(crate) phase: watch::Sender<Phase>,
    pub(crate) state: EndpointState,
    /// Whether the endpoint failed because of the peer, and not because of a reconnect option.
    pub(crate) refused: bool,
    /// Listed and findable; false after unbind and disconnect.
    pub(crate) listed: bool,
}

/// One socket, shared by its handle and its drivers.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) kind: SocketType,
    pub(crate) options: Arc<SocketOptions>,
    pub(crate) core: Mutex<Core>,
    /// What the application has drawn; locked before the core.
    hand: Mutex<Hand>,
    recall: Arc<AtomicBool>,
    /// Counts sends and receives; an estimate is enough.
    calls: AtomicU32,
    pub(crate) readable: Arc<Notify>,
    pub(crate) writable: Arc<Notify>,
    pub(crate) endpoints: Mutex<Vec<EndpointEntry>>,
    pub(crate) monitors: MonitorHub,
    pub(crate) context: Arc<ContextInner>,
}

impl Drop for Shared {
    /// Every task of the socket has ended: nothing more can happen to it.
    fn drop(&mut self) {
        self.monitors.stop();
    }
}

impl Shared {
    pub(crate) fn new(
        kind: SocketType,
        options: SocketOptions,
        context: Arc<ContextInner>,
    ) -> Self {
        let (readable, writable) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let core = Core::new(
            kind,
            options.clone(),
            Arc::clone(&readable),
            Arc::clone(&writable),
        );
        Self {
            kind,
            options: Arc::new(options),
            hand: Mutex::default(),
            recall: core.recall(),
            calls: AtomicU32::new(0),
            core: Mutex::new(core),
            readable,
            writable,
            endpoints: Mutex::default(),
            monitors: MonitorHub::default(),
            context,
        }
    }

    /// Lets others have the thread now and then, however much there is to send or to receive: a message costs much less than what
    /// the runtime thinks of as one step.
    #[inline]
    pub(crate) async fn pace(&self) {
        let calls = self.calls.load(Ordering::Relaxed).wrapping_add(1);
        self.calls.store(calls, Ordering::Relaxed);
        if calls.is_multiple_of(CALLS_PER_STEP) {
            tokio::task::consume_budget().await;
        }
    }

    /// As `pace`, before a message is sent. Types that drop what a peer has no room for stop more often: a driver that is not let in
    /// takes nothing out, and its queue would be full although the peer keeps up.
    #[inline]
    pub(crate) async fn pace_send(&self) {
        match self.kind {
            SocketType::Pub
            | SocketType::XPub
            | SocketType::XSub
            | SocketType::Radio
            | SocketType::Router => tokio::task::consume_budget().await,
            _ => self.pace().await,
        }
    }

    /// Takes the next message in hand, if that is the next one.
    #[inline]
    pub(crate) fn next_in_hand(&self) -> Option<Message> {
        if self.recall.load(Ordering::Relaxed) {
            return None;
        }
        lock(&self.hand).next()
    }

    /// Takes the next thing received, if there is one.
    pub(crate) fn take(&self) -> Result<Option<Received>, Error> {
        if !Core::draws(self.kind) {
            return lock(&self.core).recv();
        }
        let mut hand = lock(&self.hand);
        if !self.recall.load(Ordering::Relaxed)
            && let Some(message) = hand.next()
        {
            return Ok(Some(Received::Message(message)));
        }
        lock(&self.core).recv_into(&mut hand)
    }

    /// Queues a message; one that nothing stands before is written here and now.
    #[inline]
    pub(crate) fn send(&self, frames: Frames) -> Result<(), (Error, Frames)> {
        let loan = {
            let mut core = lock(&self.core);
            core.send(frames)?;
            core.lend()
        };
        if let Some(loan) = loan {
            self.write_short(loan);
        }
        Ok(())
    }

    fn write_short(&self, loan: Loan) {
        let mut octets = BytesMut::new();
        // Only a seal could refuse, and such connections have no short way.
        let encoded = encode_message(None, &loan.frames, &mut octets);
        debug_assert!(encoded.is_ok());
        let written = loan.outlet.write_now(&octets);
        octets.advance(written);
        lock(&self.core).repay(loan, written > 0, octets.freeze());
    }

    /// All connected peers.
    pub(crate) fn peers(&self) -> Vec<PeerSnapshot> {
        let hand = lock(&self.hand);
        let peers = lock(&self.core).peers();
        let snapshot =
            |(info, send_queue, recv_queue, traffic): (Arc<PeerInfo>, _, usize, _)| PeerSnapshot {
                recv_queue: recv_queue + hand.of(info.connection),
                info,
                send_queue,
                traffic,
            };
        peers.into_iter().map(snapshot).collect()
    }

    /// Messages that arrived and were not taken.
    #[cfg(feature = "bridge")]
    pub(crate) fn waiting_in(&self) -> usize {
        let hand = lock(&self.hand);
        hand.len() + lock(&self.core).waiting_in()
    }

    /// Starts the end: nothing new is accepted or dialled, what is queued is sent until the deadline.
    pub(crate) fn begin_close(&self, deadline: Option<Instant>) {
        {
            let mut hand = lock(&self.hand);
            lock(&self.core).terminate(&mut hand);
        }
        for entry in lock(&self.endpoints).iter_mut() {
            entry.phase.send_replace(Phase::Linger(deadline));
            entry.listed = false;
        }
        self.context.inproc_changed.notify_waiters();
    }

    /// Waits until every task of the socket has ended.
    pub(crate) async fn ended(&self) {
        let phases: Vec<_> = lock(&self.endpoints)
            .iter()
            .map(|entry| entry.phase.clone())
            .collect();
        for phase in phases {
            phase.closed().await;
        }
    }

    pub(crate) fn emit(
        &self,
        kind: EventKind,
        endpoint: &str,
        value: u32,
        detail: impl Into<String>,
    ) {
        self.emit_peer(kind, endpoint, value, detail, None);
    }

    pub(crate) fn emit_peer(
        &self,
        kind: EventKind,
        endpoint: &str,
        value: u32,
        detail: impl Into<String>,
        peer: Option<Arc<PeerInfo>>,
    ) {
        let detail = detail.into();
        tracing::debug!(?kind, endpoint, value, detail, "zmq event");
        self.monitors.emit(&MonitorEvent {
            kind,
            endpoint: endpoint.to_owned(),
            peer,
            value,
            detail,
        });
    }

    pub(crate) fn set_state(&self, pipe: u64, state: EndpointState) {
        if let Some(entry) = lock(&self.endpoints)
            .iter_mut()
            .find(|entry| entry.pipe == Some(pipe))
        {
            entry.state = state;
        }
        self.update_refused();
    }

    /// Marks a connect endpoint as failed because its peer refused this socket.
    pub(crate) fn set_refused(&self, pipe: u64, reason: String) {
        for entry in lock(&self.endpoints).iter_mut() {
            entry.refused |= entry.pipe == Some(pipe);
        }
        self.set_state(pipe, EndpointState::Failed { reason });
    }

    /// Tells the core whether a refusal has left the socket without a usable endpoint.
    pub(crate) fn update_refused(&self) {
        // Held while the core is updated, so that concurrent updates apply in order.
        let entries = lock(&self.endpoints);
        let mut refused = None;
        for entry in entries.iter().filter(|entry| entry.listed) {
            match &entry.state {
                EndpointState::Failed { reason } if entry.refused => {
                    refused = Some(Error::Refused {
                        endpoint: entry.name.clone(),
                        reason: reason.clone(),
                    });
                }
                EndpointState::Failed { .. } => {}
                EndpointState::Active | EndpointState::Connecting => {
                    refused = None;
                    break;
                }
            }
        }
        lock(&self.core).set_refused(refused);
    }
}

/// Resolves when the endpoint's time is over: its linger has passed.
pub(crate) async fn cut(mut phase: watch::Receiver<Phase>) {
    loop {
        let now = *phase.borrow_and_update();
        match now {
            Phase::Linger(Some(deadline)) => {
                tokio::select! {
                    () = tokio::time::sleep_until(deadline) => return,
                    changed = phase.changed() => if changed.is_err() { return },
                }
            }
            _ => {
                if phase.changed().await.is_err() {
                    // The socket itself is gone with everything that could still change its mind.
                    return;
                }
            }
        }
    }
}

/// Resolves when the endpoint is no longer open.
pub(crate) async fn left(phase: &mut watch::Receiver<Phase>) {
    // An error means that the socket is gone.
    let _open: Result<_, watch::error::RecvError> =
        phase.wait_for(|phase| !matches!(phase, Phase::Open)).await;
}

/// Resolves when the endpoint lingers.
pub(crate) async fn lingers(phase: &mut watch::Receiver<Phase>) {
    let _open: Result<_, watch::error::RecvError> = phase
        .wait_for(|phase| matches!(phase, Phase::Linger(_)))
        .await;
}

pub(crate) fn is_lingering(phase: &watch::Receiver<Phase>) -> bool {
    matches!(*phase.borrow(), Phase::Linger(_)) || phase.has_changed().is_err()
}

/// Sends or receives that are one step of a task.
const CALLS_PER_STEP: u32 = 8;

/// Batches that a loop of a connection may handle before the others have their turn.
const BATCHES_PER_TURN: u32 = 16;

/// Makes a loop of a connection stand back now and then, however much there is to do.
///
/// The budget that tokio gives a task would not do: all loops of a connection live on the same one, and whoever is asked first would
/// spend it every time.
#[derive(Debug, Default)]
pub(crate) struct Turn(AtomicU32);

impl Turn {
    /// After each batch.
    pub(crate) async fn step(&self) {
        if self.0.fetch_add(1, Ordering::Relaxed) + 1 >= BATCHES_PER_TURN {
            self.0.store(0, Ordering::Relaxed);
            tokio::task::yield_now().await;
        }
    }
}

/// How long a closing side waits for the other one to close.
pub(crate) const CLOSE_GRACE: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_busy_loop_leaves_the_others_of_its_task_what_they_need() {
        let turn = Turn::default();
        let busy = async {
            for _ in 0..10_000 {
                turn.step().await;
            }
        };
        let other = async {
            for _ in 0..200 {
                tokio::task::consume_budget().await;
            }
        };
        tokio::select! {
            biased;
            () = busy => panic!("the busy loop starved the other one"),
            () = other => {}
        }
    }
}
