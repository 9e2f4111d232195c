//! Tests of the adapter against a scripted server.

mod server;
mod streams;

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use weida_engine::engine::{Overflow, OwnKeys, RouteSettings, Unroutable};
use weida_engine::metrics::BROKER_DISCONNECTS;
use weida_engine::{
    AckOn, DeliveryClass, DropCause, Envelope, Guarantee, MemoryRouteTable, Outcome, Pattern,
    Route, RouteId, Template, Topic, WEIDA, WriterKeys,
};
use weida_nats::NATS;
use weida_nats::metrics::{LAME_DUCK, NO_REPLY_SUBJECT, SERVER_ERRORS, SLOW_CONSUMER};
use weida_testkit::eventually;
use weida_testkit::nats_wire::{ClientOp, Json, ServerOp};

use crate::support::{RunningAdapter, Table, TestEndpoint, spec};
use server::{INFO, ScriptedServer, TIMEOUT};

fn route(id: &str, pattern: Pattern) -> Route {
    let syntax = match pattern {
        Pattern::Push | Pattern::Publish | Pattern::Request => WEIDA,
        _ => NATS,
    };
    Route {
        is_request: matches!(pattern, Pattern::Request | Pattern::Reply),
        ack_on: match pattern {
            Pattern::Request | Pattern::Reply => AckOn::Reply,
            _ => AckOn::Receipt,
        },
        timeout: Some(Duration::from_secs(60)),
        ..Route::new(RouteId::new(id), Template::identity(&syntax))
    }
    .with_delivery(DeliveryClass::AtMostOnce)
}

fn subject_source(id: &str, pattern: Pattern) -> TestEndpoint {
    TestEndpoint::new(route(id, pattern), Table::new("subject = 'a.>'"))
}

fn envelope(topic: &str) -> Envelope {
    let topic = Topic::new(&WEIDA, topic);
    Envelope::new(topic, Bytes::from("x"), Instant::now())
}

fn broker_config(server: &ScriptedServer) -> Table {
    Table::new(&format!("url = '{}'", server.url()))
}

fn start(
    server: &ScriptedServer,
    route_table: &MemoryRouteTable,
    sources: Vec<TestEndpoint>,
    sinks: Vec<TestEndpoint>,
) -> RunningAdapter {
    let broker = broker_config(server).with("nats.answer_timeout = '30s'");
    RunningAdapter::start(
        &spec(&broker, sources, sinks, Duration::from_millis(200)),
        route_table,
    )
}

/// The server delivers a message once for each subscription that matches it.
#[tokio::test]
async fn message_matching_two_subjects_is_forwarded_once() {
    let server = ScriptedServer::bind().await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let from = Table::new("subject = ['a.*.c', 'a.b.*', 'a.b.c']");
    let source = TestEndpoint::new(route("in", Pattern::Push), from);
    let fixture = start(&server, &route_table, vec![source], Vec::new());
    let mut peer = server.accept(INFO).await;
    let ClientOp::Subscribe { sid: first, .. } = peer.next().await else {
        panic!("expected a subscription");
    };
    let second = peer.wait_for_subscription("a.b.*").await;
    for (subject, sid) in [("a.b.c", &second), ("a.b.c", &first), ("a.b.d", &second)] {
        peer.write(&server::message(subject, sid, None, b"x")).await;
    }
    let _server_task = peer.serve_in_background();
    for subject in ["a.b.c", "a.b.d"] {
        let received = timeout(TIMEOUT, probe.next()).await.unwrap();
        assert_eq!(received.topic.as_str(), subject);
    }
    fixture.stop().await;
}

#[tokio::test]
async fn large_info_unknown_errors_and_split_messages_are_tolerated() {
    let server = ScriptedServer::bind().await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let fixture = start(
        &server,
        &route_table,
        vec![subject_source("in", Pattern::Push)],
        Vec::new(),
    );
    let urls: Vec<_> = (0..50_000)
        .map(|n| format!("\"10.0.{}.{}:4222\"", n / 250, n % 250))
        .collect();
    let info = INFO.replace('}', &format!(r#","connect_urls":[{}]}}"#, urls.join(",")));
    let mut peer = server.accept(&info).await;
    let sid = peer.wait_for_subscription("a.>").await;
    peer.send(&ServerOp::Error("Something New".into())).await;
    let info = Json::new(INFO.replace('}', r#","ldm":true}"#)).unwrap();
    // The message arrives in small chunks.
    let message = server::message("a.b", &sid, None, b"hello");
    for chunk in message.chunks(3) {
        peer.write(chunk).await;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(
        timeout(TIMEOUT, probe.next()).await.unwrap().payload,
        "hello"
    );
    assert!(eventually(|| fixture.count(&SERVER_ERRORS) == 1, TIMEOUT).await);
    peer.send(&ServerOp::Info(info)).await;
    assert!(eventually(|| fixture.count(&LAME_DUCK) == 1, TIMEOUT).await);
    fixture.stop().await;
}

#[tokio::test]
async fn every_dropped_message_of_a_burst_is_counted() {
    const MESSAGES: u64 = 100_000;
    let server = ScriptedServer::bind().await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.stall();
    let source = subject_source("in", Pattern::Push);
    let fixture = start(&server, &route_table, vec![source], Vec::new());
    let mut peer = server.accept(INFO).await;
    let sid = peer.wait_for_subscription("a.>").await;
    let one = server::message("a.b", &sid, None, b"x");
    peer.write_without_yielding(&one.repeat(MESSAGES as usize));
    let _server_task = peer.serve_in_background();
    let lost = || probe.route().counters().dropped.of(DropCause::QueueFull);
    assert!(
        eventually(|| lost() == MESSAGES - 8192, TIMEOUT).await,
        "{}",
        lost()
    );
    probe.resume();
    assert!(eventually(|| probe.seen() == 8192, TIMEOUT).await);
    assert_eq!(fixture.count(&SLOW_CONSUMER), lost());
    fixture.stop().await;
}

#[tokio::test]
async fn burst_waits_for_the_spool_of_a_route_that_spills() {
    const MESSAGES: u64 = 200;
    let server = ScriptedServer::bind().await;
    let route_table = MemoryRouteTable::new();
    let settings = RouteSettings {
        overflow: Overflow::Spill,
        spool: weida_engine::engine::SpoolPlan::SPILL,
        plan: weida_engine::DeliveryPlan::AtLeastOnce(weida_engine::Keeps::All),
        buffer_bytes: 10_000,
        window_bytes: 10_000,
        ..RouteSettings::default()
    };
    let route = route_table.add_route("in", settings);
    let source = subject_source("in", Pattern::Push);
    let fixture = start(&server, &route_table, vec![source], Vec::new());
    let mut peer = server.accept(INFO).await;
    let sid = peer.wait_for_subscription("a.>").await;
    let one = server::message("a.b", &sid, None, &[b'x'; 5000]);
    peer.write(&one.repeat(MESSAGES as usize)).await;
    let _server_task = peer.serve_in_background();
    assert!(eventually(|| route.counters().received == MESSAGES, TIMEOUT).await);
    assert_eq!(route.counters().dropped.total(), 0);
    fixture.stop().await;
}

#[tokio::test]
async fn sole_server_in_lame_duck_mode_is_used_until_it_closes() {
    let server = ScriptedServer::bind().await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let fixture = start(
        &server,
        &route_table,
        vec![subject_source("in", Pattern::Push)],
        Vec::new(),
    );
    let mut peer = server.accept(INFO).await;
    let sid = peer.wait_for_subscription("a.>").await;
    let info = Json::new(INFO.replace('}', r#","ldm":true}"#)).unwrap();
    peer.send(&ServerOp::Info(info)).await;
    assert!(eventually(|| fixture.count(&LAME_DUCK) == 1, TIMEOUT).await);
    peer.write(&server::message("a.b", &sid, None, b"still"))
        .await;
    assert_eq!(
        timeout(TIMEOUT, probe.next()).await.unwrap().payload,
        "still"
    );
    drop(peer);
    let mut peer = server.accept(INFO).await;
    peer.wait_for_subscription("a.>").await;
    fixture.stop().await;
}

/// A reply to a JetStream acknowledgement subject would acknowledge another client's message.
#[tokio::test]
async fn system_and_excluded_reply_subjects_get_no_reply() {
    let mut source = subject_source("in", Pattern::Request);
    source.spec.route.replies.prefixes = vec!["_INBOX.".into(), "$".into()];
    let server = ScriptedServer::bind().await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Refused(weida_engine::Refusal::Rejected));
    let fixture = start(&server, &route_table, vec![source], Vec::new());
    let mut peer = server.accept(INFO).await;
    let sid = peer.wait_for_subscription("a.>").await;
    let reply_subject = "$JS.ACK.ORDERS.other.1.1.1.1700000000000000000.0";
    for reply_subject in [
        reply_subject,
        "$KV.cfg.key",
        "$SYS.REQ.SERVER.PING",
        "cmd.7",
    ] {
        peer.write(&server::message(
            "a.b",
            &sid,
            Some(reply_subject),
            b"not ours",
        ))
        .await;
    }
    peer.write(&server::message("a.b", &sid, Some("_INBOX.x"), b"ask"))
        .await;
    let ClientOp::Publish(reply) = peer.next().await else {
        panic!("expected a reply")
    };
    assert_eq!(
        reply.subject.as_str(),
        "_INBOX.x",
        "the first publish is the reply to the valid request"
    );
    assert_eq!((probe.seen(), fixture.count(&NO_REPLY_SUBJECT)), (1, 4));
    fixture.stop().await;
}

#[tokio::test]
async fn request_route_takes_an_event_but_not_a_reply() {
    let server = ScriptedServer::bind().await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut source = TestEndpoint::new(route("in", Pattern::Request), Table::new("subject = '>'"));
    source.spec.route.replies.prefixes = vec!["a.inbox.".into()];
    let fixture = start(&server, &route_table, vec![source], Vec::new());
    let mut peer = server.accept(INFO).await;
    let sid = peer.wait_for_subscription(">").await;
    for subject in ["_INBOX.x", "a.inbox.7", "a.b"] {
        peer.write(&server::message(subject, &sid, None, b"x"))
            .await;
    }
    let _server_task = peer.serve_in_background();
    let event = timeout(TIMEOUT, probe.next()).await.unwrap();
    assert_eq!((event.topic.as_str(), event.is_one_way), ("a.b", true));
    fixture.stop().await;
}

/// The requester's inbox remains valid when the gateway reconnects.
#[tokio::test]
async fn reply_is_sent_after_a_reconnect() {
    let server = ScriptedServer::bind().await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Reply(Box::default()));
    probe.hold();
    let fixture = start(
        &server,
        &route_table,
        vec![subject_source("in", Pattern::Request)],
        Vec::new(),
    );
    let mut peer = server.accept(INFO).await;
    let sid = peer.wait_for_subscription("a.>").await;
    peer.write(&server::message("a.b", &sid, Some("_INBOX.x"), b"ask"))
        .await;
    assert!(eventually(|| probe.held() == 1, TIMEOUT).await);
    drop(peer);
    let lost = || fixture.count_with(&BROKER_DISCONNECTS, &[("reason", "lost")]) == 1;
    assert!(eventually(lost, TIMEOUT).await);
    probe.release_all();
    let reply = server.accept(INFO).await.wait_for_publish().await;
    assert_eq!(reply.subject.as_str(), "_INBOX.x");
    fixture.stop().await;
}

#[tokio::test]
async fn disconnect_fails_pending_requests_immediately() {
    let server = ScriptedServer::bind().await;
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let sink = TestEndpoint::new(route("out", Pattern::Reply), Table::new("reply = 'first'"));
    let fixture = start(&server, &route_table, Vec::new(), vec![sink]);
    let mut peer = server.accept(INFO).await;
    let deadline = Instant::now() + Duration::from_secs(60);
    let outcome = out.request(envelope("who"), deadline);
    while peer.wait_for_publish().await.subject != "who" {}
    let closed_at = Instant::now();
    drop(peer);
    assert_eq!(
        timeout(TIMEOUT, outcome).await.unwrap(),
        Outcome::Indeterminate
    );
    assert!(
        closed_at.elapsed() < Duration::from_secs(5),
        "{:?}",
        closed_at.elapsed()
    );
    fixture.stop().await;
}

#[tokio::test]
async fn invalid_greeting_fails_only_that_attempt() {
    let server = ScriptedServer::bind().await;
    let route_table = MemoryRouteTable::new();
    let _probe = route_table.add_ingress("in", Outcome::Receipt);
    let source = subject_source("in", Pattern::Push);
    let fixture = start(&server, &route_table, vec![source], Vec::new());
    for line in [&b"-ERR\r\n"[..], b"HTTP/1.1 400 Bad Request\r\n\r\n"] {
        server.write_and_close(line).await;
    }
    let mut peer = server.accept(INFO).await;
    peer.wait_for_subscription("a.>").await;
    fixture.stop().await;
}

/// A broker without routes connects through async-nats.
#[tokio::test]
async fn invalid_greeting_does_not_panic_the_library() {
    let server = ScriptedServer::bind().await;
    let fixture = start(&server, &MemoryRouteTable::new(), Vec::new(), Vec::new());
    for line in ["-ERR\r\n", &format!("MSG a 1 {}\r\n", usize::MAX)] {
        server.write_and_close(line.as_bytes()).await;
    }
    server.accept(INFO).await;
    fixture.stop().await;
}

/// If the connection ends before the server's `PONG`, the outcome is indeterminate.
#[tokio::test]
async fn publish_completes_when_the_server_has_read_it() {
    let server = ScriptedServer::bind().await;
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let sink = TestEndpoint::new(route("out", Pattern::Pull), Table::default());
    let fixture = start(&server, &route_table, Vec::new(), vec![sink]);
    let mut peer = server.accept(INFO).await;
    let outcome = out.push(envelope("a"));
    while peer.wait_for_publish().await.subject != "a" {}
    drop(peer);
    assert_eq!(
        timeout(TIMEOUT, outcome).await.unwrap(),
        Outcome::Indeterminate
    );
    let mut peer = server.accept(INFO).await;
    let outcome = out.push(envelope("a"));
    while peer.wait_for_publish().await.subject != "a" {}
    let _server_task = peer.serve_in_background();
    assert_eq!(timeout(TIMEOUT, outcome).await.unwrap(), Outcome::Receipt);
    fixture.stop().await;
}

/// The server's error comes before its `PONG`, so only the denied message fails.
#[tokio::test]
async fn denied_publish_does_not_fail_other_messages() {
    let server = ScriptedServer::bind().await;
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let sink = TestEndpoint::new(route("out", Pattern::Pull), Table::default());
    let fixture = start(&server, &route_table, Vec::new(), vec![sink]);
    let outcomes = ["a", "b", "a"].map(|subject| out.push(envelope(subject)));
    let mut peer = server.accept(INFO).await;
    peer.wait_for_publish().await;
    let denial = r#"Permissions Violation for Publish to "b""#;
    peer.send(&ServerOp::Error(denial.into())).await;
    let _server_task = peer.serve_in_background();
    let denied = Outcome::Dropped(DropCause::NotAuthorized);
    let outcomes = timeout(TIMEOUT, futures_util::future::join_all(outcomes)).await;
    assert_eq!(
        outcomes.unwrap(),
        [Outcome::Receipt, denied, Outcome::Receipt]
    );
    fixture.stop().await;
}

#[tokio::test]
async fn message_of_a_former_writer_waits_for_a_subscriber() {
    let server = ScriptedServer::bind().await;
    let mut sink = TestEndpoint::new(route("out", Pattern::Pull), Table::new(""));
    let settings = &mut sink.spec.settings;
    settings.own_keys = OwnKeys::NONE;
    let route_table = MemoryRouteTable::new();
    route_table.add_route("out", settings.clone());
    let mut source = route_table.context().source(&"out".into()).unwrap();
    let mut stored = envelope("stored");
    stored.terms.guarantee = Guarantee::AtLeastOnce;
    stored.terms.from_writer = Some(WriterKeys {
        on_unroutable: Some(Unroutable::Retry),
        ..WriterKeys::default()
    });
    source.push(None, envelope("live"));
    source.push(None, stored);
    source.acks(&mut Vec::new()).await;
    let _fixture = start(&server, &route_table, Vec::new(), vec![sink]);
    let mut peer = server.accept(INFO).await;
    let live = peer.wait_for_publish().await;
    assert!(live.subject.as_str() == "live" && live.reply.is_none());
    for _ in 0..2 {
        let publish = peer.wait_for_publish().await;
        assert_eq!(publish.subject.as_str(), "stored");
        peer.reply_no_responders(&publish).await;
    }
}
