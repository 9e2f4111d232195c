//! Tests of core subjects in both directions. Delivery is at-most-once, and every loss is counted.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use tokio::time::timeout;
use weida_engine::adapter::memory::IngressProbe;
use weida_engine::metrics::BROKER_CONNECTS;
use weida_engine::{
    ConnectionState, DropCause, MemoryRouteTable, Outcome, Refusal, SourceMode, WEIDA,
};
use weida_nats::metrics::RESERVED_META_REMOVED;
use weida_testkit::eventually;

use crate::fixture::{
    Fixture, Server, TIMEOUT, Version, broker_config, connect_client, core, envelope, next,
    publish_raw, push, request_source, subject_sink, subject_source, warm_up,
};
use crate::with_both;

with_both! {
    messages_of_a_subject_arrive_in_order;
    first_message_after_a_start_reaches_every_source;
    slow_route_loses_messages_and_counts_them;
    gateways_of_one_group_share_the_messages;
    denied_subject_fails_only_its_route;
    any_weida_topic_round_trips_through_the_server;
    message_above_max_payload_is_not_sent;
    malformed_header_drops_only_its_own_message;
    messages_reported_as_delivered_survive_a_shutdown;
    stalled_route_does_not_block_others;
    publisher_cannot_forge_the_peer_header;
}

async fn messages_of_a_subject_arrive_in_order(version: Version) {
    let server = Server::start(version).await;
    let source = subject_source("in", core("tele.>"));
    let (fixture, probe) = Fixture::with_source(&broker_config(&server), source);
    fixture.wait_connected("in").await;
    let client = connect_client(&server).await;
    warm_up(&client, "tele.warm", &probe).await;
    let messages = match std::env::var_os("WEIDA_LONG") {
        Some(_) => 100_000,
        None => 20_000,
    };
    // Publish no more at a time than the backlog holds, because core NATS has no backpressure.
    for first in (0..messages).step_by(2000) {
        let numbers = first..first + 2000;
        for number in numbers.clone() {
            client.publish("tele.x", &format!("{number:0256}")).await;
        }
        for number in numbers {
            let message = next(&probe).await;
            assert_eq!(
                (&*message.payload, message.topic.as_str()),
                (format!("{number:0256}").as_bytes(), "tele.x")
            );
            assert_eq!(message.source_mode, SourceMode::Unacknowledged);
        }
    }
    assert_eq!(fixture.route_table.counters("in").dropped.total(), 0);
    fixture.stop().await;
}

async fn slow_route_loses_messages_and_counts_them(version: Version) {
    let server = Server::start(version).await;
    let mut source = subject_source("in", core("tele.>"));
    source.spec.settings.buffer_messages = 100;
    let (fixture, probe) = Fixture::with_source(&broker_config(&server), source);
    fixture.wait_connected("in").await;
    let client = connect_client(&server).await;
    warm_up(&client, "tele.warm", &probe).await;
    let before = probe.seen();
    probe.stall();
    for number in 0..1000 {
        client.publish("tele.x", &number.to_string()).await;
    }
    let lost = || {
        fixture
            .route_table
            .counters("in")
            .dropped
            .of(DropCause::QueueFull)
    };
    assert!(eventually(|| lost() == 900, TIMEOUT).await, "{}", lost());
    probe.resume();
    assert!(eventually(|| probe.seen() - before == 100, TIMEOUT).await);
    assert_eq!(
        next(&probe).await.payload,
        "0",
        "the oldest messages are kept"
    );
    assert_eq!(
        fixture.count(&BROKER_CONNECTS),
        1,
        "the server did not disconnect the gateway as a slow consumer"
    );
    fixture.stop().await;
}

async fn gateways_of_one_group_share_the_messages(version: Version) {
    let server = Server::start(version).await;
    let mut fixtures = Vec::new();
    let mut probes = Vec::new();
    for _ in 0..2 {
        let route_table = MemoryRouteTable::new();
        probes.push(route_table.add_ingress("in", Outcome::Receipt));
        let from = core("jobs.*").with("queue = 'gw'");
        let fixture = Fixture::reading(&server, route_table, vec![subject_source("in", from)]);
        fixture.wait_connected("in").await;
        fixtures.push(fixture);
    }
    let client = connect_client(&server).await;
    // Both subscriptions exist, but each may miss its first message (see `warm_up`).
    let wait_for_first = async |probe: &IngressProbe| {
        while probe.try_next().is_none() {
            client.publish("jobs.x", "warm-up").await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    for probe in &probes {
        timeout(TIMEOUT, wait_for_first(probe)).await.unwrap();
    }
    for number in 0..1000 {
        client.publish("jobs.x", &number.to_string()).await;
    }
    let mut payloads: Vec<Vec<Bytes>> = vec![Vec::new(); 2];
    let mut all = || {
        for (probe, received) in probes.iter().zip(&mut payloads) {
            let more = std::iter::from_fn(|| probe.try_next()).map(|message| message.payload);
            received.extend(more.filter(|payload| payload != "warm-up"));
        }
        payloads.iter().map(Vec::len).sum::<usize>()
    };
    let until = tokio::time::Instant::now() + TIMEOUT;
    while all() < 1000 {
        assert!(tokio::time::Instant::now() < until, "{}", all());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(
        payloads.iter().all(|received| received.len() > 100),
        "both gateways received messages"
    );
    let mut payloads = payloads.concat();
    payloads.sort();
    payloads.dedup();
    assert_eq!(payloads.len(), 1000, "each message is delivered once");
    for fixture in fixtures {
        fixture.stop().await;
    }
}

async fn denied_subject_fails_only_its_route(version: Version) {
    let users = r#"authorization { users: [{ user: gw, password: pw, permissions: {
        publish: { deny: ["secret.>"] }, subscribe: { deny: ["secret.>"] } } },
        { user: other, password: pw }] }"#;
    let server = Server::start_with(version, users).await;
    let route_table = MemoryRouteTable::new();
    for route in ["open", "denied", "shared"] {
        route_table.add_ingress(route, Outcome::Receipt);
    }
    let out = route_table.add_egress("out", 8);
    let shared = core("secret.b").with("queue = 'gw'");
    let sources = vec![
        subject_source("open", core("a.>")),
        subject_source("denied", core("secret.a")),
        subject_source("shared", shared),
    ];
    let broker = broker_config(&server).with(&crate::logins::password("gw", "pw"));
    let fixture = Fixture::start(&broker, route_table, sources, vec![subject_sink("out")]);
    fixture.wait_connected("open").await;
    fixture.wait_failed("denied", "subscribe").await;
    fixture.wait_failed("shared", "subscribe").await;
    let denied = push(&out, envelope("secret.x", "1")).await;
    assert_eq!(denied, Outcome::Dropped(DropCause::NotAuthorized));
    assert_eq!(push(&out, envelope("a.x", "1")).await, Outcome::Receipt);
    assert_eq!(
        fixture.route_table.state_of("open"),
        Some(ConnectionState::Connected)
    );
    fixture.stop().await;
}

async fn first_message_after_a_start_reaches_every_source(version: Version) {
    let server = Server::start(version).await;
    let route_table = MemoryRouteTable::new();
    let mut probes = Vec::new();
    let mut sources = Vec::new();
    for name in (0..20).map(|number| format!("in-{number}")) {
        probes.push(route_table.add_ingress(&name, Outcome::Receipt));
        sources.push(subject_source(&name, core("t")));
    }
    let out = route_table.add_egress("out", 8);
    let sinks = vec![subject_sink("out")];
    let fixture = Fixture::start(&broker_config(&server), route_table, sources, sinks);
    assert_eq!(push(&out, envelope("t", "first")).await, Outcome::Receipt);
    for probe in &probes {
        assert_eq!(next(probe).await.payload, "first");
    }
    fixture.stop().await;
}

async fn any_weida_topic_round_trips_through_the_server(version: Version) {
    let server = Server::start(version).await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let out = route_table.add_egress("out", 8);
    let source = subject_source("in", core("t.>"));
    let fixture = Fixture::start(
        &broker_config(&server),
        route_table,
        vec![source],
        vec![subject_sink("out")],
    );
    fixture.wait_connected("in").await;
    fixture.wait_connected("out").await;
    let client = connect_client(&server).await;
    warm_up(&client, "t.warm", &probe).await;
    for topic in [
        "t.a b",
        "t.a..b",
        "t.",
        "t.%2A.x",
        "t.%23",
        "t.a\r\nPUB x 0\r\n",
        "t.\t\0\u{7f}",
        "t.>",
        "t.100%",
        "t.\u{e4}.\u{1f4a1}",
    ] {
        let mut message = envelope(topic, "x");
        message.headers.push("site", "1").unwrap();
        assert_eq!(push(&out, message).await, Outcome::Receipt, "{topic:?}");
        let received = next(&probe).await;
        assert_eq!(received.topic.to_syntax(&WEIDA).unwrap(), topic);
        assert_eq!(received.headers.get("site"), Some("1"));
    }
    assert_eq!(
        fixture.count(&BROKER_CONNECTS),
        2,
        "no connection was closed"
    );
    fixture.stop().await;
}

async fn message_above_max_payload_is_not_sent(version: Version) {
    let server = Server::start_with(version, "max_payload: 1000").await;
    let (fixture, out) = Fixture::with_sink(&broker_config(&server), subject_sink("out"));
    let mut with_header = envelope("a", "x".repeat(990));
    with_header.headers.push("a", "b").unwrap();
    for (message, outcome) in [
        (envelope("a", "x".repeat(1000)), Outcome::Receipt),
        (
            envelope("a", "x".repeat(1001)),
            Outcome::Refused(Refusal::TooLarge),
        ),
        (with_header, Outcome::Refused(Refusal::TooLarge)),
        (envelope("a", "y"), Outcome::Receipt),
    ] {
        assert_eq!(push(&out, message).await, outcome);
    }
    assert_eq!(fixture.count(&BROKER_CONNECTS), 1);
    fixture.stop().await;
}

async fn malformed_header_drops_only_its_own_message(version: Version) {
    let server = Server::start(version).await;
    let route_table = MemoryRouteTable::new();
    route_table.store_dead_letters();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let source = subject_source("in", core("a"));
    let fixture = Fixture::reading(&server, route_table, vec![source]);
    fixture.wait_connected("in").await;
    let client = connect_client(&server).await;
    warm_up(&client, "a", &probe).await;
    publish_raw(&server, "a", b"NATS/1.0\r\n\xe4:x\r\n\r\n", b"odd").await;
    client.publish("a", "after").await;
    assert_eq!(next(&probe).await.payload, "after");
    let counters = || fixture.route_table.counters("in");
    let cause = DropCause::BadPayload;
    let ended = || counters().dropped.of(cause) + counters().dead_lettered.of(cause) == 1;
    assert!(eventually(ended, TIMEOUT).await, "{:?}", counters());
    assert_eq!(fixture.count(&BROKER_CONNECTS), 1);
    fixture.stop().await;
}

/// The shutdown starts right after a burst of publishes.
async fn messages_reported_as_delivered_survive_a_shutdown(version: Version) {
    const MESSAGES: usize = 20_000;
    let server = Server::start(version).await;
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", MESSAGES);
    let fixture = Fixture::start(
        &broker_config(&server),
        route_table,
        Vec::new(),
        vec![subject_sink("out")],
    );
    fixture.wait_connected("out").await;
    let client = connect_client(&server).await;
    let mut subscriber = client.0.subscribe("a").await.unwrap();
    client.sync().await;
    assert_eq!(push(&out, envelope("a", "warm-up")).await, Outcome::Receipt);
    let mut outcomes = Vec::new();
    for _ in 0..MESSAGES {
        outcomes.push(out.push(envelope("a", "x")));
    }
    let all_taken = || {
        let counters = fixture.route_table.counters("out");
        counters.delivered + counters.in_flight > MESSAGES as u64
    };
    assert!(eventually(all_taken, TIMEOUT).await);
    let reads = async {
        let mut read = 0;
        while let Ok(Some(_)) = timeout(Duration::from_secs(2), subscriber.next()).await {
            read += 1;
        }
        read
    };
    let (read, ()) = tokio::join!(reads, fixture.stop());
    let reported = join_all(outcomes).await;
    let reported = reported
        .iter()
        .filter(|outcome| **outcome == Outcome::Receipt);
    assert_eq!(reported.count(), MESSAGES);
    assert!(read >= MESSAGES, "{read}");
}

async fn stalled_route_does_not_block_others(version: Version) {
    let server = Server::start(version).await;
    let route_table = MemoryRouteTable::new();
    let slow = route_table.add_ingress("slow", Outcome::Receipt);
    let reply = Outcome::Reply(Box::default());
    route_table.add_ingress("answers", reply);
    let sources = vec![
        subject_source("slow", core("tele.>")),
        request_source("answers", core("ask")),
    ];
    let drain_timeout = Duration::from_millis(500);
    let fixture = Fixture::start_with(
        drain_timeout,
        &broker_config(&server),
        route_table,
        sources,
        Vec::new(),
    );
    fixture.wait_connected("slow").await;
    fixture.wait_connected("answers").await;
    slow.stall();
    let client = connect_client(&server).await;
    let floods = async {
        for _ in 0..50_000 {
            client.publish("tele.x", "x").await;
        }
    };
    let requests = async {
        for _ in 0..200 {
            let response = client.0.request("ask", "".into());
            let response = timeout(Duration::from_secs(2), response).await;
            response
                .expect("requests are served during the flood")
                .unwrap();
        }
    };
    tokio::join!(floods, requests);
    assert_eq!(fixture.count(&BROKER_CONNECTS), 2);
    fixture.stop().await;
}

async fn publisher_cannot_forge_the_peer_header(version: Version) {
    let server = Server::start(version).await;
    let source = subject_source("in", core("a"));
    let (fixture, probe) = Fixture::with_source(&broker_config(&server), source);
    fixture.wait_connected("in").await;
    let client = connect_client(&server).await;
    warm_up(&client, "a", &probe).await;
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("Weida-Peer", "sha256:00");
    headers.insert("weida-peer", "sha256:00");
    headers.insert("user-id", "me");
    let published = client.0.publish_with_headers("a", headers, "x".into());
    published.await.unwrap();
    let received = next(&probe).await;
    assert_eq!(received.peer, None);
    let names: Vec<_> = received.headers.iter().map(|(name, _)| name).collect();
    assert_eq!(
        names,
        ["user-id", "nats.subject"],
        "ordinary headers are forwarded"
    );
    assert_eq!(fixture.count(&RESERVED_META_REMOVED), 2);
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscriber_sees_the_headers_and_the_authenticated_peer() {
    let server = Server::start(Version::Current).await;
    let (fixture, out) = Fixture::with_sink(&broker_config(&server), subject_sink("out"));
    fixture.wait_connected("out").await;
    let client = connect_client(&server).await;
    let mut subscriber = client.0.subscribe("a.b").await.unwrap();
    client.sync().await;
    let mut message = envelope("a.b", "x");
    message.headers.push("site", "1").unwrap();
    message.headers.push("site", "2").unwrap();
    message.headers.push("mqtt.qos", "1").unwrap();
    message.via.push([7; 8]).unwrap();
    message.stored_peer_id = Some("sha256:ab".into());
    assert_eq!(push(&out, message).await, Outcome::Receipt);
    let received = timeout(TIMEOUT, subscriber.next()).await.unwrap().unwrap();
    let headers = received.headers.unwrap();
    let sites: Vec<_> = headers
        .get_all("site")
        .map(|value| value.as_str())
        .collect();
    assert_eq!(sites, ["1", "2"]);
    assert_eq!(
        headers.get("Weida-Via").unwrap().as_str(),
        "0707070707070707"
    );
    assert_eq!(headers.get("Weida-Peer").unwrap().as_str(), "sha256:ab");
    assert_eq!(headers.len(), 3, "headers of other protocols are removed");
    fixture.stop().await;
}
