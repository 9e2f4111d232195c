//! One publisher under load, paced by what its subscribers have and what the broker acknowledged.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinSet;
use weida_testkit::load::{Length, Load, Run, Target};

use super::client::{self, Arrived};
use super::harness;

/// Payload of every message.
pub(crate) const PAYLOAD_BYTES: usize = 64;
/// Messages on their way to each subscriber at most, below every drop bound of every broker.
const ON_THE_WAY: u64 = 512;
/// Unacknowledged QoS 1 messages at most.
pub(crate) const WINDOW: u64 = 100;
/// Messages before anything is measured.
pub(crate) const WARM_UP: u64 = 2000;
const PUBACK: u8 = 4;

struct Publishing {
    publisher: client::Publisher,
    acknowledged: bool,
    sent: u64,
    /// What all subscribers together have; `None` when nobody is there.
    received: Option<(Arc<Arrived>, u64)>,
    acks: Arc<Arrived>,
}

impl Target for Publishing {
    type Error = std::io::Error;

    async fn op(&mut self, payload: &Bytes, _: u64) -> Result<(), std::io::Error> {
        self.publisher.queue(payload, self.acknowledged);
        self.sent += 1;
        self.publisher.flush(false).await?;
        let behind = |most: u64| (self.sent + 1).saturating_sub(most);
        let acknowledged = if self.acknowledged { behind(WINDOW) } else { 0 };
        let received = behind(ON_THE_WAY);
        let waits = match &self.received {
            Some((arrived, copies)) => arrived.get() < received * copies,
            None => false,
        };
        if waits || self.acks.get() < acknowledged {
            self.publisher.flush(true).await?;
            if let Some((arrived, copies)) = &self.received {
                arrived.reach(received * copies).await;
            }
            self.acks.reach(acknowledged).await;
        }
        Ok(())
    }
}

/// Publishes for so long, or so many. `received` counts the copies that all of so many subscribers have.
pub(crate) async fn publish(
    length: Length,
    broker: SocketAddr,
    topic: &'static str,
    qos: u8,
    received: Option<(Arc<Arrived>, u64)>,
) -> Run {
    let (publisher, reading) = client::publisher(broker, topic).await.unwrap();
    let acks = Arc::new(Arrived::default());
    let mut counting = JoinSet::new();
    counting.spawn(client::count(reading, None, PUBACK, acks.clone()));
    let mut publishing = Some(Publishing {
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
