//! Tests of publishing to a stream that rejects, hangs or does not acknowledge, on a route that
//! retries.

use std::time::Duration;

use tokio::time::{Instant, timeout};
use weida_engine::engine::RouteSettings;
use weida_engine::{
    AckOn, DeliveryClass, MemoryRouteTable, Pattern, Route, RouteTable, SourceHandle,
};
use weida_nats::codec::HeaderBlock;
use weida_testkit::nats_wire::{Publish, ServerOp};

use weida_testkit::eventually;

use crate::scripted::server::{INFO, ScriptedServer, ServerConnection, TIMEOUT};
use crate::scripted::{broker_config, envelope, route};
use crate::support::{RunningAdapter, Table, TestEndpoint, spec};

const STORED_ACK: &str = r#"{"stream":"S","seq":1}"#;
const STREAM_FULL_ERROR: &str =
    r#"{"error":{"code":503,"err_code":10077,"description":"maximum messages exceeded"}}"#;
const UNLIMITED_INFO: &str = r#"{"config":{"discard":"old"}}"#;
const NO_CAPACITY_INFO: &str =
    r#"{"config":{"discard":"new","max_msgs":9},"state":{"messages":9}}"#;
const STARTING_ERROR: &str =
    r#"{"error":{"code":503,"err_code":10008,"description":"temporarily unavailable"}}"#;
const SHORT_TIMEOUT: Duration = Duration::from_millis(100);

/// Starts a route to stream `S` with messages to `subjects`, whose payloads count from 0.
fn start(
    server: &ScriptedServer,
    subjects: &[&str],
    broker_keys: &str,
) -> (RunningAdapter, MemoryRouteTable, SourceHandle) {
    let route_table = MemoryRouteTable::new();
    let settings = RouteSettings {
        backoff: (Duration::from_millis(100), Duration::from_millis(200)),
        ..RouteSettings::default()
    };
    route_table.add_route("out", settings);
    route_table.store_dead_letters();
    let mut source = route_table.source(&"out".into()).unwrap();
    for (number, subject) in subjects.iter().enumerate() {
        let mut message = envelope(subject);
        message.payload = number.to_string().into();
        source.push(None, message);
    }
    let route = Route {
        plan: DeliveryClass::AtLeastOnce.into(),
        ack_on: AckOn::Accepted,
        ..route("out", Pattern::Pull)
    };
    let sinks = vec![TestEndpoint::new(route, Table::new("expect_stream = 'S'"))];
    let broker = broker_config(server)
        .with("reconnect.max = '200ms'")
        .with(broker_keys);
    let fixture = RunningAdapter::start(
        &spec(&broker, Vec::new(), sinks, Duration::from_millis(200)),
        &route_table,
    );
    (fixture, route_table, source)
}

/// Returns the next publish to the stream, and responds to requests for its state with `info`.
async fn next_publish(peer: &mut ServerConnection, info: &str) -> Publish {
    loop {
        let publish = peer.wait_for_publish().await;
        if publish.subject.as_str() != "$JS.API.STREAM.INFO.S" {
            return publish;
        }
        peer.reply(&publish, info).await;
    }
}

fn msg_id(publish: &Publish) -> String {
    let block = HeaderBlock::parse(publish.headers.as_ref().unwrap()).unwrap();
    block.headers.get("Nats-Msg-Id").unwrap().to_owned()
}

/// `unconfirmed` is the number of attempts that were in flight when their connection ended.
async fn wait_until_delivered(route_table: &MemoryRouteTable, messages: u64, unconfirmed: u64) {
    let counters = || route_table.counters("out");
    assert!(
        eventually(|| counters().delivered == messages, TIMEOUT).await,
        "{:?}",
        counters()
    );
    assert_eq!(counters().indeterminate, unconfirmed);
}

#[tokio::test]
async fn server_without_jetstream_is_named_as_the_cause() {
    let server = ScriptedServer::bind().await;
    let (_fixture, route_table, mut source) = start(&server, &["a"], "");
    source.acks(&mut Vec::new()).await;
    let mut peer = server.accept(INFO).await;
    let refuse_all = async {
        loop {
            let publish = peer.wait_for_publish().await;
            peer.reply_no_responders(&publish).await;
        }
    };
    let status = || route_table.route("out").status(Instant::now());
    let names_jetstream = || {
        let reason = status().reason;
        let remedy = reason.as_ref().and_then(|reason| reason.remedy());
        remedy.is_some_and(|remedy| remedy.starts_with("Enable JetStream"))
    };
    tokio::select! {
        () = refuse_all => {}
        is_named = eventually(names_jetstream, TIMEOUT) => assert!(is_named, "{:?}", status()),
    }
}

#[tokio::test]
async fn messages_of_one_key_are_pipelined() {
    let server = ScriptedServer::bind().await;
    let (fixture, route_table, mut source) = start(&server, &["a"; 100], "");
    source.acks(&mut Vec::new()).await;
    let mut peer = server.accept(INFO).await;
    let mut unacked = Vec::new();
    for number in 0..100 {
        let publish = next_publish(&mut peer, UNLIMITED_INFO).await;
        assert_eq!(publish.payload, number.to_string());
        unacked.push(publish);
    }
    for publish in &unacked {
        peer.reply(publish, STORED_ACK).await;
    }
    wait_until_delivered(&route_table, 100, 0).await;
    fixture.stop().await;
}

#[tokio::test]
async fn message_refused_by_a_full_stream_is_not_overtaken() {
    let server = ScriptedServer::bind().await;
    let (fixture, route_table, mut source) = start(&server, &["a", "a", "b"], "");
    source.acks(&mut Vec::new()).await;
    let mut peer = server.accept(INFO).await;
    let first = next_publish(&mut peer, NO_CAPACITY_INFO).await;
    let other_key = next_publish(&mut peer, NO_CAPACITY_INFO).await;
    assert_eq!([&first.payload, &other_key.payload], ["0", "2"]);
    peer.reply(&other_key, STORED_ACK).await;
    peer.reply(&first, STREAM_FULL_ERROR).await;
    for payload in ["0", "1"] {
        let publish = next_publish(&mut peer, NO_CAPACITY_INFO).await;
        assert_eq!(publish.payload, payload);
        peer.reply(&publish, STORED_ACK).await;
    }
    wait_until_delivered(&route_table, 3, 0).await;
    fixture.stop().await;
}

/// The publish is resent more times than the poison message threshold, and is still not
/// dead-lettered.
#[tokio::test]
async fn unacknowledged_publish_is_resent_with_the_same_id() {
    let server = ScriptedServer::bind().await;
    let (fixture, route_table, mut source) =
        start(&server, &["a"], "nats.answer_timeout = '200ms'");
    source.acks(&mut Vec::new()).await;
    let mut peer = server.accept(INFO).await;
    let mut last = next_publish(&mut peer, UNLIMITED_INFO).await;
    for _ in 0..5 {
        let resent = next_publish(&mut peer, UNLIMITED_INFO).await;
        assert_eq!(msg_id(&resent), msg_id(&last));
        last = resent;
    }
    peer.reply(&last, STORED_ACK).await;
    wait_until_delivered(&route_table, 1, 0).await;
    fixture.stop().await;
}

#[tokio::test]
async fn hanging_server_gets_one_copy_per_connection_and_message_is_not_dead_lettered() {
    let server = ScriptedServer::bind().await;
    let (fixture, route_table, mut source) = start(&server, &["a"], "nats.ping_interval = '100ms'");
    source.acks(&mut Vec::new()).await;
    for _ in 0..5 {
        let mut peer = server.accept(INFO).await;
        next_publish(&mut peer, UNLIMITED_INFO).await;
        let rest = timeout(TIMEOUT, peer.read_to_end()).await.unwrap();
        assert!(!rest.contains("PUB a"), "{rest}");
    }
    let mut peer = server.accept(INFO).await;
    let publish = next_publish(&mut peer, UNLIMITED_INFO).await;
    peer.reply(&publish, STORED_ACK).await;
    wait_until_delivered(&route_table, 1, 5).await;
    fixture.stop().await;
}

#[tokio::test]
async fn hanging_server_is_left_for_another_before_the_keepalive_expires() {
    let first = ScriptedServer::bind().await;
    let second = ScriptedServer::bind_another().await;
    let urls = format!("url = {:?}", [first.url(), second.url()]);
    let (fixture, route_table, mut source) = start(&first, &["a"], &urls);
    source.acks(&mut Vec::new()).await;
    let mut peer = first.accept(INFO).await;
    next_publish(&mut peer, UNLIMITED_INFO).await;
    let closed = timeout(Duration::from_secs(14), peer.read_to_end());
    closed.await.unwrap();
    let mut peer = second.accept(INFO).await;
    let publish = next_publish(&mut peer, UNLIMITED_INFO).await;
    peer.reply(&publish, STORED_ACK).await;
    wait_until_delivered(&route_table, 1, 1).await;
    fixture.stop().await;
}

#[tokio::test]
async fn restarted_server_gets_the_unacknowledged_messages_in_order() {
    let server = ScriptedServer::bind().await;
    let (fixture, route_table, mut source) = start(&server, &["a"; 4], "");
    source.acks(&mut Vec::new()).await;
    let mut peer = server.accept(INFO).await;
    let mut ids = Vec::new();
    for _ in 0..4 {
        ids.push(msg_id(&next_publish(&mut peer, UNLIMITED_INFO).await));
    }
    drop(peer);
    // A stream that is still starting could lose one message and store the next.
    let mut peer = server.accept(INFO).await;
    let first = next_publish(&mut peer, STARTING_ERROR).await;
    assert!(
        timeout(SHORT_TIMEOUT, next_publish(&mut peer, STARTING_ERROR))
            .await
            .is_err()
    );
    peer.reply(&first, STORED_ACK).await;
    let mut resent = vec![msg_id(&first)];
    for _ in 1..4 {
        let publish = next_publish(&mut peer, UNLIMITED_INFO).await;
        peer.reply(&publish, STORED_ACK).await;
        resent.push(msg_id(&publish));
    }
    assert_eq!(resent, ids);
    assert!(eventually(|| route_table.counters("out").delivered == 4, TIMEOUT).await);
    fixture.stop().await;
}

/// The server passes over the first message, stores the others, and acknowledges none. They are all
/// resent under their IDs, of which the stream knows all but the first.
async fn assert_newest_is_stored_last(is_connection_lost: bool) {
    let server = ScriptedServer::bind().await;
    let (fixture, route_table, mut source) =
        start(&server, &["a"; 3], "nats.answer_timeout = '200ms'");
    source.acks(&mut Vec::new()).await;
    let mut peer = server.accept(INFO).await;
    let mut stored = Vec::new();
    for _ in 0..3 {
        let publish = next_publish(&mut peer, UNLIMITED_INFO).await;
        stored.push((msg_id(&publish), publish.payload));
    }
    stored.remove(0);
    if is_connection_lost {
        drop(peer);
        peer = server.accept(INFO).await;
    }
    let serve = async {
        loop {
            let publish = next_publish(&mut peer, UNLIMITED_INFO).await;
            let known = stored.iter().position(|(id, _)| *id == msg_id(&publish));
            if known.is_none() {
                stored.push((msg_id(&publish), publish.payload.clone()));
            }
            let seq = known.map_or(stored.len(), |index| index + 1);
            let is_duplicate = known.is_some();
            let ack = format!(r#"{{"stream":"S","seq":{seq},"duplicate":{is_duplicate}}}"#);
            peer.reply(&publish, &ack).await;
        }
    };
    let is_done = || route_table.counters("out").delivered == 3;
    tokio::select! {
        () = serve => {}
        is_done = eventually(is_done, TIMEOUT) => assert!(is_done),
    }
    let payloads = Vec::from_iter(stored.iter().map(|(_, payload)| payload));
    assert_eq!(payloads, ["1", "2", "0", "1", "2"]);
    fixture.stop().await;
}

#[tokio::test]
async fn newest_message_is_stored_last_after_a_timeout() {
    assert_newest_is_stored_last(false).await;
}

#[tokio::test]
async fn newest_message_is_stored_last_after_a_lost_connection() {
    assert_newest_is_stored_last(true).await;
}

#[tokio::test]
async fn poison_and_denied_messages_are_dead_lettered_and_order_is_kept() {
    let server = ScriptedServer::bind().await;
    let subjects = ["a", "poison", "a", "denied", "a", "denied", "a"];
    let (fixture, route_table, mut source) = start(&server, &subjects, "");
    source.acks(&mut Vec::new()).await;
    let mut stored = Vec::new();
    let serve = async {
        let mut peer = server.accept(INFO).await;
        loop {
            let publish = next_publish(&mut peer, UNLIMITED_INFO).await;
            match publish.subject.as_str() {
                "poison" => {
                    drop(peer);
                    peer = server.accept(INFO).await;
                }
                "denied" => {
                    let denial = r#"Permissions Violation for Publish to "denied""#;
                    peer.send(&ServerOp::Error(denial.into())).await;
                }
                _ => {
                    peer.reply(&publish, STORED_ACK).await;
                    if !stored.contains(&publish.payload) {
                        stored.push(publish.payload);
                    }
                }
            }
        }
    };
    let is_done = || {
        let counters = route_table.counters("out");
        (counters.delivered, counters.dead_lettered.total()) == (4, 3)
    };
    tokio::select! {
        () = serve => {}
        is_done = eventually(is_done, TIMEOUT) => {
            assert!(is_done, "{:?}", route_table.counters("out"));
        }
    }
    assert_eq!(stored, ["0", "2", "4", "6"]);
    fixture.stop().await;
}
