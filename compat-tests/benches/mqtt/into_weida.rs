//! Measures a route from an MQTT client to a weida subscriber.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use weida_testkit::eventually;
use weida_testkit::load::RunLength;

use super::broker;
use super::client::{self, ArrivalCounter};
use super::harness::{self, Contender};
use super::publisher::publish;
use crate::harness::BenchResult;

/// A topic that the route matches.
const TOPIC: &str = "plant/7/temp";

/// Returns the messages per second.
pub(crate) async fn rate(length: RunLength, qos: u8) -> BenchResult<f64> {
    let gateway = broker::start(Contender::Ours).await;
    let runtime = weida::Runtime::new(weida::RuntimeConfig::default()).unwrap();
    let subscriber = runtime.subscriber(weida::Trust::by_address());
    subscriber.subscribe("").await.unwrap();
    subscriber.connect(&gateway.weida).await.unwrap();
    let received = Arc::new(ArrivalCounter::default());
    let counted = received.clone();
    let mut counting = JoinSet::new();
    counting.spawn(async move {
        while let Ok(transfer) = subscriber.recv().await {
            transfer.collect(1 << 20).await.unwrap();
            counted.add(1);
        }
    });
    // Messages without a subscriber are dropped, so publish until one arrives.
    let (mut probe, _reading) = client::publisher(gateway.address, TOPIC).await.unwrap();
    let first_arrival = async {
        while received.get() == 0 {
            probe.queue(b"probe", false);
            probe.flush(true).await.unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), first_arrival)
        .await
        .expect("timed out waiting for the subscription");
    let quiet = AtomicU64::new(u64::MAX);
    eventually(
        || quiet.swap(received.get(), Ordering::Relaxed) == received.get(),
        Duration::from_secs(5),
    )
    .await;
    received.reset();
    let run = publish(length, gateway.address, TOPIC, qos, Some((received, 1))).await;
    counting.shutdown().await;
    runtime.shutdown().await;
    harness::rate(&run)
}
