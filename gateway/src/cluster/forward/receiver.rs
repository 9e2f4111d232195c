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
use futures_util::task::AtomicWaker;
use futures_util::{SinkExt, StreamExt as _};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::debug;
use weida_bridge::cluster::{Channel, LatestChannels, PRIMARY_SHARD, ShardNetwork};
use weida_bridge::engine::RouteEnds;
use weida_bridge::{Ack, AckAction, AckTag, DeliveryId, DropCause, Outcome, SourceHandle};

use super::directory::service_name;
use super::wire::{self, BATCH_FRAMES, Request, Response, SenderKey, VERSION};

/// Serves an offer until it has `ended`. That token is a child of `closing`, which is cancelled
/// when the shutdown begins.
pub(super) async fn run(
    network: Arc<ShardNetwork>,
    offer: u64,
    ends: RouteEnds,
    ended: CancellationToken,
    closing: CancellationToken,
) {
    let latest = LatestChannels::new(network.shards(), VERSION);
    let channels = network.listen(PRIMARY_SHARD, &service_name(offer));
    let channels = channels.take_until(ended.cancelled());
    let serve = |channel| serve(channel, &ends, &latest, &ended, &closing);
    channels.for_each_concurrent(None, serve).await;
}

async fn serve(
    channel: Channel,
    ends: &RouteEnds,
    latest: &LatestChannels<()>,
    ended: &CancellationToken,
    closing: &CancellationToken,
) {
    // The messages of the shard's previous channel leave the route first, or they could follow
    // later ones.
    let Some(Some(accepted)) = closing.run_until_cancelled(latest.accept(channel)).await else {
        return;
    };
    let exchange = exchange(accepted.channel, Senders::new(ends.clone()), ended, closing);
    tokio::select! {
        biased;
        () = accepted.replaced.cancelled() => {}
        result = exchange => if let Err(error) = result {
            debug!(route = %ends.engine().id(), %error, "channel from another shard ended");
        },
    }
}

async fn exchange(
    channel: Channel,
    mut senders: Senders,
    ended: &CancellationToken,
    closing: &CancellationToken,
) -> io::Result<()> {
    let (reader, mut writer) = wire::framed(channel);
    let (mut batches, mut closing) = (reader.ready_chunks(BATCH_FRAMES), pin!(closing.cancelled()));
    let (mut acks, mut ended) = (Vec::new(), pin!(ended.cancelled()));
    while senders.is_reading || !senders.pending.is_empty() {
        tokio::select! {
            biased;
            () = &mut closing, if !senders.is_closing => senders.close(),
            // The route keeps its messages. It could not return a will that follows a recalled one.
            () = &mut ended, if senders.is_reading => senders.is_reading = false,
            () = poll_fn(|cx| senders.poll(cx, &mut acks)) => {
                for ack in acks.drain(..) {
                    if let Some(response) = senders.response(ack) {
                        writer.feed(wire::encode(&response)?).await?;
                    }
                }
                SinkExt::<Bytes>::flush(&mut writer).await?;
            }
            frames = batches.next(), if senders.is_reading => {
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
    is_reading: bool,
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
            is_reading: true,
            is_closing: false,
        }
    }

    fn handle(&mut self, request: Request<'_>, now: Instant) -> io::Result<()> {
        match request {
            Request::Message(header, sender, message) => {
                let envelope = message.into_envelope(now)?;
                let (source, _) = self.active.entry(sender).or_insert_with(|| {
                    let source = match sender {
                        SenderKey::Client(_) => self.ends.source(),
                        SenderKey::Replay => self.ends.replay_source(),
                    };
                    let waker = SenderWaker(sender, Arc::clone(&self.woken));
                    (source, Arc::new(waker).into())
                });
                if header.spool_when_slow {
                    source.set_spool_when_slow(true);
                }
                self.next_tag += 1;
                self.pending.insert(self.next_tag, header.id);
                let tag = Some(self.next_tag);
                match header.rejection {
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
            Request::Discarded(discarded) => {
                let engine = self.ends.engine();
                engine.discard_many(discarded.messages, discarded.bytes, &discarded.outcome);
            }
            Request::Close => self.is_reading = false,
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

    /// Returns `None` for a message that the other shard must send again, to the route's next owner
    /// or to the route with the new name.
    fn response(&mut self, mut ack: Ack) -> Option<Response> {
        let id = self.pending.remove(&ack.tag)?;
        let is_unsent = ack.action == AckAction::Requeue
            || ack.outcome == Outcome::Dropped(DropCause::Shutdown);
        if is_unsent && (self.is_closing || self.ends.engine().is_closed()) {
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
        self.is_reading = false;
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
