//! Tests of routes whose source is weida: the pull, reply and subscribe patterns.

use std::time::Duration;

use weida::{ExtensionItem, ExtensionValue, TransferMeta};
use weida_engine::{DropCause, Level, Outcome, Reply};
use weida_testkit::wait_for;

use crate::common::routes::{Peer, TestTopology, with_timeout};
use crate::common::tables::{pull_route, reply_route};

/// The topic comes from DATA key 5, the headers from extension key 66, and the peer from the
/// connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pull_route_delivers_pushed_transfers() {
    let gateway = TestTopology::start(&pull_route("")).await;
    let mut sink = gateway.sink("down");
    let peer = Peer::new();
    let pusher = peer.runtime.pusher(peer.client_tls(&gateway));
    with_timeout("connect", pusher.connect(&gateway.url("/to-mqtt")))
        .await
        .unwrap();
    let headers = [
        ExtensionItem::Text("site"),
        ExtensionItem::Text("plant-7"),
        // Reserved headers must be removed, so that a peer cannot impersonate another. A principal
        // is kept under another name, as that peer's claim.
        ExtensionItem::Text("weida-peer"),
        ExtensionItem::Text("sha256:0000"),
        ExtensionItem::Text("gateway.principal"),
        ExtensionItem::Text("user:root"),
        // A broker's clients would take these for a sender that the broker has verified.
        ExtensionItem::Text("amqp.user-id"),
        ExtensionItem::Text("root"),
        ExtensionItem::Text("JMSXUserID"),
        ExtensionItem::Text("root"),
    ];
    let meta = TransferMeta::default()
        .with_topic("cmd.7.open")
        .with_content_type("text/plain")
        .with_extension(66, &ExtensionValue::List(headers.to_vec()))
        .unwrap()
        .with_extension(68, &ExtensionValue::Item(ExtensionItem::Uint(60_000)))
        .unwrap();
    pusher.send_with(meta, b"now").await.unwrap();
    let delivery = with_timeout("the delivery", sink.next()).await;
    let envelope = &delivery.envelope;
    assert_eq!(envelope.topic.as_str(), "cmd.7.open");
    assert_eq!(envelope.payload, "now");
    assert_eq!(envelope.content_type.as_deref(), Some("text/plain"));
    assert_eq!(
        envelope.headers.iter().collect::<Vec<_>>(),
        [
            ("site", "plant-7"),
            ("gateway.forwarded-principal", "user:root")
        ]
    );
    assert_eq!(envelope.peer.and_then(|peer| peer.key()), Some(peer.key()));
    let remaining_lifetime = envelope.expires_at.unwrap() - envelope.received_at;
    assert_eq!(remaining_lifetime, Duration::from_secs(60));
    // The route has added the gateway's own loop marker, and the place that it writes to.
    assert_eq!(envelope.via.len(), 2);
    delivery.settle(Outcome::Receipt);
    wait_for("the delivery to be counted", || {
        gateway.counters("down").delivered == 1
    })
    .await;
    assert_eq!(gateway.counters("down").difference(), 0);
}

/// The second sender requests a report, and so learns of the rejection too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_message_is_counted_at_its_route() {
    let gateway = TestTopology::start(&pull_route("max_message_bytes = \"1KiB\"")).await;
    let peer = Peer::new();
    let pusher = peer.runtime.pusher(peer.client_tls(&gateway));
    with_timeout("connect", pusher.connect(&gateway.url("/to-mqtt")))
        .await
        .unwrap();
    let meta = || TransferMeta::default().with_topic("a");
    pusher.send_with(meta(), &[0; 1025]).await.unwrap();
    let reported = meta().with_report([weida::Acknowledgement::Accepted.into()]);
    let mut transfer = pusher.open(reported).await.unwrap();
    let _cursors = transfer.cursors().unwrap();
    transfer.write_all(&[0; 1025]).await.unwrap();
    drop(transfer.finish());
    wait_for("the drops to be counted", || {
        gateway.counters("down").dropped.of(DropCause::TooLarge) == 2
    })
    .await;
}

/// The stream is stopped while the peer is still writing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn payload_over_the_limit_is_rejected() {
    let gateway = TestTopology::start(&pull_route("")).await;
    let mut sink = gateway.sink("down");
    let peer = Peer::new();
    let pusher = peer.runtime.pusher(peer.client_tls(&gateway));
    with_timeout("connect", pusher.connect(&gateway.url("/to-mqtt")))
        .await
        .unwrap();
    let max = gateway.route("down").config().route.max_message_bytes;
    let meta = || TransferMeta::default().with_topic("a");
    let mut fits = pusher.open(meta()).await.unwrap();
    fits.write_all(&vec![7; max]).await.unwrap();
    let receipt = fits.finish().unwrap();
    let delivery = with_timeout("the delivery", sink.next()).await;
    assert_eq!(delivery.envelope.payload.len(), max);
    delivery.settle(Outcome::Receipt);
    with_timeout("the receipt", receipt.delivered())
        .await
        .unwrap();

    let mut over = pusher.open(meta()).await.unwrap();
    let error = with_timeout("the rejection", async {
        loop {
            if let Err(error) = over.write_all(&vec![7; 256 << 10]).await {
                return error;
            }
        }
    })
    .await;
    assert!(matches!(error, weida::Error::Rejected), "{error:?}");
}

/// A weida listener's size limit can be lower than that of its routes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listener_size_limit_applies() {
    let small = r#"
[[listener]]
name = "small"
protocol = "weida"
bind = "127.0.0.1:0"
max_message_bytes = "1KiB"
[[acl]]
principals = ["peer:*"]
listener = "small"
publish = ["*"]
"#;
    let gateway = TestTopology::start(&(pull_route("") + small)).await;
    let mut sink = gateway.sink("down");
    let peer = Peer::new();
    let pusher = peer.runtime.pusher(peer.client_tls(&gateway));
    let url = gateway.url_at(1, "/to-mqtt");
    with_timeout("connect", pusher.connect(&url)).await.unwrap();
    let push = async |bytes: usize| {
        let meta = TransferMeta::default().with_topic("a");
        let meta = meta.with_content_len(bytes as u64);
        pusher.send_with(meta, &vec![7; bytes]).await
    };
    // The message is so short that the send may finish before the rejection arrives.
    let _result: Result<(), weida::Error> = push(1025).await;
    wait_for("the rejection", || {
        use weida_engine::metrics::{RefusedCause, RefusedOp};
        gateway.rejection_count(1, RefusedOp::Publish, RefusedCause::TooLarge) == 1
    })
    .await;
    push(1024).await.unwrap();
    let delivery = with_timeout("the delivery", sink.next()).await;
    assert_eq!(delivery.envelope.payload.len(), 1024);
    delivery.settle(Outcome::Receipt);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_of_one_peer_count_against_its_account() {
    let stolen = Peer::new();
    let named = format!("\n[[peer]]\nname = 'stolen'\nkey = '{}'", stolen.key());
    let gateway = TestTopology::start(&(pull_route("") + &named)).await;
    let accounts = gateway.process.security.accounts();
    accounts.set_max_memory(160 << 10);
    let url = gateway.url("/to-mqtt");
    let mut connections = Vec::new();
    for _ in 0..3 {
        let runtime = Peer::new().runtime;
        let pusher = runtime.pusher(stolen.client_tls(&gateway));
        // The handshake may finish before the refusal arrives.
        let _result = with_timeout("connect", pusher.connect(&url)).await;
        connections.push((runtime, pusher));
    }
    wait_for("the refusal", || !accounts.refusals().is_empty()).await;
    assert_eq!(
        accounts.refusals()[0].0.as_str(),
        format!("peer:{}", stolen.key())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loop_markers_and_arrival_times_are_trusted_only_from_peers_with_a_key() {
    let anonymous = "[[acl]]\nprincipals = [\"anonymous\"]\nlistener = \"open\"\npublish = [\"*\"]\n\
        [[listener]]\nname = \"open\"\nprotocol = \"weida\"\nbind = \"127.0.0.1:0\"\n\
        require_client_identity = false";
    let gateway = TestTopology::start(&(pull_route("") + anonymous)).await;
    let mut sink = gateway.sink("down");
    let peer = Peer::new();
    let pusher = peer.runtime.pusher(peer.client_tls(&gateway));
    with_timeout("connect", pusher.connect(&gateway.url("/to-mqtt")))
        .await
        .unwrap();
    let marked = |ids: Vec<&[u8]>| {
        let list = ExtensionValue::List(ids.into_iter().map(ExtensionItem::Bytes).collect());
        let meta = TransferMeta::default().with_topic("a");
        let meta = meta.with_extension(82, &7_u64.into()).unwrap();
        meta.with_extension(65, &list).unwrap()
    };
    pusher
        .send_with(marked(vec![&[9; 8]]), b"theirs")
        .await
        .unwrap();
    let theirs = sink.accept().await;
    let via = theirs.via.clone();
    assert_eq!((via.len(), theirs.arrival_nanos()), (3, 7));
    let own_marker = via.as_slice()[1].0;
    pusher
        .send_with(marked(vec![&own_marker]), b"echo")
        .await
        .unwrap();
    wait_for("the echo", || gateway.counters("down").filtered == 1).await;
    pusher
        .send_with(marked(vec![&[9; 8]; 17]), b"far")
        .await
        .unwrap();
    wait_for("the hop limit", || {
        gateway.counters("down").dropped.of(DropCause::Loop) == 1
    })
    .await;

    let listener = gateway.listener(1).0;
    let binding = listener.bind_quic(([127, 0, 0, 1], 0).into(), peer.identity.clone());
    let binding = binding.await.unwrap();
    let anonymous_pusher = peer.runtime.pusher(weida::Trust::by_address());
    with_timeout(
        "connect",
        anonymous_pusher.connect(&peer.url(&binding, "/to-mqtt")),
    )
    .await
    .unwrap();
    anonymous_pusher
        .send_with(marked(vec![&own_marker]), b"forged")
        .await
        .unwrap();
    let forged = sink.accept().await;
    assert_eq!(
        (&forged.payload[..], forged.arrival),
        (&b"forged"[..], None)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_route_applies_backpressure_to_pushers() {
    let rest = "max_in_flight = 2\nbuffer = { messages = 2, bytes = \"1MiB\" }";
    let gateway = TestTopology::start(&pull_route(rest)).await;
    let mut sink = gateway.sink("down");
    let peer = Peer::new();
    let pusher = peer.runtime.pusher(peer.client_tls(&gateway));
    with_timeout("connect", pusher.connect(&gateway.url("/to-mqtt")))
        .await
        .unwrap();
    for number in 0..500_u32 {
        let meta = TransferMeta::default().with_topic("a");
        pusher.send_with(meta, &number.to_be_bytes()).await.unwrap();
    }
    let route = gateway.route("down");
    wait_for("backpressure", || route.engine().blocked_sources() > 0).await;
    assert!(
        gateway.counters("down").received <= 4,
        "the route holds at most four messages"
    );
    let mut seen = std::collections::BTreeSet::new();
    while seen.len() < 500 {
        let delivery = with_timeout("the next delivery", sink.next()).await;
        seen.insert(u32::from_be_bytes(
            delivery.envelope.payload[..].try_into().unwrap(),
        ));
        delivery.settle(Outcome::Receipt);
    }
    wait_for("all deliveries to be counted", || {
        gateway.counters("down").delivered == 500
    })
    .await;
    let counters = gateway.counters("down");
    assert_eq!(
        (
            counters.received,
            counters.dropped.total(),
            counters.difference()
        ),
        (500, 0, 0)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reply_route_returns_the_destinations_reply() {
    let gateway = TestTopology::start(&reply_route("timeout = \"2m\"")).await;
    let mut sink = gateway.sink("down");
    let peer = Peer::new();
    let requester = peer.runtime.requester(peer.client_tls(&gateway));
    with_timeout("connect", requester.connect(&gateway.url("/devices")))
        .await
        .unwrap();
    let request = async {
        let meta = TransferMeta::default().with_topic("7.state");
        let reply = requester.request_with(meta, b"?").await.unwrap();
        let content_type = reply.meta().content_type.clone();
        (content_type, reply.collect(100).await.unwrap())
    };
    let respond = async {
        let delivery = sink.next().await;
        assert!(delivery.deadline.is_some());
        assert_eq!(delivery.envelope.topic.as_str(), "7.state");
        let reply = Reply {
            payload: "open".into(),
            content_type: Some("text/plain".into()),
            ..Reply::default()
        };
        delivery.settle(Outcome::Reply(Box::new(reply)));
    };
    let ((content_type, payload), ()) =
        with_timeout("the exchange", async { tokio::join!(request, respond) }).await;
    assert_eq!(
        (content_type.as_deref(), &payload[..]),
        (Some("text/plain"), &b"open"[..])
    );
    wait_for("the delivery to be counted", || {
        gateway.counters("down").delivered == 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reply_route_without_replies_returns_the_ack_level_and_no_payload() {
    let tables = reply_route("timeout = \"2m\"").replace("\"response-topic\"", "\"none\"");
    let gateway = TestTopology::start(&tables).await;
    let mut sink = gateway.sink("down");
    let peer = Peer::new();
    let requester = peer.runtime.requester(peer.client_tls(&gateway));
    with_timeout("connect", requester.connect(&gateway.url("/devices")))
        .await
        .unwrap();
    let request = async {
        let meta = TransferMeta::default().with_topic("7.open");
        requester.request_with(meta, b"!").await.unwrap()
    };
    let respond = async { sink.next().await.settle(Outcome::Receipt) };
    let (reply, ()) = with_timeout("the exchange", async { tokio::join!(request, respond) }).await;
    assert_eq!(
        reply.meta().achieved,
        Some(weida::Acknowledgement::TransportReceipt)
    );
    assert_eq!(Outcome::Receipt.reached(), Some(Level::Receipt));
    assert!(reply.collect(1).await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotent_request_fails_definitely_unless_an_attempt_may_have_run() {
    let route = reply_route("idempotent = true\ntimeout = '1h'\nattempt_timeout = '30m'");
    let gateway = TestTopology::start(&route.replace("at-most-once", "at-least-once")).await;
    let mut sink = gateway.sink("down");
    let peer = Peer::new();
    let requester = peer.runtime.requester(peer.client_tls(&gateway));
    with_timeout("connect", requester.connect(&gateway.url("/devices")))
        .await
        .unwrap();
    let offline = || Outcome::Dropped(DropCause::NoSubscriber);
    for (attempts, is_definite) in [
        (vec![offline()], true),
        (vec![Outcome::Unavailable, offline()], true),
        (vec![Outcome::Indeterminate, offline()], false),
    ] {
        let fail = async {
            for outcome in attempts {
                sink.next().await.settle(outcome);
            }
        };
        let exchange = async { tokio::join!(requester.request("?"), fail) };
        let (reply, ()) = with_timeout("the exchange", exchange).await;
        let error = reply.map(drop).unwrap_err();
        assert_eq!(error.is_definite_failure(), is_definite, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_that_times_out_before_it_is_sent_fails_definitely() {
    let gateway = TestTopology::start(&reply_route("timeout = '100ms'")).await;
    let peer = Peer::new();
    let requester = peer.runtime.requester(peer.client_tls(&gateway));
    with_timeout("connect", requester.connect(&gateway.url("/devices")))
        .await
        .unwrap();
    let reply = with_timeout("the exchange", requester.ask("7.fan", "on")).await;
    assert!(
        matches!(reply, Err(weida::Error::UnknownEndpoint)),
        "{reply:?}"
    );
}

/// Each route receives the messages that match its own filter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routes_with_one_address_share_a_subscriber() {
    let peer = Peer::new();
    let publisher = peer.listener.publisher("/status").unwrap();
    let binding = peer.bind(0).await;
    let url = peer.url(&binding, "/status");
    let route = |name: &str, filter: &str| {
        format!(
            r#"
[[route]]
name = "{name}"
from = {{ weida = "{url}", pattern = "subscribe", topic = "{filter}" }}
to = {{ listener = "mqtt", topic = "{name}/{{topic}}" }}
delivery = "at-most-once"
"#
        )
    };
    let gateway =
        TestTopology::start(&(route("all", "plant.#") + &route("temps", "plant.*.temp"))).await;
    let mut all = gateway.sink("all");
    let mut temps = gateway.sink("temps");
    wait_for("both filters", || publisher.filter_count() == 2).await;
    assert_eq!(
        publisher.publish("plant.7.temp", "21.5").unwrap(),
        1,
        "one copy for both"
    );
    assert_eq!(publisher.publish("plant.7.state", "on").unwrap(), 1);
    let mut topics = Vec::new();
    for _ in 0..2 {
        let delivery = with_timeout("a copy", all.next()).await;
        topics.push(delivery.envelope.topic.as_str().to_owned());
        delivery.settle(Outcome::Receipt);
    }
    topics.sort();
    assert_eq!(topics, ["plant.7.state", "plant.7.temp"]);
    let delivery = with_timeout("a copy", temps.next()).await;
    assert_eq!(delivery.envelope.topic.as_str(), "plant.7.temp");
    assert_eq!(
        delivery.envelope.peer.and_then(|peer_id| peer_id.key()),
        Some(peer.key())
    );
    delivery.settle(Outcome::Receipt);
    assert!(temps.try_next().is_none());
}
