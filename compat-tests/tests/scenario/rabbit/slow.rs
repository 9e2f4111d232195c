//! A weida peer that takes one message a second out of a long queue. [amqp 21 A-7]

use std::time::Duration;

use tokio::time::{Instant, interval, timeout};
use weida::{Acknowledgement, Identity, Runtime, RuntimeConfig};
use weida_testkit::eventually;

use super::{Client, World, beside};
use crate::counting_peer::Peer;
use crate::world::{PATIENCE, is_long, report};

/// The default of a route.
const PREFETCH: usize = 128;
/// Messages of the other route, which the slow one would need a quarter of an hour for.
const BESIDE: usize = 1000;

/// The backlog stays at the broker, and the route beside it goes on.
pub(super) async fn amqp_a07_a_slow_path_costs_no_memory(world: &World, client: &Client) {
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
    let (at, fast) = (binding.local_addr(), Peer::start().await);
    let routes = format!(
        r#"
[[route]]
name = "slow"
from = {{ broker = "rabbit", queue = "slow" }}
to = {{ weida = "weida://{key}@{at}/slow", pattern = "push" }}
ack_on = "accepted"
attempt_timeout = "5m"
[[route]]
name = "fast"
from = {{ broker = "rabbit", queue = "fast" }}
to = {{ weida = "weida://{}@{}/readings", pattern = "push", topic = "plant.7.count" }}"#,
        fast.fingerprint, fast.address
    );
    let gateway = beside(world, &routes).await;
    let received = r#"weida_gateway_route_received_total{route="slow"}"#;
    gateway.metric_reaches(received, 1.0).await;
    let resident = || gateway.process.resident_bytes().unwrap();
    let (before, mut grown) = (resident(), 0);
    let mut pace = interval(Duration::from_secs(1));
    for taken in 1..=seconds {
        pace.tick().await;
        let transfer = timeout(PATIENCE, puller.recv()).await.unwrap().unwrap();
        let mut reporter = transfer.reporter().unwrap();
        let bytes = transfer.collect(64).await.unwrap().len() as u64;
        reporter
            .report(Acknowledgement::Accepted.into(), bytes)
            .await
            .unwrap();
        reporter.finish().await.unwrap();
        let out = queued - client.ready("slow").await as usize;
        assert!(out <= taken + PREFETCH, "{out} after {taken}");
        grown = grown.max(resident().saturating_sub(before));
    }
    let delivered = r#"weida_gateway_route_delivered_total{route="slow"}"#;
    gateway.metric_reaches(delivered, seconds as f64).await;
    let begun = Instant::now();
    client.put_numbers("fast", BESIDE).await;
    assert!(eventually(|| fast.distinct() == BESIDE, PATIENCE).await);
    let said = format!(
        "at most {PREFETCH} unacknowledged; resident memory grew by {} KiB; {BESIDE} of another route took {} ms",
        grown >> 10,
        begun.elapsed().as_millis()
    );
    assert!(grown < 20 << 20, "{said}");
    report(
        &format!("AMQP: one message a second out of {queued}, for {seconds} s"),
        &said,
    );
}
