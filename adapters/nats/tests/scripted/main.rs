//! The connector against a server that does exactly what a test says. [nats 14] [nats 19: N-25]

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod server;
mod streams;
#[path = "../support/mod.rs"]
mod support;

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use weida_bridge::metrics::BROKER_DISCONNECTS;
use weida_bridge::{
    AckOn, DeliveryClass, DropCause, Envelope, MemoryFabric, Outcome, Pattern, Route, RouteId,
    Template, Topic, WEIDA,
};
use weida_nats::NATS;
use weida_nats::metrics::{LAME_DUCK, NO_REPLY_SUBJECT, SERVER_ERRORS, SLOW_CONSUMER};
use weida_testkit::eventually;
use weida_testkit::nats_wire::{ClientOp, Json, ServerOp};

use server::{INFO, PATIENCE, Server};
use support::{RouteEnd, Running, Table, spec};

fn route(id: &str, pattern: Pattern) -> Route {
    let space = match pattern {
        Pattern::Push | Pattern::Publish | Pattern::Request => WEIDA,
        _ => NATS,
    };
    Route {
        is_request: matches!(pattern, Pattern::Request | Pattern::Reply),
        delivery: DeliveryClass::AtMostOnce,
        ack_on: match pattern {
            Pattern::Request | Pattern::Reply => AckOn::Reply,
            _ => AckOn::Receipt,
        },
        timeout: Some(Duration::from_secs(60)),
        ..Route::new(RouteId::new(id), Template::identity(&space))
    }
}

fn reads(id: &str, pattern: Pattern) -> RouteEnd {
    RouteEnd::new(route(id, pattern), Table::new("subject = 'a.>'"))
}

fn envelope(topic: &str) -> Envelope {
    let topic = Topic::new(&WEIDA, topic);
    Envelope::new(topic, Bytes::from("x"), Instant::now())
}

fn broker_of(server: &Server) -> Table {
    Table::new(&format!("url = '{}'", server.url()))
}

fn start(
    server: &Server,
    fabric: &MemoryFabric,
    sources: Vec<RouteEnd>,
    sinks: Vec<RouteEnd>,
) -> Running {
    let broker = broker_of(server).with("nats.answer_timeout = '30s'");
    Running::start(
        &spec(&broker, sources, sinks, Duration::from_secs(1)),
        fabric,
    )
}

/// The server delivers a message once for each subscription that matches it.
#[tokio::test]
async fn message_that_matches_two_subjects_crosses_once() {
    let server = Server::bind().await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let from = Table::new("subject = ['a.*.c', 'a.b.*', 'a.b.c']");
    let source = RouteEnd::new(route("in", Pattern::Push), from);
    let world = start(&server, &fabric, vec![source], Vec::new());
    let mut peer = server.accept(INFO).await;
    let ClientOp::Subscribe { sid: first, .. } = peer.next().await else {
        panic!("expected a subscription");
    };
    let second = peer.subscribed("a.b.*").await;
    for (subject, sid) in [("a.b.c", &second), ("a.b.c", &first), ("a.b.d", &second)] {
        peer.write(&server::message(subject, sid, None, b"x")).await;
    }
    let _serves = peer.serve_in_background();
    for subject in ["a.b.c", "a.b.d"] {
        let received = timeout(PATIENCE, probe.next()).await.unwrap();
        assert_eq!(received.topic.as_str(), subject);
    }
    world.stop().await;
}

/// A message that comes in pieces, one whose INFO lists the world, and words of the server in between.
#[tokio::test]
async fn nats_19_n25_whatever_a_server_says_messages_go_on() {
    let server = Server::bind().await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let world = start(
        &server,
        &fabric,
        vec![reads("in", Pattern::Push)],
        Vec::new(),
    );
    let urls: Vec<_> = (0..50_000)
        .map(|n| format!("\"10.0.{}.{}:4222\"", n / 250, n % 250))
        .collect();
    let info = format!(
        r#"{{"server_id":"S","version":"2.9.10","max_payload":1048576,"headers":true,"connect_urls":[{}]}}"#,
        urls.join(",")
    );
    let mut peer = server.accept(&info).await;
    let sid = peer.subscribed("a.>").await;
    peer.say(&ServerOp::Error("Something New".into())).await;
    let info = Json::new(INFO.replace('}', r#","ldm":true}"#)).unwrap();
    // It says that it will close. There are others in its list, and the route would rather go there.
    let message = server::message("a.b", &sid, None, b"hello");
    for piece in message.chunks(3) {
        peer.write(piece).await;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(
        timeout(PATIENCE, probe.next()).await.unwrap().payload,
        "hello"
    );
    assert!(eventually(|| world.count(&SERVER_ERRORS) == 1, PATIENCE).await);
    peer.say(&ServerOp::Info(info)).await;
    assert!(eventually(|| world.count(&LAME_DUCK) == 1, PATIENCE).await);
    world.stop().await;
}

/// Every message that a full route drops is counted.
#[tokio::test]
async fn nats_19_n02_a_burst_is_accounted_for_to_the_last_message() {
    const MESSAGES: u64 = 100_000;
    let server = Server::bind().await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.stall();
    let source = reads("in", Pattern::Push);
    let world = start(&server, &fabric, vec![source], Vec::new());
    let mut peer = server.accept(INFO).await;
    let sid = peer.subscribed("a.>").await;
    let one = server::message("a.b", &sid, None, b"x");
    peer.write_at_once(&one.repeat(MESSAGES as usize));
    let _serves = peer.serve_in_background();
    let lost = || probe.route().counters().dropped.of(DropCause::QueueFull);
    assert!(
        eventually(|| lost() == MESSAGES - 8192, PATIENCE).await,
        "{}",
        lost()
    );
    probe.resume();
    assert!(eventually(|| probe.seen() == 8192, PATIENCE).await);
    assert_eq!(world.count(&SLOW_CONSUMER), lost());
    world.stop().await;
}

/// There is nowhere to go: the route works until the server closes, and comes back then. [nats 10]
#[tokio::test]
async fn nats_10_a_single_server_is_used_to_its_end() {
    let server = Server::bind().await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let world = start(
        &server,
        &fabric,
        vec![reads("in", Pattern::Push)],
        Vec::new(),
    );
    let mut peer = server.accept(INFO).await;
    let sid = peer.subscribed("a.>").await;
    let info = Json::new(INFO.replace('}', r#","ldm":true}"#)).unwrap();
    peer.say(&ServerOp::Info(info)).await;
    assert!(eventually(|| world.count(&LAME_DUCK) == 1, PATIENCE).await);
    peer.write(&server::message("a.b", &sid, None, b"still"))
        .await;
    assert_eq!(
        timeout(PATIENCE, probe.next()).await.unwrap().payload,
        "still"
    );
    drop(peer);
    let mut peer = server.accept(INFO).await;
    peer.subscribed("a.>").await;
    world.stop().await;
}

/// An answer to the address under which a stream awaits an acknowledgement would be one. [nats 14] [nats 18.2]
#[tokio::test]
async fn nats_18_2_nothing_is_said_to_the_acknowledgement_of_a_stream() {
    let server = Server::bind().await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Refused(weida_bridge::Refusal::Rejected));
    let world = start(
        &server,
        &fabric,
        vec![reads("in", Pattern::Request)],
        Vec::new(),
    );
    let mut peer = server.accept(INFO).await;
    let sid = peer.subscribed("a.>").await;
    let address = "$JS.ACK.ORDERS.other.1.1.1.1700000000000000000.0";
    for address in [address, "$KV.cfg.key", "$SYS.REQ.SERVER.PING"] {
        peer.write(&server::message("a.b", &sid, Some(address), b"not ours"))
            .await;
    }
    peer.write(&server::message("a.b", &sid, Some("_INBOX.x"), b"ask"))
        .await;
    let ClientOp::Publish(answer) = peer.next().await else {
        panic!("expected a reply")
    };
    assert_eq!(
        answer.subject.as_str(),
        "_INBOX.x",
        "the first publish is the reply to the valid request"
    );
    assert_eq!((probe.seen(), world.count(&NO_REPLY_SUBJECT)), (1, 3));
    world.stop().await;
}

/// The requester is still there, and so is its inbox.
#[tokio::test]
async fn nats_13_an_answer_that_comes_during_a_cut_is_given_after_it() {
    let server = Server::bind().await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Reply(Box::default()));
    probe.hold();
    let world = start(
        &server,
        &fabric,
        vec![reads("in", Pattern::Request)],
        Vec::new(),
    );
    let mut peer = server.accept(INFO).await;
    let sid = peer.subscribed("a.>").await;
    peer.write(&server::message("a.b", &sid, Some("_INBOX.x"), b"ask"))
        .await;
    assert!(eventually(|| probe.held() == 1, PATIENCE).await);
    drop(peer);
    let lost = || world.count_with(&BROKER_DISCONNECTS, &[("reason", "lost")]) == 1;
    assert!(eventually(lost, PATIENCE).await);
    probe.release_all();
    let answer = server.accept(INFO).await.published().await;
    assert_eq!(answer.subject.as_str(), "_INBOX.x");
    world.stop().await;
}

/// What waits for an answer hears at once that there is no connection, and not after its time. [nats 1]
#[tokio::test]
async fn nats_13_a_cut_ends_every_pending_request_at_once() {
    let server = Server::bind().await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let sink = RouteEnd::new(route("out", Pattern::Reply), Table::new("reply = 'first'"));
    let world = start(&server, &fabric, Vec::new(), vec![sink]);
    let mut peer = server.accept(INFO).await;
    let far = Instant::now() + Duration::from_secs(60);
    let settled = out.request(envelope("who"), far);
    while !matches!(peer.next().await, ClientOp::Publish(asked) if asked.subject.as_str() == "who")
    {
    }
    let cut = Instant::now();
    drop(peer);
    assert_eq!(
        timeout(PATIENCE, settled).await.unwrap(),
        Outcome::Indeterminate
    );
    assert!(
        cut.elapsed() < Duration::from_secs(5),
        "{:?}",
        cut.elapsed()
    );
    world.stop().await;
}

/// Whatever answers at an address, it ends that dial and nothing else.
#[tokio::test]
async fn nats_14_a_first_line_that_is_no_greeting_ends_one_dial() {
    let server = Server::bind().await;
    let fabric = MemoryFabric::new();
    let _probe = fabric.add_ingress("in", Outcome::Receipt);
    let source = reads("in", Pattern::Push);
    let world = start(&server, &fabric, vec![source], Vec::new());
    for line in [&b"-ERR\r\n"[..], b"HTTP/1.1 400 Bad Request\r\n\r\n"] {
        server.say_and_leave(line).await;
    }
    let mut peer = server.accept(INFO).await;
    peer.subscribed("a.>").await;
    world.stop().await;
}

/// Not written is not delivered: a message is settled when the server has read it, and unknown when it went away before.
#[tokio::test]
async fn nats_18_3_a_message_is_reported_when_the_server_has_read_it() {
    let server = Server::bind().await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let sink = RouteEnd::new(route("out", Pattern::Pull), Table::default());
    let world = start(&server, &fabric, Vec::new(), vec![sink]);
    let mut peer = server.accept(INFO).await;
    let settled = out.push(envelope("a"));
    while !matches!(peer.next().await, ClientOp::Publish(got) if got.subject.as_str() == "a") {}
    drop(peer);
    assert_eq!(
        timeout(PATIENCE, settled).await.unwrap(),
        Outcome::Indeterminate
    );
    let mut peer = server.accept(INFO).await;
    let settled = out.push(envelope("a"));
    while !matches!(peer.next().await, ClientOp::Publish(got) if got.subject.as_str() == "a") {}
    let _serves = peer.serve_in_background();
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Receipt);
    world.stop().await;
}

/// The server's error comes before its `PONG`, so only the denied message fails.
#[tokio::test]
async fn denied_publish_fails_alone() {
    let server = Server::bind().await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let sink = RouteEnd::new(route("out", Pattern::Pull), Table::default());
    let world = start(&server, &fabric, Vec::new(), vec![sink]);
    let outcomes = ["a", "b", "a"].map(|subject| out.push(envelope(subject)));
    let mut peer = server.accept(INFO).await;
    peer.published().await;
    let denial = r#"Permissions Violation for Publish to "b""#;
    peer.say(&ServerOp::Error(denial.into())).await;
    let _serves = peer.serve_in_background();
    let denied = Outcome::Dropped(DropCause::NotAuthorized);
    let outcomes = timeout(PATIENCE, futures_util::future::join_all(outcomes)).await;
    assert_eq!(
        outcomes.unwrap(),
        [Outcome::Receipt, denied, Outcome::Receipt]
    );
    world.stop().await;
}
