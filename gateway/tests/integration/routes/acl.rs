//! Tests of ACL enforcement at the weida listener, over real connections.

use weida::{REFUSED_LEVEL, TransferMeta, codes};
use weida_engine::Outcome;
use weida_engine::metrics::{RefusedCause, RefusedOp};

use crate::common::routes::{Peer, TestTopology, message, with_timeout};

fn routes(acl: &str) -> String {
    format!(
        r##"
[[route]]
name = "up"
from = {{ listener = "mqtt", topic = "plant/#" }}
to = {{ weida = "/mqtt", pattern = "publish" }}
delivery = "at-most-once"
[[route]]
name = "down"
from = {{ weida = "/to-mqtt", pattern = "pull" }}
to = {{ listener = "mqtt", topic = "{{topic}}" }}
[[route]]
name = "ask"
from = {{ weida = "/devices", pattern = "reply" }}
to = {{ listener = "mqtt", topic = "rpc/{{topic}}", reply = "response-topic" }}
delivery = "at-most-once"
timeout = "2m"
{acl}
"##
    )
}

fn acl_rule(peer: &Peer, publish: &str, subscribe: &str) -> String {
    format!(
        r#"
[[acl]]
principals = ["peer:{}"]
listener = "weida"
publish = [{publish}]
subscribe = [{subscribe}]
"#,
        peer.key()
    )
}

fn rejection_count(gateway: &TestTopology, op: RefusedOp) -> u64 {
    gateway.rejection_count(0, op, RefusedCause::NotAuthorized)
}

/// A denied subscription stays registered, but its messages are dropped and counted. The connection
/// and other peers' subscriptions are not affected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_subscription_receives_no_copies() {
    let allowed = Peer::new();
    let denied = Peer::new();
    let gateway = TestTopology::start(&routes(&acl_rule(&allowed, "", "\"/mqtt\""))).await;
    let mut readers = Vec::new();
    for peer in [&allowed, &denied] {
        let reader = peer.runtime.subscriber(peer.client_tls(&gateway));
        reader.subscribe("#").await.unwrap();
        with_timeout("connect", reader.connect(&gateway.url("/mqtt")))
            .await
            .unwrap();
        readers.push(reader);
    }
    gateway.wait_for_subscriptions(2).await;
    for number in 0..10_u8 {
        let sent = gateway.send("up", message("plant.1", vec![number])).await;
        assert_eq!(
            sent,
            Outcome::Published {
                copies: 1,
                dropped: 0
            }
        );
    }
    for number in 0..10 {
        let copy = with_timeout("a copy", readers[0].recv()).await.unwrap();
        assert_eq!(copy.collect(9).await.unwrap(), [number]);
    }
    assert_eq!(gateway.route("up").topic_drops()[0].declined, 10);
    assert_eq!(rejection_count(&gateway, RefusedOp::Subscribe), 1);
    // The denied peer stays connected and receives nothing.
    assert_eq!(readers[1].peer_count(), 1);
    let silence = tokio::time::timeout(std::time::Duration::from_millis(100), readers[1].recv());
    assert!(silence.await.is_err());
    let counters = gateway.counters("up");
    assert_eq!((counters.delivered, counters.difference()), (10, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_push_is_rejected() {
    let allowed = Peer::new();
    let denied = Peer::new();
    let gateway = TestTopology::start(&routes(&acl_rule(&allowed, "\"/to-mqtt\"", ""))).await;
    let mut sink = gateway.sink("down");
    let pusher = denied.runtime.pusher(denied.client_tls(&gateway));
    with_timeout("connect", pusher.connect(&gateway.url("/to-mqtt")))
        .await
        .unwrap();
    let mut transfer = pusher
        .open(TransferMeta::default().with_topic("a"))
        .await
        .unwrap();
    let error = with_timeout("the rejection", async {
        loop {
            if let Err(error) = transfer.write_all(&[0; 64 << 10]).await {
                return error;
            }
        }
    })
    .await;
    assert!(matches!(error, weida::Error::UnknownEndpoint), "{error:?}");
    assert_eq!(rejection_count(&gateway, RefusedOp::Publish), 1);
    assert_eq!(pusher.peer_count(), 1, "the connection stays open");

    let pusher = allowed.runtime.pusher(allowed.client_tls(&gateway));
    with_timeout("connect", pusher.connect(&gateway.url("/to-mqtt")))
        .await
        .unwrap();
    pusher
        .send_with(TransferMeta::default().with_topic("a"), b"x")
        .await
        .unwrap();
    let delivery = with_timeout("the delivery", sink.next()).await;
    assert_eq!(
        delivery.envelope.peer.and_then(|peer| peer.key()),
        Some(allowed.key())
    );
    delivery.settle(Outcome::Receipt);
    assert_eq!(gateway.counters("down").received, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_request_is_rejected() {
    let allowed = Peer::new();
    let denied = Peer::new();
    let gateway = TestTopology::start(&routes(&acl_rule(&allowed, "\"/devices\"", ""))).await;
    let _sink = gateway.sink("ask");
    let requester = denied.runtime.requester(denied.client_tls(&gateway));
    with_timeout("connect", requester.connect(&gateway.url("/devices")))
        .await
        .unwrap();
    let meta = TransferMeta::default().with_topic("7");
    let error = with_timeout("the reply", requester.request_with(meta, b"?"))
        .await
        .unwrap_err();
    assert!(matches!(error, weida::Error::UnknownEndpoint), "{error:?}");
    assert_eq!(rejection_count(&gateway, RefusedOp::Publish), 1);
    assert_eq!(gateway.counters("ask").received, 0);
}

/// A permission for one path reveals nothing about the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_path_of_any_pattern_looks_like_a_missing_one() {
    let stranger = Peer::new();
    let neighbour = Peer::new();
    let gateway = TestTopology::start(&routes(&acl_rule(&neighbour, "\"/other\"", ""))).await;
    for peer in [&stranger, &neighbour] {
        for path in ["/mqtt", "/to-mqtt", "/devices", "/missing"] {
            let url = gateway.url(path);
            let tls = peer.client_tls(&gateway);
            let requester = peer.runtime.requester(tls.clone());
            with_timeout("connect", requester.connect(&url))
                .await
                .unwrap();
            let reply = with_timeout("the reply", requester.request(b"?")).await;
            assert!(
                matches!(reply, Err(weida::Error::UnknownEndpoint)),
                "{path}: {reply:?}"
            );

            let pusher = peer.runtime.pusher(tls);
            with_timeout("connect", pusher.connect(&url)).await.unwrap();
            let meta = TransferMeta::default().with_report([REFUSED_LEVEL]);
            let mut transfer = pusher.open(meta).await.unwrap();
            let mut cursors = transfer.cursors().unwrap();
            drop(transfer.finish());
            with_timeout("the report", async {
                while cursors.changed().await.is_some() {}
            })
            .await;
            assert_eq!(
                cursors.offset(REFUSED_LEVEL),
                Some(codes::UNKNOWN_ENDPOINT),
                "{path}"
            );
        }
    }
}
