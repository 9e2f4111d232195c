//! A publisher whose rate is limited by its subscribers' progress and the broker's
//! acknowledgements.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinSet;
use weida_testkit::load::{Load, RunLength, RunResult, Target};

use super::client::{self, ArrivalCounter};
use super::harness;

/// Payload size of every message.
pub(crate) const PAYLOAD_BYTES: usize = 64;
/// Maximum number of undelivered messages per subscriber. It is below every broker's drop
/// threshold.
const MAX_IN_FLIGHT: u64 = 512;
/// Maximum number of unacknowledged QoS 1 messages.
pub(crate) const WINDOW: u64 = 100;
/// Number of messages to send before measuring.
pub(crate) const WARM_UP: u64 = 2000;
const PUBACK: u8 = 4;

struct PublishTarget {
    publisher: client::Publisher,
    acknowledged: bool,
    sent: u64,
    /// The delivery counter and the number of subscribers, or `None` without subscribers.
    received: Option<(Arc<ArrivalCounter>, u64)>,
    acks: Arc<ArrivalCounter>,
}

impl Target for PublishTarget {
    type Error = std::io::Error;

    async fn op(&mut self, payload: &Bytes, _: u64) -> Result<(), std::io::Error> {
        self.publisher.queue(payload, self.acknowledged);
        self.sent += 1;
        self.publisher.flush(false).await?;
        let required = |window: u64| (self.sent + 1).saturating_sub(window);
        let acknowledged = if self.acknowledged {
            required(WINDOW)
        } else {
            0
        };
        let received = required(MAX_IN_FLIGHT);
        let must_wait = match &self.received {
            Some((arrived, copies)) => arrived.get() < received * copies,
            None => false,
        };
        if must_wait || self.acks.get() < acknowledged {
            self.publisher.flush(true).await?;
            if let Some((arrived, copies)) = &self.received {
                arrived.wait_for(received * copies).await;
            }
            self.acks.wait_for(acknowledged).await;
        }
        Ok(())
    }
}

/// Publishes for `length`. `received` is the delivery counter and the number of subscribers that
/// share it.
pub(crate) async fn publish(
    length: RunLength,
    broker: SocketAddr,
    topic: &'static str,
    qos: u8,
    received: Option<(Arc<ArrivalCounter>, u64)>,
) -> RunResult {
    let (publisher, reading) = client::publisher(broker, topic).await.unwrap();
    let acks = Arc::new(ArrivalCounter::default());
    let mut counting = JoinSet::new();
    counting.spawn(client::count_packets(reading, None, PUBACK, acks.clone()));
    let mut publishing = Some(PublishTarget {
        publisher,
        acknowledged: qos > 0,
        sent: 0,
        received,
        acks,
    });
    let load = Load {
        warm_up: WARM_UP,
        ..harness::load(length, PAYLOAD_BYTES, 1)
    };
    let run = load.run(|_| publishing.take().unwrap()).await;
    counting.shutdown().await;
    run
}
