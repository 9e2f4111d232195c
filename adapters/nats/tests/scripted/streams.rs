//! Publishing to a stream that refuses, hangs or does not answer, on a route that retries.

use std::time::Duration;

use tokio::time::timeout;
use weida_bridge::engine::RouteSettings;
use weida_bridge::{AckOn, DeliveryClass, Fabric, MemoryFabric, Pattern, Route, SourceHandle};
use weida_nats::codec::HeaderBlock;
use weida_testkit::nats_wire::{Publish, ServerOp};

use weida_testkit::eventually;

use crate::server::{INFO, PATIENCE, Peer, Server};
use crate::support::{RouteEnd, Running, Table, spec};
use crate::{broker_of, envelope, route};

const STORED: &str = r#"{"stream":"S","seq":1}"#;
const FULL: &str =
    r#"{"error":{"code":503,"err_code":10077,"description":"maximum messages exceeded"}}"#;
const UNLIMITED: &str = r#"{"config":{"discard":"old"}}"#;
const NO_ROOM: &str = r#"{"config":{"discard":"new","max_msgs":9},"state":{"messages":9}}"#;
const STARTING: &str =
    r#"{"error":{"code":503,"err_code":10008,"description":"temporarily unavailable"}}"#;
const SHORT: Duration = Duration::from_millis(100);

/// Starts a route to stream `S` with messages to `subjects`, whose payloads count from 0.
fn start(
    server: &Server,
    subjects: &[&str],
    broker_keys: &str,
) -> (Running, MemoryFabric, SourceHandle) {
    let fabric = MemoryFabric::new();
    fabric.add_route("out", RouteSettings::default());
    fabric.keep_letters();
    let mut source = fabric.source(&"out".into()).unwrap();
    for (number, subject) in subjects.iter().enumerate() {
        let mut message = envelope(subject);
        message.payload = number.to_string().into();
        source.push(None, message);
    }
    let route = Route {
        delivery: DeliveryClass::AtLeastOnce,
        ack_on: AckOn::Accepted,
        ..route("out", Pattern::Pull)
    };
    let sinks = vec![RouteEnd::new(route, Table::new("expect_stream = 'S'"))];
    let broker = broker_of(server)
        .with("reconnect.max = '200ms'")
        .with(broker_keys);
    let world = Running::start(
        &spec(&broker, Vec::new(), sinks, Duration::from_secs(1)),
        &fabric,
    );
    (world, fabric, source)
}

/// Returns the next publish to the stream, and answers requests for its state with `info`.
async fn next(peer: &mut Peer, info: &str) -> Publish {
    loop {
        let publish = peer.published().await;
        if publish.subject.as_str() != "$JS.API.STREAM.INFO.S" {
            return publish;
        }
        peer.reply(&publish, info).await;
    }
}

fn id(publish: &Publish) -> String {
    let block = HeaderBlock::parse(publish.headers.as_ref().unwrap()).unwrap();
    block.headers.get("Nats-Msg-Id").unwrap().to_owned()
}

async fn all_delivered(fabric: &MemoryFabric, messages: u64) {
    let counters = || fabric.counters("out");
    assert!(
        eventually(|| counters().delivered == messages, PATIENCE).await,
        "{:?}",
        counters()
    );
    assert_eq!(counters().indeterminate, 0, "nothing counted toward poison");
}

#[tokio::test]
async fn messages_of_one_key_are_pipelined() {
    let server = Server::bind().await;
    let (world, fabric, mut source) = start(&server, &["a"; 100], "");
    source.acks(&mut Vec::new()).await;
    let mut peer = server.accept(INFO).await;
    let mut unanswered = Vec::new();
    for number in 0..100 {
        let publish = next(&mut peer, UNLIMITED).await;
        assert_eq!(publish.payload, number.to_string());
        unanswered.push(publish);
    }
    for publish in &unanswered {
        peer.reply(publish, STORED).await;
    }
    all_delivered(&fabric, 100).await;
    world.stop().await;
}

#[tokio::test]
async fn message_refused_by_a_full_stream_is_not_overtaken() {
    let server = Server::bind().await;
    let (world, fabric, mut source) = start(&server, &["a", "a", "b"], "");
    source.acks(&mut Vec::new()).await;
    let mut peer = server.accept(INFO).await;
    let first = next(&mut peer, NO_ROOM).await;
    let other_key = next(&mut peer, NO_ROOM).await;
    assert_eq!([&first.payload, &other_key.payload], ["0", "2"]);
    peer.reply(&other_key, STORED).await;
    peer.reply(&first, FULL).await;
    for payload in ["0", "1"] {
        let publish = next(&mut peer, NO_ROOM).await;
        assert_eq!(publish.payload, payload);
        peer.reply(&publish, STORED).await;
    }
    all_delivered(&fabric, 3).await;
    world.stop().await;
}

/// More often than it would take to make a poison message.
#[tokio::test]
async fn unanswered_publish_is_resent_with_the_same_id() {
    let server = Server::bind().await;
    let (world, fabric, mut source) = start(&server, &["a"], "nats.answer_timeout = '500ms'");
    source.acks(&mut Vec::new()).await;
    let mut peer = server.accept(INFO).await;
    let mut last = next(&mut peer, UNLIMITED).await;
    for _ in 0..5 {
        let again = next(&mut peer, UNLIMITED).await;
        assert_eq!(id(&again), id(&last));
        last = again;
    }
    peer.reply(&last, STORED).await;
    all_delivered(&fabric, 1).await;
    world.stop().await;
}

#[tokio::test]
async fn hanging_server_gets_one_copy_per_connection_and_poisons_nothing() {
    let server = Server::bind().await;
    let (world, fabric, mut source) = start(&server, &["a"], "nats.ping_interval = '100ms'");
    source.acks(&mut Vec::new()).await;
    for _ in 0..5 {
        let mut peer = server.accept(INFO).await;
        next(&mut peer, UNLIMITED).await;
        let rest = timeout(PATIENCE, peer.read_to_end()).await.unwrap();
        assert!(!rest.contains("PUB a"), "{rest}");
    }
    let mut peer = server.accept(INFO).await;
    let publish = next(&mut peer, UNLIMITED).await;
    peer.reply(&publish, STORED).await;
    all_delivered(&fabric, 1).await;
    world.stop().await;
}

#[tokio::test]
async fn restarted_server_gets_the_unanswered_messages_in_order() {
    let server = Server::bind().await;
    let (world, fabric, mut source) = start(&server, &["a"; 4], "");
    source.acks(&mut Vec::new()).await;
    let mut peer = server.accept(INFO).await;
    let mut ids = Vec::new();
    for _ in 0..4 {
        ids.push(id(&next(&mut peer, UNLIMITED).await));
    }
    drop(peer);
    // A stream that is still starting could lose one message and store the next.
    let mut peer = server.accept(INFO).await;
    let first = next(&mut peer, STARTING).await;
    assert!(timeout(SHORT, next(&mut peer, STARTING)).await.is_err());
    peer.reply(&first, STORED).await;
    let mut resent = vec![id(&first)];
    for _ in 1..4 {
        let publish = next(&mut peer, UNLIMITED).await;
        peer.reply(&publish, STORED).await;
        resent.push(id(&publish));
    }
    assert_eq!(resent, ids);
    assert!(eventually(|| fabric.counters("out").delivered == 4, PATIENCE).await);
    world.stop().await;
}

#[tokio::test]
async fn poison_and_denied_messages_are_dead_lettered_and_the_rest_arrive_in_order() {
    let server = Server::bind().await;
    let subjects = ["a", "poison", "a", "denied", "a", "denied", "a"];
    let (world, fabric, mut source) = start(&server, &subjects, "");
    source.acks(&mut Vec::new()).await;
    let mut stored = Vec::new();
    let serve = async {
        let mut peer = server.accept(INFO).await;
        loop {
            let publish = next(&mut peer, UNLIMITED).await;
            match publish.subject.as_str() {
                "poison" => {
                    drop(peer);
                    peer = server.accept(INFO).await;
                }
                "denied" => {
                    let denial = r#"Permissions Violation for Publish to "denied""#;
                    peer.say(&ServerOp::Error(denial.into())).await;
                }
                _ => {
                    peer.reply(&publish, STORED).await;
                    if !stored.contains(&publish.payload) {
                        stored.push(publish.payload);
                    }
                }
            }
        }
    };
    let is_done = || {
        let counters = fabric.counters("out");
        (counters.delivered, counters.dead_lettered.total()) == (4, 3)
    };
    tokio::select! {
        () = serve => {}
        is_done = eventually(is_done, PATIENCE) => assert!(is_done, "{:?}", fabric.counters("out")),
    }
    assert_eq!(stored, ["0", "2", "4", "6"]);
    world.stop().await;
}
