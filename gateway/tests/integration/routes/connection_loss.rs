//! Tests of a push route that has no connection when the gateway drains.

use weida_engine::Outcome;

use crate::common::routes::{Peer, TestTopology, message};
use crate::common::tables::receipt_route;

/// A message whose destination is disconnected at the end of the drain returns to its source.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_ends_with_every_message_accounted_for() {
    let peer = Peer::new();
    let url = format!("weida://{}@127.0.0.1:9/sink", peer.key());
    let gateway = TestTopology::start(&receipt_route(&url, "")).await;
    let outcomes = gateway.offer("up", (0..100).map(|_| message("plant.1", "x")));
    assert_eq!(gateway.counters("up").queued, 100);
    gateway.close_routes();
    assert_eq!(outcomes.await, vec![Outcome::Unavailable; 100]);
    let counters = gateway.counters("up");
    assert_eq!(
        (counters.received, counters.requeued, counters.difference()),
        (100, 100, 0)
    );
    assert_eq!((counters.queued, counters.in_flight), (0, 0));
}
