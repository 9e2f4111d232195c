//! Sends the messages of a queue to a site.

use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::BytesMut;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tracing::info;
use weida::codes;
use weida_broker::{ConsumeError, LocalConsumer, LocalDelivery};
use weida_engine::Envelope;

use crate::errors::{EXPIRED, NOT_AUTHORIZED};
use crate::link::frame::RefusalCode;
use crate::link::message;
use crate::link::sender::{LinkSender, SendOptions, SenderEvent};
use crate::link::stream::{LinkStream, StreamEnd};
use crate::routes::queue::ServedQueue;

/// The most messages on their way from the queue to the stream.
const HANDOFF: usize = 8;

/// No further message is taken while this many bytes are unsent.
const MAX_UNSENT_BYTES: usize = 2 << 20;

/// How long a stopping hub waits for the results of the messages that it has sent.
const STOP_GRACE: Duration = Duration::from_millis(500);

/// The way to a message's result, and its expiry.
type Unsettled = (oneshot::Sender<Result<(), RefusalCode>>, Option<Instant>);

/// Serves a consumer until its stream ends, or `revoked` gives the code to close it with.
pub(super) async fn serve(
    mut stream: LinkStream,
    served: &ServedQueue,
    consumer: LocalConsumer,
    revoked: impl Future<Output = RefusalCode>,
) {
    let queue = &served.lease.queue;
    let peer = consumer.peer;
    let name = consumer.subscription.clone();
    let (handoff, mut deliveries) = mpsc::channel(HANDOFF);
    let task = match queue.consume(consumer, handoff).await {
        Ok(task) => task,
        Err(ConsumeError::WrongKind) => return stream.close(codes::UNSUPPORTED).await,
        Err(error) => {
            let reason = error.to_string();
            let peer = peer.map(tracing::field::display);
            info!(
                code = "QUE005",
                path = queue.path(),
                peer,
                reason,
                "refused a durable subscription"
            );
            return stream.close(codes::REJECTED).await;
        }
    };
    if let Some(peer) = peer {
        served.lease.consumers.lock().site.get_or_insert(peer);
    }
    let served = &served.for_consumer(peer, name.as_deref());
    stream.accept();
    let mut sender = LinkSender::new(
        stream,
        SendOptions {
            compress: served.compress,
            ..SendOptions::default()
        },
    );
    let mut task = pin!(task);
    let code = tokio::select! {
        biased;
        code = revoked => Some(code),
        () = &mut task => return sender.stream.close(codes::CANCELED).await,
        () = send(&mut sender, served, &mut deliveries) => None,
    };
    drop(deliveries);
    if code.is_some_and(|code| code != NOT_AUTHORIZED) {
        let settled =
            async { while !sender.is_idle() && advance(&mut sender, served).await.is_ok() {} };
        let _: Result<(), _> = timeout(STOP_GRACE, settled).await;
    }
    let stream = sender.into_parts().0;
    task.await;
    if let Some(code) = code {
        stream.close(code).await;
    }
}

async fn send(
    sender: &mut LinkSender<Unsettled>,
    served: &ServedQueue,
    deliveries: &mut mpsc::Receiver<LocalDelivery<Envelope>>,
) {
    let hasher = RandomState::new();
    let mut buffer = BytesMut::new();
    loop {
        let has_room = sender.has_room() && sender.unsent_bytes() < MAX_UNSENT_BYTES;
        tokio::select! {
            biased;
            Some(LocalDelivery { message, result, memory, .. }) = deliveries.recv(), if has_room => {
                weida_engine::traffic::mark_interactive();
                let topic = message.topic.as_str();
                let key = message.ordering_key.as_deref().unwrap_or(topic.as_bytes());
                let key = hasher.hash_one(key);
                let mut encoded = message::encode(&message, topic, key, &mut buffer);
                encoded.payload = memory.attach(encoded.payload);
                sender.push(encoded, Some((result, message.deadline())));
            }
            advanced = advance(sender, served) => if advanced.is_err() {
                return;
            },
        }
    }
}

/// Handles the next event. This function is cancel safe.
async fn advance(
    sender: &mut LinkSender<Unsettled>,
    served: &ServedQueue,
) -> Result<(), StreamEnd> {
    let event = sender.next().await?;
    if let SenderEvent::Resync(token) = event {
        served.request_resync(token);
    }
    if matches!(event, SenderEvent::Progress) {
        served.lease.consumers.lock().progress_at = Instant::now();
    }
    let SenderEvent::Settled(_, messages, verdict) = event else {
        return Ok(());
    };
    for (result, expires_at) in messages {
        if verdict == Err(EXPIRED) {
            // The site only estimates how long a message was on its way. This clock decides.
            if expires_at > Some(Instant::now()) {
                sender.send_clock();
                continue;
            }
            served.lease.queue.counters().expired.fetch_add(1, Relaxed);
        }
        let _: Result<(), _> = result.send(verdict.map(drop));
    }
    Ok(())
}
