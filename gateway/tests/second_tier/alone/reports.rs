//! Tests of the timers that handle missing delivery reports.

use std::time::Duration;

use futures_util::FutureExt as _;
use weida::Acknowledgement;
use weida_engine::metrics::RouteState;
use weida_engine::{DropCause, Outcome};
use weida_testkit::wait_for;

use crate::common::reports::{ACCEPTED, push_route, read_and_report};
use crate::common::routes::{Peer, TestTopology, message, with_timeout};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_that_never_reports_is_shown_in_the_route_state_and_gets_no_duplicate() {
    let peer = Peer::new();
    let puller = peer.listener.puller("/in").unwrap();
    let binding = peer.bind(0).await;
    let route = push_route(&peer.url(&binding, "/in"), "attempt_timeout = \"50ms\"");
    let gateway = TestTopology::start(&route).await;
    let sent = gateway.offer("up", [message("plant.7", "21.5")]);
    let transfer = with_timeout("the push", puller.recv()).await.unwrap();
    wait_for("the state", || gateway.state("up").0 == RouteState::Broken).await;
    let reason = gateway.state("up").1;
    assert!(reason.contains("sends no delivery reports"), "{reason}");
    assert!(reason.contains(r#"ack_on = "receipt""#), "{reason}");
    assert!(puller.recv().now_or_never().is_none());

    read_and_report(transfer, Acknowledgement::Accepted, None).await;
    assert_eq!(sent.await, [Outcome::Accepted]);
    assert_eq!(gateway.state("up"), (RouteState::Flowing, String::new()));
}

/// The peer ends its report before it covers the whole payload.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_report_is_shown_in_the_route_state_and_never_dead_lettered() {
    let peer = Peer::new();
    let puller = peer.listener.puller("/in").unwrap();
    let binding = peer.bind(0).await;
    let gateway = TestTopology::start(&push_route(&peer.url(&binding, "/in"), "")).await;
    let sent = gateway.offer("up", [message("plant.7", "21.5")]);
    let next = async || with_timeout("the push", puller.recv()).await.unwrap();
    for _ in 0..2 {
        read_and_report(next().await, Acknowledgement::Accepted, Some(3)).await;
    }
    let copy = tokio::time::timeout(Duration::from_millis(500), puller.recv());
    assert!(copy.await.is_err());
    let third = next().await;
    let reason = gateway.state("up").1;
    assert!(reason.contains("the peer requeued the message"), "{reason}");
    assert!(!reason.contains("receipt"), "{reason}");
    read_and_report(third, Acknowledgement::Accepted, None).await;
    assert_eq!(sent.await, [Outcome::Accepted]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn report_below_the_requested_level_causes_no_resend_on_its_connection() {
    let peer = Peer::new();
    let puller = peer.listener.puller("/in").unwrap();
    let binding = peer.bind(0).await;
    let route = push_route(&peer.url(&binding, "/in"), r#"ack_on = "processed""#);
    let gateway = TestTopology::start(&route).await;
    let sent = gateway.offer("up", [message("plant.7", "21.5")]);
    let next = async || with_timeout("the push", puller.recv()).await.unwrap();
    read_and_report(next().await, Acknowledgement::Accepted, None).await;
    let mentions_level = || gateway.state("up").1.contains("make it report `processed`");
    wait_for("the state", mentions_level).await;
    assert!(puller.recv().now_or_never().is_none());
    binding.disconnect(gateway.key);
    read_and_report(next().await, Acknowledgement::Processed, None).await;
    assert_eq!(sent.await, [Outcome::Processed]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn poison_message_does_not_stop_the_route() {
    // The larger one exceeds the stream window, so the connection ends while it is written.
    for bytes in [4, 1 << 20] {
        let peer = Peer::new();
        let puller = peer.listener.puller("/in").unwrap();
        let binding = peer.bind(0).await;
        let gateway = TestTopology::start(&push_route(&peer.url(&binding, "/in"), "")).await;
        let poison = message("plant.poison", vec![0; bytes]);
        let sent = gateway.offer("up", [poison]);
        let others = async {
            loop {
                let outcome = gateway.send("up", message("plant.7", "21.5")).await;
                assert_eq!(outcome, Outcome::Accepted);
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let serve = async {
            loop {
                let transfer = puller.recv().await.unwrap();
                if transfer.meta().topic.as_deref() == Some("plant.poison") {
                    binding.disconnect(gateway.key);
                    continue;
                }
                let mut reporter = transfer.reporter().unwrap();
                if transfer.collect(4).await.is_ok() {
                    reporter.report(ACCEPTED, 4).await.unwrap();
                    reporter.finish().await.unwrap();
                }
            }
        };
        let exhausted = Outcome::Dropped(DropCause::AttemptsExhausted);
        tokio::select! {
            outcomes = sent => assert_eq!(outcomes, [exhausted]),
            () = others => {}
            () = serve => {}
        }
    }
}
