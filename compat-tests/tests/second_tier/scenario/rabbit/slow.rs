//! Tests a slow destination: a weida peer that reads one message per second from a long RabbitMQ
//! queue.

use std::time::Duration;

use tokio::time::{Instant, interval, timeout};
use weida::{Acknowledgement, Identity, Runtime, RuntimeConfig};
use weida_compat_tests::counting_peer::Peer;
use weida_compat_tests::report;
use weida_testkit::{TIMEOUT, eventually, is_long};

use super::{Client, Harness, broker_gateway};

/// A route's default prefetch.
const PREFETCH: usize = 128;
/// The number of messages on the fast route. The slow one would need a quarter of an hour for them.
const FAST_MESSAGES: usize = 1000;

/// The backlog stays at the broker, and another route is not slowed down.
pub(super) async fn slow_destination_uses_no_extra_memory(harness: &Harness, client: &Client) {
    let (queued, seconds) = if is_long() { (100_000, 300) } else { (1000, 2) };
    client.queue("slow").await;
    client.queue("fast").await;
    for first in (0..queued).step_by(1000) {
        client.put_range("slow", first..first + 1000).await;
    }
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let puller = listener.puller("/slow").unwrap();
    let identity = Identity::generate().unwrap();
    let key = identity.fingerprint().unwrap();
    let any = "127.0.0.1:0".parse().unwrap();
    let binding = listener.bind_quic(any, identity).await.unwrap();
    let address = binding.local_addr();
    let fast = Peer::start().await;
    let routes = format!(
        r#"
[[route]]
name = "slow"
from = {{ broker = "rabbit", queue = "slow" }}
to = {{ weida = "weida://{key}@{address}/slow", pattern = "push" }}
ack_on = "accepted"
attempt_timeout = "5m"
[[route]]
name = "fast"
from = {{ broker = "rabbit", queue = "fast" }}
to = {{ weida = "weida://{}@{}/readings", pattern = "push", topic = "plant.7.count" }}"#,
        fast.fingerprint, fast.address
    );
    let gateway = broker_gateway(harness, &routes).await;
    let received = r#"weida_gateway_route_received_total{route="slow"}"#;
    gateway.wait_for_metric(received, 1.0).await;
    let resident = || gateway.process.resident_bytes().unwrap();
    let before = resident();
    let mut grown = 0;
    let mut ticks = interval(Duration::from_secs(1));
    for received_count in 1..=seconds {
        ticks.tick().await;
        let transfer = timeout(TIMEOUT, puller.recv()).await.unwrap().unwrap();
        let mut reporter = transfer.reporter().unwrap();
        let bytes = transfer.collect(64).await.unwrap().len() as u64;
        reporter
            .report(Acknowledgement::Accepted.into(), bytes)
            .await
            .unwrap();
        reporter.finish().await.unwrap();
        let dequeued = queued - client.ready("slow").await as usize;
        assert!(
            dequeued <= received_count + PREFETCH,
            "{dequeued} after {received_count}"
        );
        grown = grown.max(resident().saturating_sub(before));
    }
    let delivered = r#"weida_gateway_route_delivered_total{route="slow"}"#;
    gateway.wait_for_metric(delivered, seconds as f64).await;
    let start = Instant::now();
    client.put_numbers("fast", FAST_MESSAGES).await;
    assert!(eventually(|| fast.distinct() == FAST_MESSAGES, TIMEOUT).await);
    let summary = format!(
        "at most {PREFETCH} unacknowledged; resident memory grew by {} KiB; {FAST_MESSAGES} of \
         another route took {} ms",
        grown >> 10,
        start.elapsed().as_millis()
    );
    assert!(grown < 20 << 20, "{summary}");
    report(
        &format!("AMQP: one message a second out of {queued}, for {seconds} s"),
        &summary,
    );
}
