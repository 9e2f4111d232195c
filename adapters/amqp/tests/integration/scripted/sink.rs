//! Tests of the AMQP 0-9-1 exchange sink, behind a route that retries and stores dead letters.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::JoinSet;
use tokio::time::timeout;
use weida_engine::adapter::status::BrokerState;
use weida_engine::config::{Size, Time};
use weida_engine::{AckAction, DropCause, Envelope, MemoryRouteTable, SourceHandle};
use weida_testkit::eventually;

use crate::scripted::broker::{
    ACK, BLOCKED, CHANNEL_CLOSE, CLOSE, Message, NACK, Peer, SELECT, UNBLOCKED,
};
use crate::scripted::harness::{Harness, QUIET_PERIOD, TIMEOUT, message, push_all};

pub(crate) async fn assert_all_acknowledged(source: &mut SourceHandle) {
    let mut acks = Vec::new();
    while source.outstanding() > 0 {
        timeout(TIMEOUT, source.acks(&mut acks)).await.unwrap();
    }
    let is_acknowledged = acks.iter().all(|ack| ack.action == AckAction::Acknowledge);
    assert!(is_acknowledged, "{acks:?}");
}

fn numbers(count: usize) -> impl Iterator<Item = Envelope> {
    (0..count).map(|number| message("a", &number.to_string()))
}

fn dead_letters(harness: &Harness) -> Vec<(String, DropCause)> {
    let stored = harness.route_table.dead_letters().into_iter();
    let text = |envelope: Envelope| String::from_utf8(envelope.payload.to_vec()).unwrap();
    stored
        .map(|(envelope, cause)| (text(envelope), cause))
        .collect()
}

/// Acts like RabbitMQ until the route has finished: closes the channel for each message for which
/// `reject` returns an error, and confirms the others when the client pauses. Returns the bodies
/// that it accepted, including duplicates, and the number of channels that it closed.
async fn serve(
    peer: &mut Peer,
    source: &mut SourceHandle,
    reject: impl Fn(&Message) -> Option<(u16, String)>,
) -> (Vec<String>, usize) {
    let mut accepted = Vec::new();
    let mut closed = 0;
    let broker = async {
        let mut nth = 0;
        loop {
            let message = peer.next_message().await;
            if let Some((code, text)) = reject(&message) {
                peer.close_with(CHANNEL_CLOSE, code, &text).await;
                nth = 0;
                closed += 1;
                peer.wait_for_method(&[SELECT]).await;
                continue;
            }
            nth += 1;
            accepted.push(message.body);
            if peer.is_idle().await {
                peer.confirm(nth).await;
            }
        }
    };
    tokio::select! {
        () = assert_all_acknowledged(source) => {}
        () = broker => {}
    }
    (accepted, closed)
}

/// Sends 100 messages with the routing key `key(number)`, of which `reject` rejects every tenth.
/// Checks their outcomes, and returns the number of closed channels.
async fn reject_every_tenth(
    key: fn(usize) -> String,
    reject: fn(&Message) -> (u16, String),
    cause: DropCause,
) -> usize {
    let (mut harness, mut source) = Harness::with_sink(|_| {}).await;
    let mut peer = harness.next_peer().await;
    let body = |number: usize| format!("{number:02}{}", if number % 10 == 5 { "!" } else { "" });
    push_all(
        &mut source,
        (0..100).map(|number| message(&key(number), &body(number))),
    );
    let reject = |message: &Message| message.body.ends_with('!').then(|| reject(message));
    let (accepted, closed) = serve(&mut peer, &mut source, reject).await;

    let (bad, good): (Vec<_>, Vec<_>) = (0..100).map(body).partition(|body| body.ends_with('!'));
    let copies = accepted.len() - good.len();
    assert!(
        copies <= 5,
        "only messages before the first rejection are duplicated: {accepted:?}"
    );
    // The broker may have confirmed some of those five, so only the others are sent again.
    assert_eq!(accepted, [&good[..5], &good[5 - copies..]].concat());
    let expected: Vec<_> = bad.into_iter().map(|body| (body, cause)).collect();
    assert_eq!(dead_letters(&harness), expected);
    assert_eq!(harness.route_table.counters("r").indeterminate, 0);
    harness.shutdown(peer).await;
    closed
}

fn deny_topic(message: &Message) -> (u16, String) {
    let key = &message.routing_key;
    let text =
        format!("ACCESS_REFUSED - write access to topic '{key}' in exchange 'events' refused");
    (403, text)
}

#[tokio::test]
async fn denied_routing_key_is_dead_lettered_without_resending_it() {
    let key = |number| if number % 10 == 5 { "no" } else { "ok" }.to_owned();
    let closed = reject_every_tenth(key, deny_topic, DropCause::NotAuthorized).await;
    assert!(closed < 10, "{closed}");
}

#[tokio::test]
async fn many_denied_routing_keys_do_not_block_other_messages() {
    let key = |number| format!("key.{number}");
    assert_eq!(
        reject_every_tenth(key, deny_topic, DropCause::NotAuthorized).await,
        10
    );
}

#[tokio::test]
async fn message_that_is_too_large_for_the_broker_is_found_by_its_size() {
    let reject = |_: &Message| {
        (
            406,
            "message size 3 is larger than configured max size 2".to_owned(),
        )
    };
    assert_eq!(
        reject_every_tenth(|_| "a".to_owned(), reject, DropCause::TooLarge).await,
        10
    );
}

#[tokio::test]
async fn message_that_the_error_does_not_identify_is_found_by_sending_it_alone() {
    let reject = |_: &Message| (406, "PRECONDITION_FAILED - invalid expiration".to_owned());
    let cause = DropCause::RefusedByDestination;
    assert_eq!(
        reject_every_tenth(|_| "a".to_owned(), reject, cause).await,
        11
    );
}

#[tokio::test]
async fn missing_or_forbidden_exchange_is_waited_for() {
    let (mut harness, mut source) = Harness::with_sink(|_| {}).await;
    let mut peer = harness.next_peer().await;
    push_all(&mut source, numbers(3));
    for (code, text) in [
        (404, "no exchange 'events'"),
        (403, "access to exchange 'events' refused"),
    ] {
        assert_eq!(peer.next_message().await.body, "0");
        peer.close_with(CHANNEL_CLOSE, code, text).await;
        harness.wait_for_reason(text).await;
        peer.wait_for_method(&[SELECT]).await;
    }
    assert_eq!(
        serve(&mut peer, &mut source, |_| None).await.0,
        ["0", "1", "2"]
    );
    assert_eq!(dead_letters(&harness), []);
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn nacked_messages_wait_and_keep_their_order() {
    let (mut harness, mut source) = Harness::with_sink(|_| {}).await;
    let mut peer = harness.next_peer().await;
    push_all(&mut source, numbers(3));
    for _ in 0..3 {
        peer.next_message().await;
    }
    peer.nack(3).await;
    harness.wait_for_reason("basic.nack").await;
    // More nacks than a message has attempts.
    let nacks = 4..24;
    for nth in nacks.clone() {
        assert_eq!(peer.next_message().await.body, "0");
        peer.nack(nth).await;
    }
    for (nth, body) in (nacks.end..).zip(["0", "1", "2"]) {
        assert_eq!(peer.next_message().await.body, body);
        peer.confirm(nth).await;
    }
    assert_all_acknowledged(&mut source).await;
    assert_eq!(dead_letters(&harness), []);
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn returned_message_waits_for_a_binding() {
    let (mut harness, mut source) = Harness::with_sink(|_| {}).await;
    let mut peer = harness.next_peer().await;
    push_all(&mut source, numbers(1));
    let first = peer.next_message().await;
    peer.return_message(&first).await;
    peer.confirm(1).await;
    harness
        .wait_for_reason("exchange \"events\" has no queue for routing key \"a\"")
        .await;
    assert_eq!(peer.next_message().await.body, "0");
    peer.confirm(2).await;
    assert_all_acknowledged(&mut source).await;
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn blocked_connection_does_not_cause_a_resend() {
    let (mut harness, mut source) = Harness::with_sink(|_| {}).await;
    let mut peer = harness.next_peer().await;
    push_all(&mut source, [message("a", "first")]);
    peer.next_message().await;
    peer.send_method(BLOCKED, b"\x0dlow on memory").await;
    harness
        .wait_for_reason("broker \"b\" has blocked publishing: low on memory")
        .await;
    push_all(&mut source, [message("a", "second")]);
    assert!(timeout(QUIET_PERIOD, peer.next_message()).await.is_err());
    peer.send_method(UNBLOCKED, &[]).await;
    assert_eq!(peer.next_message().await.body, "second");
    peer.confirm(2).await;
    assert_all_acknowledged(&mut source).await;
    harness.shutdown(peer).await;
}

/// The frame would close the connection, which other routes share.
#[tokio::test]
async fn headers_larger_than_a_frame_are_dead_lettered() {
    let (mut harness, mut source) =
        Harness::with_sink(|broker| broker.amqp.frame_max = Size::new(8192)).await;
    let mut peer = harness.next_peer().await;
    let with_header = |body, size| {
        let mut envelope = message("a", body);
        envelope.headers.push("message-id", "1").unwrap();
        envelope.headers.push("h", "x".repeat(size)).unwrap();
        envelope
    };
    // The frame has 36 other bytes.
    push_all(
        &mut source,
        [
            with_header("large", 8192 - 35),
            with_header("fits", 8192 - 36),
        ],
    );
    assert_eq!(serve(&mut peer, &mut source, |_| None).await.0, ["fits"]);
    assert_eq!(
        dead_letters(&harness),
        [("large".to_owned(), DropCause::HeadersTooLarge)]
    );
    harness.shutdown(peer).await;
}

async fn assert_next_bodies(peer: &mut Peer, bodies: &[&str]) {
    for body in bodies {
        assert_eq!(peer.next_message().await.body, *body);
    }
}

async fn block_connection(harness: &Harness, peer: &mut Peer) {
    peer.send_method(BLOCKED, b"\x0dlow on memory").await;
    harness.wait_for_reason("has blocked publishing").await;
}

#[tokio::test]
async fn message_that_keeps_ending_the_connection_is_dead_lettered_alone() {
    let (mut harness, mut source) = Harness::with_sink(|_| {}).await;
    push_all(&mut source, numbers(3));
    for bodies in [&["0", "1", "2"][..], &["0", "1", "2"], &["0"], &["0"]] {
        assert_next_bodies(&mut harness.next_peer().await, bodies).await;
    }
    let mut peer = harness.next_peer().await;
    // The suspect is sent again if its backoff ends before the connection is open.
    while peer.next_message().await.body == "0" {
        drop(peer);
        peer = harness.next_peer().await;
    }
    peer.confirm(1).await;
    assert_next_bodies(&mut peer, &["0"]).await;
    drop(peer);
    let mut peer = harness.next_peer().await;
    let (accepted, _) = serve(&mut peer, &mut source, |_| None).await;
    assert_eq!(accepted.last().unwrap(), "2");
    let poison = ("0".to_owned(), DropCause::AttemptsExhausted);
    assert_eq!(dead_letters(&harness), [poison]);
    harness.shutdown(peer).await;
}

/// Closes the connection that carries the message `poison` once the message `slow` is in flight on
/// any connection. Confirms `slow` only after `poison` has been sent four times.
async fn serve_poison(
    mut peer: Peer,
    slow_in_flight: Arc<AtomicBool>,
    route_table: MemoryRouteTable,
) {
    let mut has_poison = false;
    let mut has_slow = false;
    while !(has_poison && slow_in_flight.load(Ordering::SeqCst)) {
        if !peer.is_idle().await {
            let is_poison = peer.next_message().await.body == "poison";
            has_poison |= is_poison;
            has_slow |= !is_poison;
            slow_in_flight.fetch_or(has_slow, Ordering::SeqCst);
        } else if has_slow && route_table.counters("r").duplicates_possible >= 3 {
            peer.confirm(1).await;
            peer.read_until(&[]).await;
            return;
        }
    }
    slow_in_flight.fetch_and(!has_slow, Ordering::SeqCst);
}

#[tokio::test]
async fn poison_message_does_not_dead_letter_messages_of_other_routes() {
    let (mut harness, [mut source, mut other]) = Harness::with_two_sinks().await;
    push_all(&mut source, [message("a", "poison")]);
    push_all(&mut other, [message("b", "slow")]);
    let slow_in_flight = Arc::default();
    let mut peers = JoinSet::new();
    let broker = async {
        loop {
            let peer = harness.next_peer().await;
            let route_table = harness.route_table.clone();
            peers.spawn(serve_poison(peer, Arc::clone(&slow_in_flight), route_table));
        }
    };
    tokio::select! {
        () = broker => {}
        () = assert_all_acknowledged(&mut other) => {}
    }
    assert_eq!(harness.route_table.counters("other").delivered, 1);
    assert_eq!(dead_letters(&harness), []);
}

#[tokio::test]
async fn route_returns_to_the_shared_connection_if_the_broker_allows_no_other() {
    let (mut harness, [mut source, _other]) = Harness::with_two_sinks().await;
    push_all(&mut source, numbers(1));
    assert_next_bodies(&mut harness.next_peer().await, &["0"]).await;
    assert_next_bodies(&mut harness.next_peer().await, &["0"]).await;
    // The two connections open in any order. The route's dedicated connection is the one that gets
    // the message.
    let mut shared = harness.next_peer().await;
    let mut dedicated = harness.next_peer().await;
    let find_dedicated = async {
        while dedicated.is_idle().await {
            std::mem::swap(&mut shared, &mut dedicated);
        }
    };
    timeout(TIMEOUT, find_dedicated).await.unwrap();
    assert_next_bodies(&mut dedicated, &["0"]).await;
    harness.rejects_connections.store(true, Ordering::SeqCst);
    drop(dedicated);
    assert_eq!(serve(&mut shared, &mut source, |_| None).await.0, ["0"]);
    assert_eq!(
        harness.metrics.status.snapshot().state,
        BrokerState::Running
    );
    harness.shutdown(shared).await;
}

/// A proxy or an operator may close a connection that a memory alarm has blocked.
#[tokio::test]
async fn disconnects_during_an_alarm_do_not_make_messages_poison() {
    let (mut harness, mut source) = Harness::with_sink(|_| {}).await;
    push_all(&mut source, numbers(2));
    for _ in 0..4 {
        let mut peer = harness.next_peer().await;
        assert_next_bodies(&mut peer, &["0"]).await;
        block_connection(&harness, &mut peer).await;
    }
    let mut peer = harness.next_peer().await;
    assert_eq!(serve(&mut peer, &mut source, |_| None).await.0, ["0", "1"]);
    assert_eq!(dead_letters(&harness), []);
    harness.shutdown(peer).await;
}

/// The broker closes for lack of resources, and the gateway closes for an operator.
#[tokio::test]
async fn closes_with_another_cause_do_not_make_messages_poison() {
    for code in [Some(506), None] {
        let (mut harness, mut source) = Harness::with_sink(|broker| {
            broker.common.reconnect.min = Time::new(1);
        })
        .await;
        push_all(&mut source, numbers(1));
        for _ in 0..4 {
            let mut peer = harness.next_peer().await;
            assert_next_bodies(&mut peer, &["0"]).await;
            match code {
                Some(code) => peer.close(CLOSE, code).await,
                None => harness.metrics.status.request_reconnect(),
            }
            timeout(TIMEOUT, peer.read_until(&[])).await.unwrap();
        }
        let mut peer = harness.next_peer().await;
        assert_eq!(serve(&mut peer, &mut source, |_| None).await.0, ["0"]);
        assert_eq!(dead_letters(&harness), []);
        harness.shutdown(peer).await;
    }
}

#[tokio::test]
async fn reload_during_an_alarm_resends_only_unconfirmed_messages_in_order() {
    let (mut harness, mut source) = Harness::with_sink(|_| {}).await;
    let mut old = harness.next_peer().await;
    push_all(&mut source, numbers(3));
    assert_next_bodies(&mut old, &["0", "1", "2"]).await;
    block_connection(&harness, &mut old).await;
    push_all(&mut source, [message("a", "3")]);
    let route_table = harness.route_table.clone();
    let confirm_one = async move {
        old.confirm(1).await;
        assert!(eventually(|| route_table.counters("r").delivered == 1, TIMEOUT).await);
    };
    let mut harness = harness.reload_sink(confirm_one).await;
    let mut peer = harness.next_peer().await;
    let (accepted, _) = serve(&mut peer, &mut source, |_| None).await;
    assert_eq!(accepted, ["1", "2", "3"]);
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn full_queue_does_not_block_other_routing_keys() {
    let (mut harness, mut source) = Harness::with_sink(|_| {}).await;
    let mut peer = harness.next_peer().await;
    let full = (0..300).map(|_| message("full", "x"));
    push_all(&mut source, full.chain([message("free", "x")]));
    let mut nth = 1;
    while peer.next_message().await.routing_key == "full" {
        assert!(nth < 300, "the other key is not sent");
        peer.respond(NACK, nth).await;
        nth += 1;
    }
    peer.respond(ACK, nth).await;
    assert!(eventually(|| harness.route_table.counters("r").delivered == 1, TIMEOUT).await);
    assert_eq!(dead_letters(&harness), []);
}

/// A headers exchange can route one message and return another with the same routing key.
#[tokio::test]
async fn returned_message_is_not_lost_to_another_with_the_same_id() {
    let (mut harness, mut source) = Harness::with_sink(|_| {}).await;
    let mut peer = harness.next_peer().await;
    let with_id = |mut envelope: Envelope| {
        envelope.headers.push("message-id", "1").unwrap();
        envelope
    };
    push_all(&mut source, numbers(2).map(with_id));
    peer.next_message().await;
    let second = peer.next_message().await;
    peer.return_message(&second).await;
    peer.respond(ACK, 1).await;
    // The sink cannot determine which one was returned.
    harness.wait_for_reason("basic.return").await;
    peer.respond(ACK, 2).await;
    for (nth, body) in [(3, "0"), (4, "1")] {
        assert_next_bodies(&mut peer, &[body]).await;
        peer.respond(ACK, nth).await;
    }
    assert_all_acknowledged(&mut source).await;
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn routing_key_above_255_bytes_is_dead_lettered_and_not_truncated() {
    let (mut harness, mut source) = Harness::with_sink(|_| {}).await;
    let mut peer = harness.next_peer().await;
    let sized = |size: usize| message(&"k".repeat(size), &size.to_string());
    push_all(&mut source, [256, 255].map(sized));
    assert_eq!(serve(&mut peer, &mut source, |_| None).await.0, ["255"]);
    let too_long = ("256".to_owned(), DropCause::NameTooLong);
    assert_eq!(dead_letters(&harness), [too_long]);
    harness.shutdown(peer).await;
}
