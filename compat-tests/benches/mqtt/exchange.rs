//! The client-to-client throughput, latency and connect rate cases of the MQTT benchmark.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinSet;
use weida_testkit::load::{RunLength, Target};

use super::broker;
use super::client::{self, ArrivalCounter};
use super::harness::{self, Contender};
use super::plan::{Exchange, Session};
use super::publisher::{PAYLOAD_BYTES, publish};
use crate::harness::BenchResult;

/// A topic that matches no route.
const TOPIC: &str = "bench/7/temp";
const PUBLISH: u8 = 3;
/// Number of concurrently connecting clients.
const CONNECT_WORKERS: usize = 8;

/// Returns the deliveries per second, or the acknowledged messages per second if the subscriber is
/// offline.
pub(crate) async fn rate(
    contender: Contender,
    length: RunLength,
    exchange: Exchange,
) -> BenchResult<f64> {
    let broker = broker::start(contender).await;
    let received = Arc::new(ArrivalCounter::default());
    let mut counting = JoinSet::new();
    let clean = exchange.session == Session::Clean;
    for number in 0..exchange.subscribers {
        let name = format!("bench-subscriber-{number}");
        let (reading, writing) = client::subscriber(broker.address, &name, clean, exchange.qos)
            .await
            .unwrap();
        if exchange.session != Session::Offline {
            let received = received.clone();
            counting.spawn(client::count_packets(
                reading,
                Some(writing),
                PUBLISH,
                received,
            ));
        }
    }
    let copies = exchange.subscribers as u64;
    let paced = (exchange.session != Session::Offline).then(|| (received.clone(), copies));
    let run = publish(length, broker.address, TOPIC, exchange.qos, paced).await;
    counting.shutdown().await;
    harness::rate(&run).map(|messages| messages * copies as f64)
}

struct RoundTripTarget {
    publisher: client::Publisher,
    subscriber: client::Reader,
}

impl Target for RoundTripTarget {
    type Error = std::io::Error;

    async fn op(&mut self, payload: &Bytes, _: u64) -> Result<(), std::io::Error> {
        self.publisher.queue(payload, false);
        self.publisher.flush(true).await?;
        self.subscriber.next(PUBLISH).await
    }
}

/// Returns a latency quantile in microseconds, with one message in flight.
pub(crate) async fn latency(
    contender: Contender,
    length: RunLength,
    quantile: f64,
) -> BenchResult<f64> {
    let broker = broker::start(contender).await;
    let (reading, _writing) = client::subscriber(broker.address, "bench-subscriber", true, 0)
        .await
        .unwrap();
    let (publisher, _acks) = client::publisher(broker.address, TOPIC).await.unwrap();
    let mut target = Some(RoundTripTarget {
        publisher,
        subscriber: client::Reader::new(reading),
    });
    let load = harness::load(length, PAYLOAD_BYTES, 1);
    let run = load.run(|_| target.take().unwrap()).await;
    harness::rate(&run)?;
    Ok(run.quantile(quantile).as_nanos() as f64 / 1000.0)
}

struct ConnectTarget {
    broker: SocketAddr,
    name: String,
    token: Option<&'static str>,
    /// A source address per worker, because one address has too few ports for a run.
    from: SocketAddr,
}

impl Target for ConnectTarget {
    type Error = std::io::Error;

    async fn op(&mut self, _: &Bytes, _: u64) -> Result<(), std::io::Error> {
        client::connect_and_disconnect(self.broker, self.from, &self.name, self.token).await
    }
}

/// Returns the connections per second.
pub(crate) async fn connect_rate(broker: broker::Broker, length: RunLength) -> BenchResult<f64> {
    let load = harness::load(length, 0, CONNECT_WORKERS);
    let run = load
        .run(|worker| ConnectTarget {
            broker: broker.address,
            name: format!("bench-visitor-{worker}"),
            token: broker.token,
            from: SocketAddr::from(([127, 0, 1, worker as u8 + 1], 0)),
        })
        .await;
    harness::rate(&run)
}
