//! Tests of routes from weida that depend on real time or have many senders.

use std::time::Duration;

use weida::TransferMeta;
use weida_engine::{DropCause, Outcome};
use weida_testkit::TIMEOUT;

use crate::common::routes::{Peer, TestTopology, with_timeout};
use crate::common::tables::{pull_route, reply_route};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_transfers_do_not_block_other_peers() {
    let gateway = TestTopology::start(&pull_route("")).await;
    let mut sink = gateway.sink("down");
    let slow_peer = Peer::new();
    let other = Peer::new();
    let pusher = slow_peer.runtime.pusher(slow_peer.client_tls(&gateway));
    with_timeout("connect", pusher.connect(&gateway.url("/to-mqtt")))
        .await
        .unwrap();
    let mut unfinished = Vec::new();
    for _ in 0..200 {
        let meta = TransferMeta::default().with_topic("half");
        let mut transfer = pusher.open(meta).await.unwrap();
        transfer.write_all(b"half of").await.unwrap();
        unfinished.push(transfer);
    }
    let pusher = other.runtime.pusher(other.client_tls(&gateway));
    with_timeout("connect", pusher.connect(&gateway.url("/to-mqtt")))
        .await
        .unwrap();
    for _ in 0..100 {
        let meta = TransferMeta::default().with_topic("whole");
        pusher.send_with(meta, b"x").await.unwrap();
        let delivery = tokio::time::timeout(Duration::from_secs(10), sink.next()).await;
        let delivery = delivery.expect("the delivery does not wait for the unfinished transfers");
        assert_eq!(delivery.envelope.topic.as_str(), "whole");
        delivery.settle(Outcome::Receipt);
    }
    // The unfinished transfers are still delivered once they complete.
    for mut transfer in unfinished {
        transfer.write_all(b" it").await.unwrap();
        drop(transfer.finish().unwrap());
    }
    for _ in 0..200 {
        let delivery = with_timeout("the rest", sink.next()).await;
        assert_eq!(delivery.envelope.payload, "half of it");
        delivery.settle(Outcome::Receipt);
    }
}

/// A failed request ends with an error, either immediately or at its timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_requests_end_with_an_error() {
    let gateway = TestTopology::start(&reply_route("timeout = \"300ms\"")).await;
    let mut sink = gateway.sink("down");
    let peer = Peer::new();
    let requester = peer.runtime.requester(peer.client_tls(&gateway));
    with_timeout("connect", requester.connect(&gateway.url("/devices")))
        .await
        .unwrap();
    let send_request = || async {
        let meta = TransferMeta::default().with_topic("7.state");
        requester.request_with(meta, b"?").await.map(drop)
    };
    let fail_requests = async {
        sink.next()
            .await
            .settle(Outcome::Dropped(DropCause::NoSubscriber));
        let refused = sink.next().await;
        refused.settle(Outcome::Refused(weida_engine::Refusal::Rejected));
        // The third request is never completed.
        sink.next().await
    };
    let request = async {
        let results = [
            send_request().await,
            send_request().await,
            send_request().await,
        ];
        results.map(|result| result.unwrap_err())
    };
    let ([first, second, third], _pending) = with_timeout("the exchanges", async {
        tokio::join!(request, fail_requests)
    })
    .await;
    assert!(matches!(first, weida::Error::UnknownEndpoint), "{first:?}");
    assert!(matches!(second, weida::Error::Rejected), "{second:?}");
    assert!(matches!(third, weida::Error::NoReply), "{third:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_route_keeps_the_transfers_of_disconnected_senders() {
    const SENDERS: usize = 40;
    let gateway = TestTopology::start(&pull_route("")).await;
    let mut sink = gateway.sink("down");
    gateway.route("down").engine().set_paused(true);
    // The first sender fills the queues of the source and of the runtime.
    let counts = || std::iter::once(1400).chain([2; SENDERS]);
    for count in counts() {
        let peer = Peer::new();
        let pusher = peer.runtime.pusher(peer.client_tls(&gateway));
        with_timeout("connect", pusher.connect(&gateway.url("/to-mqtt")))
            .await
            .unwrap();
        for _ in 0..count {
            let meta = TransferMeta::default().with_topic("a");
            with_timeout("a push", pusher.send_with(meta, b"x"))
                .await
                .unwrap();
        }
        assert_eq!(peer.runtime.drain(TIMEOUT).await.outstanding, 0);
    }
    gateway.route("down").engine().set_paused(false);
    for _ in 0..counts().sum() {
        sink.accept().await;
    }
}
