//! Tests of routes whose destination is weida: the publish, push and request patterns.

use std::time::Duration;

use futures_util::FutureExt as _;
use weida::{ErrorCode, ExtensionItem, ExtensionValue, TransferMeta};
use weida_engine::{Level, Outcome, Refusal, Trace};
use weida_testkit::wait_for;

use crate::common::reports::read_and_report;
use crate::common::routes::{ANY_PEER, Peer, TestTopology, message, with_timeout};
use crate::common::tables::remote_route;
use crate::routes::chain::AMQP_LISTENER;

fn publish_route() -> String {
    format!(
        r##"
[[route]]
name = "up"
from = {{ listener = "mqtt", topic = "plant/#" }}
to = {{ weida = "/mqtt", pattern = "publish" }}
delivery = "at-most-once"
{ANY_PEER}
"##
    )
}

/// The subscriber receives the topic, content type and headers. A message without subscribers
/// counts as filtered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publish_reaches_weida_subscribers() {
    let gateway = TestTopology::start(&publish_route()).await;
    let unrouted = gateway.send("up", message("plant.7.temp", "21.5")).await;
    assert!(unrouted.had_no_subscribers());

    let peer = Peer::new();
    let reader = peer.runtime.subscriber(peer.client_tls(&gateway));
    reader.subscribe("plant.*.temp").await.unwrap();
    with_timeout("connect", reader.connect(&gateway.url("/mqtt")))
        .await
        .unwrap();
    let route = gateway.route("up");
    wait_for("the subscription", || route.has_subscribers()).await;

    let mut envelope = message("plant.7.temp", "21.5");
    envelope.content_type = Some("text/plain".into());
    envelope.headers.push("site", "plant-7").unwrap();
    envelope.expires_at = Some(envelope.received_at + Duration::from_secs(60));
    let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    envelope.trace = Some(Box::new(Trace {
        parent: parent.to_owned(),
        state: Some("vendor=1".to_owned()),
    }));
    let sent = gateway.send("up", envelope).await;
    assert_eq!(
        sent,
        Outcome::Published {
            copies: 1,
            dropped: 0
        }
    );

    let copy = with_timeout("the copy", reader.recv()).await.unwrap();
    let meta = copy.meta().clone();
    assert_eq!(meta.topic.as_deref(), Some("plant.7.temp"));
    assert_eq!(meta.content_type.as_deref(), Some("text/plain"));
    assert_eq!(meta.peer.and_then(|peer| peer.key()), Some(gateway.key));
    let trace = meta.trace.map(|trace| trace.to_traceparent());
    assert_eq!(trace.as_deref(), Some(parent));
    assert_eq!(meta.tracestate.as_deref(), Some("vendor=1"));
    // The gateway's extension keys: hops, loop markers, headers, origin and remaining lifetime.
    let item = |key| match meta.extension(key) {
        Some(ExtensionValue::Item(item)) => Some(item),
        _ => None,
    };
    assert_eq!(item(64), Some(ExtensionItem::Uint(1)));
    let via = meta.extension(65).unwrap();
    assert!(matches!(via.as_list(), Some([ExtensionItem::Bytes(marker)]) if marker.len() == 8));
    let site = vec![ExtensionItem::Text("site"), ExtensionItem::Text("plant-7")];
    assert_eq!(meta.extension(66), Some(ExtensionValue::List(site)));
    assert_eq!(item(67), Some(ExtensionItem::Text("mqtt/mqtt")));
    let Some(ExtensionItem::Uint(remaining_ms)) = item(68) else {
        panic!("no lifetime")
    };
    assert!((1..=60_000).contains(&remaining_ms), "{remaining_ms} ms");
    assert_eq!(copy.collect(1024).await.unwrap(), b"21.5");

    let counters = gateway.counters("up");
    assert_eq!(
        (counters.received, counters.delivered, counters.difference()),
        (2, 1, 0)
    );
    assert_eq!((counters.filtered, counters.dropped.total()), (1, 0));
}

/// A client ID is not authenticated. Subscribers see the gateway's key as the peer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_id_never_becomes_the_peer_identity() {
    let gateway = TestTopology::start(&publish_route()).await;
    let peer = Peer::new();
    let reader = peer.runtime.subscriber(peer.client_tls(&gateway));
    reader.subscribe("#").await.unwrap();
    with_timeout("connect", reader.connect(&gateway.url("/mqtt")))
        .await
        .unwrap();
    let route = gateway.route("up");
    wait_for("the subscription", || route.has_subscribers()).await;
    let mut forged = message("plant.1", "x");
    // A client ID that looks like another peer's fingerprint.
    let session = weida_engine::SessionRef {
        client_id: peer.key().to_string().into(),
        ..(**forged.session.as_ref().unwrap()).clone()
    };
    forged.session = Some(session.into());
    gateway.send("up", forged).await;
    let copy = with_timeout("the copy", reader.recv()).await.unwrap();
    assert_eq!(
        copy.meta().peer.and_then(|peer| peer.key()),
        Some(gateway.key)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_is_acknowledged_by_the_transport_receipt() {
    let peer = Peer::new();
    let puller = peer.listener.puller("/sink").unwrap();
    let binding = peer.bind(0).await;
    let gateway = TestTopology::start(&remote_route(
        "push",
        &peer.url(&binding, "/sink"),
        r#"ack_on = "receipt""#,
    ))
    .await;
    gateway.wait_connected("up").await;
    let outcome = gateway.send("up", message("plant.7.temp", "21.5")).await;
    assert_eq!(outcome, Outcome::Receipt);
    let transfer = with_timeout("the transfer", puller.recv()).await.unwrap();
    assert_eq!(transfer.meta().topic.as_deref(), Some("plant.7.temp"));
    assert_eq!(transfer.collect(1024).await.unwrap(), b"21.5");
}

#[tokio::test]
async fn reload_passes_the_pushes_behind_a_blocked_write_to_the_next_sink() {
    let peer = Peer::new();
    let old = peer.listener.puller("/old").unwrap();
    let new = peer.listener.puller("/new").unwrap();
    let binding = peer.bind(0).await;
    let route = |path| remote_route("push", &peer.url(&binding, path), r#"ack_on = "receipt""#);
    let mut gateway = TestTopology::start(&route("/old")).await;
    gateway.wait_connected("up").await;
    // The first body exceeds the stream window, so its write waits until the peer reads it.
    let large = message("plant.1", vec![7; 1024 * 1024]);
    let outcomes = gateway.offer("up", [large, message("plant.2", "behind")]);
    let blocked = with_timeout("the first transfer", old.recv())
        .await
        .unwrap();
    assert_eq!(gateway.counters("up").in_flight, 2);

    gateway.reload(&route("/new")).await;
    blocked.collect(1 << 20).await.unwrap();
    let behind = with_timeout("the second transfer", new.recv())
        .await
        .unwrap();
    assert_eq!(behind.collect(1024).await.unwrap(), b"behind");
    assert_eq!(outcomes.await, [Outcome::Receipt, Outcome::Receipt]);
    assert!(old.recv().now_or_never().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_to_an_unknown_path_waits_for_its_endpoint() {
    for bytes in [4, 1 << 20] {
        let peer = Peer::new();
        let binding = peer.bind(0).await;
        let gateway =
            TestTopology::start(&remote_route("push", &peer.url(&binding, "/late"), "")).await;
        let sent = gateway.offer("up", [message("plant.1", vec![7; bytes])]);
        wait_for("the reason", || {
            gateway.state("up").1.contains("no route at this path")
        })
        .await;
        let puller = peer.listener.puller("/late").unwrap();
        let transfer = with_timeout("the push", puller.recv()).await.unwrap();
        read_and_report(transfer, weida::Acknowledgement::Accepted, None).await;
        assert_eq!(sent.await, [Outcome::Accepted]);
    }
}

/// The route requests no delivery report here, so only the stream's stop code shows that the path
/// is unknown. A transport receipt must not settle the message.
#[tokio::test]
async fn short_push_to_an_unknown_path_is_not_settled_by_its_receipt() {
    let peer = Peer::new();
    let binding = peer.bind(0).await;
    let url = peer.url(&binding, "/late");
    let gateway = TestTopology::start(&remote_route("push", &url, r#"ack_on = "receipt""#)).await;
    let sent = gateway.offer("up", (0..3).map(|_| message("plant.1", "x")));
    let has_reason = || gateway.state("up").1.contains("no route at this path");
    wait_for("the reason", has_reason).await;
    let puller = peer.listener.puller("/late").unwrap();
    for _ in 0..3 {
        let transfer = with_timeout("the push", puller.recv()).await.unwrap();
        assert_eq!(transfer.collect(1).await.unwrap(), b"x");
    }
    assert_eq!(sent.await, vec![Outcome::Receipt; 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_waits_for_an_absent_or_slow_subscriber() {
    let long = format!("plant.{}", "x".repeat(300));
    for topic in ["plant.7", &long] {
        let route = r#"
[[route]]
name = "up"
from = { listener = "amqp", address = "up" }
to = { weida = "/feed", pattern = "publish", topic = "{topic}" }
"#;
        let gateway = TestTopology::start(&[AMQP_LISTENER, route, ANY_PEER].concat()).await;
        // Together they exceed a subscriber's buffer.
        let numbered = (0..12).map(|number| message(topic, vec![number; 1 << 20]));
        let sent = gateway.offer("up", numbered);
        let has_reason = || gateway.state("up").1.contains("no matching subscriber");
        wait_for("the reason", has_reason).await;
        let subscriber = TestTopology::start(&format!(
            r##"
[[route]]
name = "down"
from = {{ weida = "{}", pattern = "subscribe", topic = "#" }}
to = {{ listener = "mqtt" }}
"##,
            gateway.url("/feed")
        ))
        .await;
        let mut sink = subscriber.sink("down");
        for number in 0..12 {
            assert_eq!(sink.accept().await.payload[0], number);
        }
        assert!(sent.await.iter().all(|outcome| outcome.reached().is_some()));
    }
}

/// A destination that is connected but does not acknowledge must not look idle.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_destination_shows_in_the_route_state() {
    let peer = Peer::new();
    // The puller is never read, so a payload above the stream window gets no receipt.
    let _puller = peer.listener.puller("/sink").unwrap();
    let binding = peer.bind(0).await;
    let url = peer.url(&binding, "/sink");
    let rest = "attempt_timeout = \"100ms\"\ntimeout = \"60s\"";
    let gateway = TestTopology::start(&remote_route("push", &url, rest)).await;
    gateway.wait_connected("up").await;
    let _pending = gateway.offer("up", [message("plant.1", vec![0; 1 << 20])]);
    wait_for("the route state", || {
        gateway.state("up").1.contains("has not acknowledged")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_with_ack_on_sent_does_not_wait() {
    let peer = Peer::new();
    let puller = peer.listener.puller("/sink").unwrap();
    let binding = peer.bind(0).await;
    let rest = "delivery = \"at-most-once\"\nack_on = \"sent\"";
    let gateway =
        TestTopology::start(&remote_route("push", &peer.url(&binding, "/sink"), rest)).await;
    gateway.wait_connected("up").await;
    let outcome = gateway.send("up", message("plant.1", "x")).await;
    assert_eq!(
        outcome,
        Outcome::Published {
            copies: 1,
            dropped: 0
        }
    );
    assert_eq!(
        with_timeout("the transfer", puller.recv())
            .await
            .unwrap()
            .collect(9)
            .await
            .unwrap(),
        b"x"
    );
}

fn request_route_keys() -> &'static str {
    "delivery = \"at-most-once\"\nack_on = \"reply\"\ntimeout = \"2m\""
}

/// The reply keeps its content type and the acknowledgement level that the replier reported.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_returns_the_reply() {
    let peer = Peer::new();
    let replier = peer.listener.replier("/ask").unwrap();
    let binding = peer.bind(0).await;
    let gateway = TestTopology::start(&remote_route(
        "request",
        &peer.url(&binding, "/ask"),
        request_route_keys(),
    ))
    .await;
    gateway.wait_connected("up").await;
    let serving = async {
        let mut request = replier.accept().await.unwrap();
        assert_eq!(request.meta().topic.as_deref(), Some("plant.q"));
        assert_eq!(request.body().read_capped(100).await.unwrap(), b"how hot?");
        let meta = TransferMeta::default()
            .with_content_type("text/plain")
            .with_achieved(weida::Acknowledgement::Accepted);
        let mut reply = request.reply(meta).await.unwrap();
        reply.write_all(b"21.5").await.unwrap();
        reply.finish().unwrap().delivered().await.unwrap();
    };
    let (outcome, ()) = tokio::join!(gateway.send("up", message("plant.q", "how hot?")), serving);
    let outcome = outcome;
    assert_eq!(outcome.reached(), Some(Level::Accepted));
    let Outcome::Reply(reply) = outcome else {
        panic!("{outcome:?}")
    };
    assert_eq!(reply.payload, "21.5");
    assert_eq!(reply.content_type.as_deref(), Some("text/plain"));
    assert_eq!(reply.peer.and_then(|peer| peer.key()), Some(peer.key()));
}

/// Each error code maps to its own outcome. A dropped request is indeterminate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_requests_keep_their_error_code() {
    let peer = Peer::new();
    let replier = peer.listener.replier("/ask").unwrap();
    let binding = peer.bind(0).await;
    let gateway = TestTopology::start(&remote_route(
        "request",
        &peer.url(&binding, "/ask"),
        request_route_keys(),
    ))
    .await;
    gateway.wait_connected("up").await;
    for (code, outcome) in [
        (
            Some(ErrorCode::Rejected),
            Outcome::Refused(Refusal::Rejected),
        ),
        (
            Some(ErrorCode::UnknownEndpoint),
            Outcome::Refused(Refusal::UnknownEndpoint),
        ),
        (None, Outcome::Indeterminate),
    ] {
        let serving = async {
            let request = replier.accept().await.unwrap();
            match code {
                Some(code) => request.refuse(code).await,
                None => drop(request),
            }
        };
        let (actual, ()) = tokio::join!(gateway.send("up", message("plant.q", "?")), serving);
        assert_eq!(actual, outcome);
    }
}
