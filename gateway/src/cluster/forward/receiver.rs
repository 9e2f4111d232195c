//! Pushes the messages of other shards into a route, and returns its results.
//!
//! Each client gets its own source handle, as at a listener, so the route treats it the same way.

use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::task::AtomicWaker;
use futures_util::{SinkExt, StreamExt as _};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;
use weida_bridge::cluster::{Channel, PRIMARY_SHARD};
use weida_bridge::engine::RouteEnds;
use weida_bridge::{Ack, AckAction, AckTag, DeliveryId, Outcome, SourceHandle};

use super::wire::{
    self, BATCH_FRAMES, HANDSHAKE_TIMEOUT, Hello, Reader, Request, Response, SenderKey, VERSION,
    Writer,
};
use super::{ForwardContext, RouteShared};

/// The latest channel of one shard.
#[derive(Debug, Default)]
struct LatestChannel {
    generation: (u64, u64),
    replaced: CancellationToken,
    /// Held by the channel that feeds the route.
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// Offers the route's service whenever the route runs, until the shutdown begins.
pub(super) async fn run(cx: &ForwardContext, route: &RouteShared, service: &str) {
    let latest = Mutex::new(HashMap::new());
    let started = || {
        cx.stop_sources
            .run_until_cancelled(route.wait_until_running())
    };
    while started().await == Some(true) {
        let Some(ends) = route.ends.load_full() else {
            return;
        };
        let mut channels = cx.network.listen(PRIMARY_SHARD, service);
        let closing = cx.stop_sources.child_token();
        let mut sessions = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(channel) = channels.recv() => {
                    sessions.push(serve(channel, &ends, &latest, &closing));
                }
                Some(result) = sessions.next() => if let Err(error) = result {
                    debug!(service, %error, "channel from another shard ended");
                },
                () = route.wait_until_stopped() => break,
                () = closing.cancelled() => break,
            }
        }
        drop(channels);
        closing.cancel();
        while sessions.next().await.is_some() {}
    }
}

async fn serve(
    mut channel: Channel,
    ends: &RouteEnds,
    latest: &Mutex<HashMap<usize, LatestChannel>>,
    closing: &CancellationToken,
) -> io::Result<()> {
    let handshake = async {
        let version = channel.read_u8().await?;
        if version != VERSION {
            return Err(io::Error::other(format!("unknown version {version}")));
        }
        let (mut reader, writer) = wire::framed(channel);
        let frame = reader.next().await.ok_or(io::ErrorKind::UnexpectedEof)??;
        Ok((wire::decode::<Hello>(&frame)?, reader, writer))
    };
    let handshake = closing.run_until_cancelled(timeout(HANDSHAKE_TIMEOUT, handshake));
    let Some(handshake) = handshake.await else {
        return Ok(());
    };
    let (hello, reader, mut writer) = handshake??;
    // The shard's previous channel may not have failed at this end yet. Its messages must leave the
    // route first, or they could follow later ones.
    let replaced = CancellationToken::new();
    let turn = {
        let mut latest = latest.lock();
        let latest = latest.entry(hello.shard).or_default();
        // Epochs start again if the shard's log is lost, so only an open channel counts.
        if hello.generation < latest.generation && latest.turn.try_lock().is_err() {
            return Err(io::Error::other("the shard has opened a later channel"));
        }
        latest.generation = hello.generation;
        std::mem::replace(&mut latest.replaced, replaced.clone()).cancel();
        Arc::clone(&latest.turn)
    };
    let session = async {
        let _turn = turn.lock().await;
        writer.get_mut().write_u8(VERSION).await?;
        writer.get_mut().flush().await?;
        exchange(reader, writer, Senders::new(ends.clone()), closing).await
    };
    tokio::select! {
        biased;
        () = replaced.cancelled() => Ok(()),
        result = session => result,
    }
}

async fn exchange(
    reader: Reader,
    mut writer: Writer,
    mut senders: Senders,
    closing: &CancellationToken,
) -> io::Result<()> {
    let (mut batches, mut closing) = (reader.ready_chunks(BATCH_FRAMES), pin!(closing.cancelled()));
    let mut acks = Vec::new();
    while !(senders.is_closing && senders.pending.is_empty()) {
        tokio::select! {
            biased;
            () = &mut closing, if !senders.is_closing => senders.close(),
            () = poll_fn(|cx| senders.poll(cx, &mut acks)) => {
                for ack in acks.drain(..) {
                    if let Some(response) = senders.response(ack) {
                        writer.feed(wire::encode(&response)?).await?;
                    }
                }
                SinkExt::<Bytes>::flush(&mut writer).await?;
            }
            frames = batches.next(), if !senders.is_closing => {
                let now = Instant::now();
                for frame in frames.ok_or(io::ErrorKind::UnexpectedEof)? {
                    senders.handle(wire::decode(&frame?)?, now)?;
                }
            }
        }
    }
    writer.feed(wire::encode(&Response::Closing)?).await?;
    SinkExt::<Bytes>::close(&mut writer).await
}

/// The source handles of the clients that have messages in the route.
struct Senders {
    ends: RouteEnds,
    active: HashMap<SenderKey, (SourceHandle, Waker)>,
    woken: Arc<WokenSenders>,
    pending: HashMap<AckTag, DeliveryId>,
    next_tag: AckTag,
    is_closing: bool,
}

/// The senders whose handles must be polled.
#[derive(Default)]
struct WokenSenders {
    keys: Mutex<Vec<SenderKey>>,
    task: AtomicWaker,
}

struct SenderWaker(SenderKey, Arc<WokenSenders>);

impl Wake for SenderWaker {
    fn wake(self: Arc<Self>) {
        self.1.keys.lock().push(self.0);
        self.1.task.wake();
    }
}

impl Senders {
    fn new(ends: RouteEnds) -> Self {
        Self {
            ends,
            active: HashMap::new(),
            woken: Arc::default(),
            pending: HashMap::new(),
            next_tag: 0,
            is_closing: false,
        }
    }

    fn handle(&mut self, request: Request<'_>, now: Instant) -> io::Result<()> {
        match request {
            Request::Message {
                id,
                sender,
                spool_when_slow,
                rejection,
                message,
            } => {
                let envelope = message
                    .into_envelope(now)
                    .ok_or(io::ErrorKind::InvalidData)?;
                let (source, _) = self.active.entry(sender).or_insert_with(|| {
                    let source = match sender {
                        SenderKey::Client(_) => self.ends.source(),
                        SenderKey::Replay => self.ends.replay_source(),
                    };
                    let waker = SenderWaker(sender, Arc::clone(&self.woken));
                    (source, Arc::new(waker).into())
                });
                if spool_when_slow {
                    source.set_spool_when_slow(true);
                }
                self.next_tag += 1;
                self.pending.insert(self.next_tag, id);
                let tag = Some(self.next_tag);
                match rejection {
                    Some((cause, reason)) => source.reject(tag, envelope, cause, reason),
                    None => source.push(tag, envelope),
                }
                let mut keys = self.woken.keys.lock();
                if keys.last() != Some(&sender) {
                    keys.push(sender);
                }
            }
            Request::SpoolWhenSlow(sender) => {
                if let Some((source, _)) = self.active.get_mut(&sender) {
                    source.set_spool_when_slow(true);
                }
            }
            Request::Discarded {
                outcome,
                messages,
                bytes,
            } => self.ends.engine().discard_many(messages, bytes, &outcome),
        }
        Ok(())
    }

    /// Passes new messages to the route. Is ready when `acks` has results.
    fn poll(&mut self, cx: &Context<'_>, acks: &mut Vec<Ack>) -> Poll<()> {
        self.woken.task.register(cx.waker());
        let keys = std::mem::take(&mut *self.woken.keys.lock());
        for key in keys {
            let Some((source, waker)) = self.active.get_mut(&key) else {
                continue;
            };
            let mut cx = Context::from_waker(waker);
            while source.outstanding() > 0 && source.poll_acks(&mut cx, acks).is_ready() {}
            if source.outstanding() == 0 {
                self.active.remove(&key);
            }
        }
        match acks.is_empty() {
            true => Poll::Pending,
            false => Poll::Ready(()),
        }
    }

    /// Returns `None` for a message that the other shard must send to the route's next owner.
    fn response(&mut self, mut ack: Ack) -> Option<Response> {
        let id = self.pending.remove(&ack.tag)?;
        if ack.action == AckAction::Requeue && (self.is_closing || self.ends.engine().is_closed()) {
            self.close();
            return None;
        }
        if let Outcome::Reply(reply) = &mut ack.outcome {
            reply.forwarded_peer_id = reply.peer.map(|peer| peer.to_string().into());
        }
        Some(Response::Ack(id, ack.action, ack.outcome))
    }

    /// Takes back the messages that the route has not started on.
    fn close(&mut self) {
        if std::mem::replace(&mut self.is_closing, true) {
            return;
        }
        for (source, waker) in self.active.values_mut() {
            source.withdraw();
            waker.wake_by_ref();
        }
    }
}

/// The other shard sends the unconfirmed messages again.
impl Drop for Senders {
    fn drop(&mut self) {
        for (source, _) in self.active.values_mut() {
            source.reset();
        }
    }
}
