//! Foreign to weida: publish, push, request.

use std::time::Duration;

use weida::{ErrorCode, ExtensionItem, ExtensionValue, TransferMeta};
use weida_bridge::{DropCause, Level, Outcome, Refusal, Trace};

use crate::chain::AMQP_LISTENER;
use crate::world::{ANY_PEER, Gate, Peer, eventually, message, within};

fn publish_route() -> String {
    format!(
        r##"
[[route]]
name = "up"
from = {{ listen = "mqtt", filter = "plant/#" }}
to = {{ weida = "/mqtt", pattern = "publish" }}
delivery = "at-most-once"
{ANY_PEER}
"##
    )
}

fn dialled(pattern: &str, url: &str, rest: &str) -> String {
    format!(
        r##"
[[route]]
name = "up"
from = {{ listen = "mqtt", filter = "plant/#" }}
to = {{ weida = "{url}", pattern = "{pattern}" }}
{rest}
"##
    )
}

/// A publish reaches a subscriber with topic, content type and headers; one that nobody wants is filtered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_2_3_publish_reaches_weida_subscribers() {
    let gate = Gate::start(&publish_route()).await;
    let nobody = gate.send("up", message("plant.7.temp", "21.5")).await;
    assert!(nobody.reached_nobody());

    let peer = Peer::new();
    let reader = peer.runtime.subscriber(peer.client(&gate));
    reader.subscribe("plant.*.temp").await.unwrap();
    within("connect", reader.connect(&gate.url("/mqtt")))
        .await
        .unwrap();
    let route = gate.route("up");
    eventually("the subscription", || route.has_subscribers()).await;

    let mut with_meta = message("plant.7.temp", "21.5");
    with_meta.content_type = Some("text/plain".into());
    with_meta.meta.push("site", "plant-7").unwrap();
    with_meta.expires_at = Some(with_meta.received_at + Duration::from_secs(60));
    let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    with_meta.trace = Some(Box::new(Trace {
        parent: parent.to_owned(),
        state: Some("vendor=1".to_owned()),
    }));
    let sent = gate.send("up", with_meta).await;
    assert_eq!(
        sent,
        Outcome::Fanned {
            copies: 1,
            dropped: 0
        }
    );

    let copy = within("the copy", reader.recv()).await.unwrap();
    let meta = copy.meta().clone();
    assert_eq!(meta.topic.as_deref(), Some("plant.7.temp"));
    assert_eq!(meta.content_type.as_deref(), Some("text/plain"));
    assert_eq!(meta.peer.and_then(|peer| peer.key()), Some(gate.key));
    let trace = meta.trace.map(|trace| trace.to_traceparent());
    assert_eq!(trace.as_deref(), Some(parent));
    assert_eq!(meta.tracestate.as_deref(), Some("vendor=1"));
    // The keys of gateway.md 8.3, as a peer that knows them reads them.
    let item = |key| match meta.extension(key) {
        Some(ExtensionValue::Item(item)) => Some(item),
        _ => None,
    };
    assert_eq!(item(64), Some(ExtensionItem::Uint(1)));
    let via = meta.extension(65).unwrap();
    assert!(matches!(via.as_list(), Some([ExtensionItem::Bytes(mark)]) if mark.len() == 8));
    let site = vec![ExtensionItem::Text("site"), ExtensionItem::Text("plant-7")];
    assert_eq!(meta.extension(66), Some(ExtensionValue::List(site)));
    assert_eq!(item(67), Some(ExtensionItem::Text("mqtt/mqtt")));
    let Some(ExtensionItem::Uint(left)) = item(68) else {
        panic!("no lifetime")
    };
    assert!((1..=60_000).contains(&left), "{left} ms");
    assert_eq!(copy.collect(1024).await.unwrap(), b"21.5");

    let row = gate.row("up");
    assert_eq!((row.received, row.delivered, row.difference()), (2, 1, 0));
    assert_eq!((row.filtered, row.dropped.total()), (1, 0));
}

/// What a foreign client calls itself is a label: the peer that weida sees is the gateway's key, and the producer key is not
/// written. [weida S8-31]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s8_31_a_foreign_id_never_becomes_the_peer() {
    let gate = Gate::start(&publish_route()).await;
    let peer = Peer::new();
    let reader = peer.runtime.subscriber(peer.client(&gate));
    reader.subscribe("#").await.unwrap();
    within("connect", reader.connect(&gate.url("/mqtt")))
        .await
        .unwrap();
    let route = gate.route("up");
    eventually("the subscription", || route.has_subscribers()).await;
    let mut forged = message("plant.1", "x");
    // Text shaped like another peer's fingerprint.
    let session = weida_bridge::SessionRef {
        foreign: peer.key().to_string().into(),
        ..(**forged.session.as_ref().unwrap()).clone()
    };
    forged.session = Some(session.into());
    gate.send("up", forged).await;
    let copy = within("the copy", reader.recv()).await.unwrap();
    assert_eq!(copy.meta().peer.and_then(|peer| peer.key()), Some(gate.key));
}

/// `limits.max_topic_bytes` bounds what a foreign name becomes: one byte more is refused under its own cause.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_10_a_topic_over_the_bound_is_refused() {
    let limited = format!("{}\n[limits]\nmax_topic_bytes = 12\n", publish_route());
    let gate = Gate::start(&limited).await;
    let fits = gate.send("up", message("plant.7.temp", "x")).await;
    assert!(fits.reached_nobody());
    let over = gate.send("up", message("plant.7.temps", "x")).await;
    assert_eq!(over, Outcome::Dropped(DropCause::NameTooLong));
    assert_eq!(gate.row("up").dropped.of(DropCause::NameTooLong), 1);
}

/// A push is answered by the receipt of the other side's transport, and not before.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runtime_7_6_push_with_receipt() {
    let peer = Peer::new();
    let puller = peer.listener.puller("/sink").unwrap();
    let binding = peer.bind(0).await;
    let gate = Gate::start(&dialled(
        "push",
        &peer.url(&binding, "/sink"),
        r#"ack_on = "receipt""#,
    ))
    .await;
    gate.reached("up").await;
    let outcome = gate.send("up", message("plant.7.temp", "21.5")).await;
    assert_eq!(outcome, Outcome::Receipt);
    let transfer = within("the transfer", puller.recv()).await.unwrap();
    assert_eq!(transfer.meta().topic.as_deref(), Some("plant.7.temp"));
    assert_eq!(transfer.collect(1024).await.unwrap(), b"21.5");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_to_an_unknown_path_waits_for_its_endpoint() {
    for bytes in [4, 1 << 20] {
        let peer = Peer::new();
        let binding = peer.bind(0).await;
        let gate = Gate::start(&dialled("push", &peer.url(&binding, "/late"), "")).await;
        let sent = gate.offer("up", [message("plant.1", vec![7; bytes])]);
        eventually("the reason", || {
            gate.state("up").1.contains("no route at this path")
        })
        .await;
        let puller = peer.listener.puller("/late").unwrap();
        let transfer = within("the push", puller.recv()).await.unwrap();
        crate::reported::report(transfer, weida::Acknowledgement::Accepted, None).await;
        assert_eq!(sent.await, [Outcome::Accepted]);
    }
}

/// Without a report, only the stream's stop code reveals the path, as with version 0.2.
#[tokio::test]
async fn short_push_to_an_unknown_path_is_not_settled_by_its_receipt() {
    let peer = Peer::new();
    let binding = peer.bind(0).await;
    let url = peer.url(&binding, "/late");
    let gate = Gate::start(&dialled("push", &url, r#"ack_on = "receipt""#)).await;
    let sent = gate.offer("up", (0..3).map(|_| message("plant.1", "x")));
    let says_why = || gate.state("up").1.contains("no route at this path");
    eventually("the reason", says_why).await;
    let puller = peer.listener.puller("/late").unwrap();
    for _ in 0..3 {
        let transfer = within("the push", puller.recv()).await.unwrap();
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
from = { listen = "amqp", address = "up" }
to = { weida = "/feed", pattern = "publish", topic = "{topic}" }
"#;
        let gate = Gate::start(&[AMQP_LISTENER, route, ANY_PEER].concat()).await;
        // Together they exceed a subscriber's buffer.
        let numbered = (0..12).map(|number| message(topic, vec![number; 1 << 20]));
        let sent = gate.offer("up", numbered);
        let says_why = || gate.state("up").1.contains("no matching subscriber");
        eventually("the reason", says_why).await;
        let subscriber = Gate::start(&format!(
            r##"
[[route]]
name = "down"
from = {{ weida = "{}", pattern = "subscribe", filter = "#" }}
to = {{ listen = "mqtt" }}
"##,
            gate.url("/feed")
        ))
        .await;
        let mut sink = subscriber.sink("down");
        for number in 0..12 {
            assert_eq!(sink.accept().await.payload[0], number);
        }
        assert!(sent.await.iter().all(|outcome| outcome.reached().is_some()));
    }
}

/// A destination that is connected and does not answer is no idle route. [gateway rule 6]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_rule_6_a_silent_destination_is_seen() {
    let peer = Peer::new();
    // Bound, and never read: a payload above the stream window has no receipt.
    let _puller = peer.listener.puller("/sink").unwrap();
    let binding = peer.bind(0).await;
    let url = peer.url(&binding, "/sink");
    let rest = "attempt_timeout = \"100ms\"\ntimeout = \"60s\"";
    let gate = Gate::start(&dialled("push", &url, rest)).await;
    gate.reached("up").await;
    let _answer = gate.offer("up", [message("plant.1", vec![0; 1 << 20])]);
    eventually("the route state", || {
        gate.state("up").1.contains("has not acknowledged")
    })
    .await;
}

/// A push with `sent` hands one copy over and waits for nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runtime_7_6_push_with_sent() {
    let peer = Peer::new();
    let puller = peer.listener.puller("/sink").unwrap();
    let binding = peer.bind(0).await;
    let rest = "delivery = \"at-most-once\"\nack_on = \"sent\"";
    let gate = Gate::start(&dialled("push", &peer.url(&binding, "/sink"), rest)).await;
    gate.reached("up").await;
    let outcome = gate.send("up", message("plant.1", "x")).await;
    assert_eq!(
        outcome,
        Outcome::Fanned {
            copies: 1,
            dropped: 0
        }
    );
    assert_eq!(
        within("the transfer", puller.recv())
            .await
            .unwrap()
            .collect(9)
            .await
            .unwrap(),
        b"x"
    );
}

fn request_rest() -> &'static str {
    "delivery = \"at-most-once\"\nack_on = \"reply\"\ntimeout = \"5s\""
}

/// A request is answered with the reply, its content type, its headers and the level the replier states.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runtime_7_6_request_is_answered_with_the_reply() {
    let peer = Peer::new();
    let replier = peer.listener.replier("/ask").unwrap();
    let binding = peer.bind(0).await;
    let gate = Gate::start(&dialled(
        "request",
        &peer.url(&binding, "/ask"),
        request_rest(),
    ))
    .await;
    gate.reached("up").await;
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
    let (outcome, ()) = tokio::join!(gate.send("up", message("plant.q", "how hot?")), serving);
    let outcome = outcome;
    assert_eq!(outcome.reached(), Some(Level::Accepted));
    let Outcome::Reply(reply) = outcome else {
        panic!("{outcome:?}")
    };
    assert_eq!(reply.payload, "21.5");
    assert_eq!(reply.content_type.as_deref(), Some("text/plain"));
    assert_eq!(reply.peer.and_then(|peer| peer.key()), Some(peer.key()));
}

/// Each way a replier says no keeps its name; one that drops the request leaves the outcome unknown. [weida BR-19]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn br_19_refused_requests_keep_their_kind() {
    let peer = Peer::new();
    let replier = peer.listener.replier("/ask").unwrap();
    let binding = peer.bind(0).await;
    let gate = Gate::start(&dialled(
        "request",
        &peer.url(&binding, "/ask"),
        request_rest(),
    ))
    .await;
    gate.reached("up").await;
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
        let (answer, ()) = tokio::join!(gate.send("up", message("plant.q", "?")), serving);
        assert_eq!(answer, outcome);
    }
}

/// A replier that never answers costs the requester its timeout and no more; the outcome is unknown.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r6_a_request_without_an_answer_ends_at_its_timeout() {
    let peer = Peer::new();
    let replier = peer.listener.replier("/ask").unwrap();
    let binding = peer.bind(0).await;
    let rest = "delivery = \"at-most-once\"\nack_on = \"reply\"\ntimeout = \"300ms\"";
    let gate = Gate::start(&dialled("request", &peer.url(&binding, "/ask"), rest)).await;
    gate.reached("up").await;
    let holding = async {
        let request = replier.accept().await.unwrap();
        request.canceled().await;
        drop(request);
    };
    let (outcome, ()) = tokio::join!(gate.send("up", message("plant.q", "?")), holding);
    assert_eq!(outcome, Outcome::Indeterminate);
}
