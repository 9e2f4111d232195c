//! Core subjects both ways: at most once, and every loss counted. [nats 4]

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use tokio::time::timeout;
use weida_bridge::memory::IngressProbe;
use weida_bridge::metrics::BROKER_CONNECTS;
use weida_bridge::{ConnectionState, DropCause, MemoryFabric, Outcome, Refusal, WEIDA};
use weida_nats::metrics::RESERVED_META_REMOVED;
use weida_testkit::eventually;

use crate::with_both;
use crate::world::{
    PATIENCE, Server, Version, World, broker_of, client_of, core, envelope, next, publish_raw,
    push, reads, serves, warm_up, writes,
};

with_both! {
    nats_19_n01_messages_of_a_subject_arrive_in_order;
    nats_19_n02_a_slow_route_loses_messages_and_counts_them;
    nats_19_n03_gateways_of_one_group_share_the_messages;
    nats_19_n11_a_denied_subject_breaks_its_own_route;
    nats_19_n14_names_cross_and_come_back;
    nats_19_n16_what_the_server_does_not_take_is_never_sent;
    malformed_header_costs_only_its_own_message;
    nats_18_4_what_is_reported_before_the_end_arrived;
    nats_18_16_a_route_that_stands_still_holds_up_no_other;
    nats_s8_31_nothing_that_a_publisher_says_makes_it_a_peer;
}

async fn nats_19_n01_messages_of_a_subject_arrive_in_order(version: Version) {
    let server = Server::start(version).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let source = reads("in", core("tele.>"));
    let world = World::start(&broker_of(&server), fabric, vec![source], Vec::new());
    world.here("in").await;
    let client = client_of(&server).await;
    warm_up(&client, "tele.warm", &probe).await;
    let messages = match std::env::var_os("WEIDA_LONG") {
        Some(_) => 100_000,
        None => 20_000,
    };
    // No more at a time than may wait in front of the route: nobody holds a publisher up.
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
            assert!(message.at_most_once);
        }
    }
    assert_eq!(world.fabric.counters("in").dropped.total(), 0);
    world.stop().await;
}

async fn nats_19_n02_a_slow_route_loses_messages_and_counts_them(version: Version) {
    let server = Server::start(version).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut source = reads("in", core("tele.>"));
    source.spec.buffer.0 = 100;
    let world = World::start(&broker_of(&server), fabric, vec![source], Vec::new());
    world.here("in").await;
    let client = client_of(&server).await;
    warm_up(&client, "tele.warm", &probe).await;
    let before = probe.seen();
    probe.stall();
    for number in 0..1000 {
        client.publish("tele.x", &number.to_string()).await;
    }
    let lost = || world.fabric.counters("in").dropped.of(DropCause::QueueFull);
    assert!(eventually(|| lost() == 900, PATIENCE).await, "{}", lost());
    probe.resume();
    assert!(eventually(|| probe.seen() - before == 100, PATIENCE).await);
    assert_eq!(next(&probe).await.payload, "0", "the oldest stay");
    assert_eq!(
        world.count(&BROKER_CONNECTS),
        1,
        "the server never had to wait"
    );
    world.stop().await;
}

async fn nats_19_n03_gateways_of_one_group_share_the_messages(version: Version) {
    let server = Server::start(version).await;
    let mut worlds = Vec::new();
    let mut probes = Vec::new();
    for _ in 0..2 {
        let fabric = MemoryFabric::new();
        probes.push(fabric.add_ingress("in", Outcome::Receipt));
        let from = core("jobs.*").with("queue = 'gw'");
        let world = World::start(
            &broker_of(&server),
            fabric,
            vec![reads("in", from)],
            Vec::new(),
        );
        world.here("in").await;
        worlds.push(world);
    }
    let client = client_of(&server).await;
    // Both subscriptions stand, and each may miss its very first message (see `warm_up`).
    let works = async |probe: &IngressProbe| {
        while probe.try_next().is_none() {
            client.publish("jobs.x", "warm-up").await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    for probe in &probes {
        timeout(PATIENCE, works(probe)).await.unwrap();
    }
    for number in 0..1000 {
        client.publish("jobs.x", &number.to_string()).await;
    }
    let mut payloads: Vec<Vec<Bytes>> = vec![Vec::new(); 2];
    let mut all = || {
        for (probe, got) in probes.iter().zip(&mut payloads) {
            let more = std::iter::from_fn(|| probe.try_next()).map(|it| it.payload);
            got.extend(more.filter(|payload| payload != "warm-up"));
        }
        payloads.iter().map(Vec::len).sum::<usize>()
    };
    let until = tokio::time::Instant::now() + PATIENCE;
    while all() < 1000 {
        assert!(tokio::time::Instant::now() < until, "{}", all());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(payloads.iter().all(|got| got.len() > 100), "both work");
    let mut payloads = payloads.concat();
    payloads.sort();
    payloads.dedup();
    assert_eq!(payloads.len(), 1000, "each once");
    for world in worlds {
        world.stop().await;
    }
}

async fn nats_19_n11_a_denied_subject_breaks_its_own_route(version: Version) {
    let users = r#"authorization { users: [{ user: gw, password: pw, permissions: {
        publish: { deny: ["secret.>"] }, subscribe: { deny: ["secret.>"] } } },
        { user: other, password: pw }] }"#;
    let server = Server::start_with(version, users).await;
    let fabric = MemoryFabric::new();
    for route in ["open", "denied", "shared"] {
        fabric.add_ingress(route, Outcome::Receipt);
    }
    let out = fabric.add_egress("out", 8);
    let shared = core("secret.b").with("queue = 'gw'");
    let sources = vec![
        reads("open", core("a.>")),
        reads("denied", core("secret.a")),
        reads("shared", shared),
    ];
    let broker = broker_of(&server).with(&crate::logins::password("gw", "pw"));
    let world = World::start(&broker, fabric, sources, vec![writes("out")]);
    world.here("open").await;
    let broken = |reach| matches!(reach, ConnectionState::Failed(why) if why.contains("subscribe"));
    world.reaches("denied", broken).await;
    world.reaches("shared", broken).await;
    let denied = push(&out, envelope("secret.x", "1")).await;
    assert_eq!(denied, Outcome::Dropped(DropCause::NotAuthorized));
    assert_eq!(push(&out, envelope("a.x", "1")).await, Outcome::Receipt);
    assert_eq!(
        world.fabric.state_of("open"),
        Some(ConnectionState::Connected)
    );
    world.stop().await;
}

/// Everything a weida peer may call its topic goes through the server and comes back as it was. [nats 3]
async fn nats_19_n14_names_cross_and_come_back(version: Version) {
    let server = Server::start(version).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let out = fabric.add_egress("out", 8);
    let source = reads("in", core("t.>"));
    let world = World::start(
        &broker_of(&server),
        fabric,
        vec![source],
        vec![writes("out")],
    );
    world.here("in").await;
    world.here("out").await;
    let client = client_of(&server).await;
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
        message.meta.push("site", "1").unwrap();
        assert_eq!(push(&out, message).await, Outcome::Receipt, "{topic:?}");
        let back = next(&probe).await;
        assert_eq!(back.topic.to_syntax(&WEIDA).unwrap(), topic);
        assert_eq!(back.meta.get("site"), Some("1"));
    }
    assert_eq!(world.count(&BROKER_CONNECTS), 2, "no connection was harmed");
    world.stop().await;
}

async fn nats_19_n16_what_the_server_does_not_take_is_never_sent(version: Version) {
    let server = Server::start_with(version, "max_payload: 1000").await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let world = World::start(&broker_of(&server), fabric, Vec::new(), vec![writes("out")]);
    let mut with_header = envelope("a", "x".repeat(990));
    with_header.meta.push("a", "b").unwrap();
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
    assert_eq!(world.count(&BROKER_CONNECTS), 1);
    world.stop().await;
}

async fn malformed_header_costs_only_its_own_message(version: Version) {
    let server = Server::start(version).await;
    let fabric = MemoryFabric::new();
    fabric.keep_letters();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let source = reads("in", core("a"));
    let world = World::start(&broker_of(&server), fabric, vec![source], Vec::new());
    world.here("in").await;
    let client = client_of(&server).await;
    warm_up(&client, "a", &probe).await;
    publish_raw(&server, "a", b"NATS/1.0\r\nx:\xe4\r\n\r\n", b"odd").await;
    client.publish("a", "after").await;
    assert_eq!(next(&probe).await.payload, "after");
    let counters = || world.fabric.counters("in");
    let cause = DropCause::BadPayload;
    let ended = || counters().dropped.of(cause) + counters().dead_lettered.of(cause) == 1;
    assert!(eventually(ended, PATIENCE).await, "{:?}", counters());
    assert_eq!(world.count(&BROKER_CONNECTS), 1);
    world.stop().await;
}

/// All at once, and the end right behind them.
async fn nats_18_4_what_is_reported_before_the_end_arrived(version: Version) {
    const MESSAGES: usize = 20_000;
    let server = Server::start(version).await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", MESSAGES);
    let world = World::start(&broker_of(&server), fabric, Vec::new(), vec![writes("out")]);
    world.here("out").await;
    let client = client_of(&server).await;
    let mut subscriber = client.0.subscribe("a").await.unwrap();
    client.subscribed().await;
    assert_eq!(push(&out, envelope("a", "warm-up")).await, Outcome::Receipt);
    let mut settled = Vec::new();
    for _ in 0..MESSAGES {
        settled.push(out.push(envelope("a", "x")));
    }
    let all_taken = || {
        let counters = world.fabric.counters("out");
        counters.delivered + counters.in_flight > MESSAGES as u64
    };
    assert!(eventually(all_taken, PATIENCE).await);
    let reads = async {
        let mut read = 0;
        while let Ok(Some(_)) = timeout(Duration::from_secs(2), subscriber.next()).await {
            read += 1;
        }
        read
    };
    let (read, ()) = tokio::join!(reads, world.stop());
    let reported = join_all(settled).await;
    let reported = reported.iter().filter(|it| **it == Outcome::Receipt);
    assert_eq!(reported.count(), MESSAGES);
    assert!(read >= MESSAGES, "{read}");
}

async fn nats_18_16_a_route_that_stands_still_holds_up_no_other(version: Version) {
    let server = Server::start(version).await;
    let fabric = MemoryFabric::new();
    let slow = fabric.add_ingress("slow", Outcome::Receipt);
    let answer = Outcome::Reply(Box::default());
    fabric.add_ingress("answers", answer);
    let sources = vec![
        reads("slow", core("tele.>")),
        serves("answers", core("ask")),
    ];
    let soon = Duration::from_millis(500);
    let world = World::start_with(soon, &broker_of(&server), fabric, sources, Vec::new());
    world.here("slow").await;
    world.here("answers").await;
    slow.stall();
    let client = client_of(&server).await;
    let floods = async {
        for _ in 0..50_000 {
            client.publish("tele.x", "x").await;
        }
    };
    let asks = async {
        for _ in 0..200 {
            let answered = client.0.request("ask", "".into());
            let answered = timeout(Duration::from_secs(2), answered).await;
            answered
                .expect("requests are served during the flood")
                .unwrap();
        }
    };
    tokio::join!(floods, asks);
    assert_eq!(world.count(&BROKER_CONNECTS), 2);
    world.stop().await;
}

async fn nats_s8_31_nothing_that_a_publisher_says_makes_it_a_peer(version: Version) {
    let server = Server::start(version).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let source = reads("in", core("a"));
    let world = World::start(&broker_of(&server), fabric, vec![source], Vec::new());
    world.here("in").await;
    let client = client_of(&server).await;
    warm_up(&client, "a", &probe).await;
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("Weida-Peer", "sha256:00");
    headers.insert("weida-peer", "sha256:00");
    headers.insert("user-id", "me");
    let published = client.0.publish_with_headers("a", headers, "x".into());
    published.await.unwrap();
    let got = next(&probe).await;
    assert_eq!(got.peer, None);
    let names: Vec<_> = got.meta.iter().map(|(name, _)| name).collect();
    assert_eq!(
        names,
        ["user-id", "nats.subject"],
        "ordinary headers are forwarded"
    );
    assert_eq!(world.count(&RESERVED_META_REMOVED), 2);
    world.stop().await;
}

/// What others see of a message of ours: its headers, and the name that the weida peer proved.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_s8_32_a_subscriber_sees_the_headers_and_who_it_was() {
    let server = Server::start(Version::Current).await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let world = World::start(&broker_of(&server), fabric, Vec::new(), vec![writes("out")]);
    world.here("out").await;
    let client = client_of(&server).await;
    let mut subscriber = client.0.subscribe("a.b").await.unwrap();
    client.subscribed().await;
    let mut message = envelope("a.b", "x");
    message.meta.push("site", "1").unwrap();
    message.meta.push("site", "2").unwrap();
    message.meta.push("mqtt.qos", "1").unwrap();
    message.via.push([7; 8]).unwrap();
    message.peer_was = Some("sha256:ab".into());
    assert_eq!(push(&out, message).await, Outcome::Receipt);
    let got = timeout(PATIENCE, subscriber.next()).await.unwrap().unwrap();
    let headers = got.headers.unwrap();
    let sites: Vec<_> = headers.get_all("site").map(|it| it.as_str()).collect();
    assert_eq!(sites, ["1", "2"]);
    assert_eq!(
        headers.get("Weida-Via").unwrap().as_str(),
        "0707070707070707"
    );
    assert_eq!(headers.get("Weida-Peer").unwrap().as_str(), "sha256:ab");
    assert_eq!(headers.len(), 3, "nothing of another protocol");
    world.stop().await;
}
