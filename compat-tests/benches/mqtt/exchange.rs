//! Between MQTT clients, and what connecting costs.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinSet;
use weida_testkit::load::{Length, Target};

use super::broker;
use super::client::{self, Arrived};
use super::harness::{self, Contender};
use super::plan::{Exchange, Session};
use super::publisher::{PAYLOAD_BYTES, publish};

/// No route takes it.
const TOPIC: &str = "bench/7/temp";
const PUBLISH: u8 = 3;
/// Clients that connect at once.
const CONNECTING: usize = 8;

/// Copies that arrive in a second; with the client away, messages that are acknowledged.
pub(crate) async fn rate(
    contender: Contender,
    length: Length,
    exchange: Exchange,
) -> Result<f64, String> {
    let broker = broker::start(contender).await;
    let received = Arc::new(Arrived::default());
    let mut counting = JoinSet::new();
    let clean = exchange.session == Session::Clean;
    for number in 0..exchange.subscribers {
        let name = format!("bench-subscriber-{number}");
        let (reading, writing) = client::subscriber(broker.address, &name, clean, exchange.qos)
            .await
            .unwrap();
        if exchange.session != Session::Away {
            let received = received.clone();
            counting.spawn(client::count(reading, Some(writing), PUBLISH, received));
        }
    }
    let copies = exchange.subscribers as u64;
    let paced = (exchange.session != Session::Away).then(|| (received.clone(), copies));
    let run = publish(length, broker.address, TOPIC, exchange.qos, paced).await;
    counting.shutdown().await;
    harness::rate(&run).map(|messages| messages * copies as f64)
}

struct OneByOne {
    publisher: client::Publisher,
    subscriber: client::Reader,
}

impl Target for OneByOne {
    type Error = std::io::Error;

    async fn op(&mut self, payload: &Bytes, _: u64) -> Result<(), std::io::Error> {
        self.publisher.queue(payload, false);
        self.publisher.flush(true).await?;
        self.subscriber.next(PUBLISH).await
    }
}

/// Microseconds from the publisher's write to the subscriber's read, one message at a time.
pub(crate) async fn latency(
    contender: Contender,
    length: Length,
    quantile: f64,
) -> Result<f64, String> {
    let broker = broker::start(contender).await;
    let (reading, _writing) = client::subscriber(broker.address, "bench-subscriber", true, 0)
        .await
        .unwrap();
    let (publisher, _acks) = client::publisher(broker.address, TOPIC).await.unwrap();
    let mut one_by_one = Some(OneByOne {
        publisher,
        subscriber: client::Reader::new(reading),
    });
    let load = harness::load(length, PAYLOAD_BYTES, 1);
    let run = load.run(|_| one_by_one.take().unwrap()).await;
    harness::rate(&run)?;
    Ok(run.quantile(quantile).as_nanos() as f64 / 1000.0)
}

struct Connecting {
    broker: SocketAddr,
    name: String,
    /// An address of its own: one address has too few ports for all the connections of a run.
    from: SocketAddr,
}

impl Target for Connecting {
    type Error = std::io::Error;

    async fn op(&mut self, _: &Bytes, _: u64) -> Result<(), std::io::Error> {
        client::visit(self.broker, self.from, &self.name).await
    }
}

/// Connections in a second.
pub(crate) async fn connects(broker: broker::Broker, length: Length) -> Result<f64, String> {
    let load = harness::load(length, 0, CONNECTING);
    let run = load
        .run(|worker| Connecting {
            broker: broker.address,
            name: format!("bench-visitor-{worker}"),
            from: SocketAddr::from(([127, 0, 1, worker as u8 + 1], 0)),
        })
        .await;
    harness::rate(&run)
}
