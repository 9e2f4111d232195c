//! Tests of a site and its hub that wait for timers or send many messages.

use std::time::Duration;

use tokio::time::sleep;
use weida_engine::Outcome;
use weida_testkit::wait_for;

use crate::common::chain::{
    OUTAGE, assert_received_in_order, hub_route, number_of, numbered, site_route, start_hub,
    start_site,
};
use crate::common::routes::{ANY_PEER, TestTopology, message};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_hub_survives_connection_losses_without_rejections() {
    let hub = start_hub().await;
    let mut sink = hub.sink("r");
    hub.route("r").engine().set_paused(true);
    let site = TestTopology::start(&site_route(&hub, "r", "dead_letter.max_attempts = 2")).await;
    let sent = site.offer("r", numbered(1));
    for losses in 0..5 {
        let is_resent =
            || site.route("r").stats().reconnects() >= losses && site.counters("r").in_flight == 1;
        wait_for("the resend", is_resent).await;
        sleep(Duration::from_millis(50)).await;
        hub.disconnect(site.key);
    }
    hub.route("r").engine().set_paused(false);
    let accept_all = async {
        loop {
            sink.accept().await;
        }
    };
    tokio::select! {
        outcomes = sent => assert_eq!(outcomes, [Outcome::Accepted]),
        () = accept_all => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_deliveries_keep_their_order_across_connection_losses() {
    let hub = start_hub().await;
    let mut sink = hub.sink("r");
    let site = start_site(&hub).await;
    let receive = async {
        let mut next = 0;
        loop {
            let received = number_of(&*sink.accept().await);
            assert!(received <= next, "{received} overtook {next}");
            if received == next {
                next += 1;
                if next % 150 == 0 {
                    hub.disconnect(site.key);
                }
            }
        }
    };
    tokio::select! {
        outcomes = site.offer("r", numbered(700)) => {
            assert_eq!(outcomes, vec![Outcome::Accepted; 700]);
        }
        () = receive => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_route_does_not_stall_its_neighbour() {
    let hub =
        TestTopology::start(&(hub_route("stalled", "") + &hub_route("r", "") + ANY_PEER)).await;
    hub.route("stalled").engine().set_paused(true);
    let stalled = site_route(&hub, "stalled", "buffer = { bytes = \"64MiB\" }");
    let site = TestTopology::start(&(stalled + &site_route(&hub, "r", ""))).await;
    // More than the flow-control window of a connection.
    let payload = bytes::Bytes::from(vec![0; 1 << 20]);
    let _blocked = site.offer(
        "stalled",
        (0..24).map(|_| message("plant.1", payload.clone())),
    );
    wait_for("the stall", || {
        site.state("stalled").1.contains("has not acknowledged")
    })
    .await;
    let sent = site.offer("r", numbered(20));
    assert_received_in_order(&mut hub.sink("r"), 20).await;
    assert_eq!(sent.await, vec![Outcome::Accepted; 20]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_that_expires_at_the_hub_is_expired_at_the_site() {
    let hub = start_hub().await;
    let site = start_site(&hub).await;
    site.wait_connected("r").await;
    let mut short_lived = message("plant.7", "x");
    short_lived.expires_at = Some(short_lived.received_at + 4 * OUTAGE);
    assert_eq!(site.send("r", short_lived).await, Outcome::Expired);
    assert_eq!(hub.counters("r").expired, 1);
}
