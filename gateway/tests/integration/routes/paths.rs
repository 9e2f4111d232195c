//! Tests of routes that read a published path of their own gateway. The test itself plays the outer
//! sources and destinations. There is no store, so no reader spools.

use std::pin::pin;

use bytes::Bytes;
use futures_util::FutureExt as _;
use weida_engine::message::form::attach_query;
use weida_engine::message::identity::PRINCIPAL_HEADER;
use weida_engine::message::names::syntax::MQTT;
use weida_engine::metrics::RouteState;
use weida_engine::{DropCause, Envelope, Outcome, Refusal, Resent, SourceMode, Topic};
use weida_testkit::wait_for;

use crate::common::routes::{ANY_PEER, Peer, TestSink, TestTopology, message, with_timeout};

const WRITERS: &str = "
[[broker]]
name = 'far'
url = 'mqtt://127.0.0.1:2'
[[broker]]
name = 'rabbit'
url = 'amqp://127.0.0.1:3'
[[route]]
name = 'devices'
from = { listener = 'mqtt', topic = 'plant/#' }
to = { weida = '/plant' }
[[route]]
name = 'orders'
from = { broker = 'rabbit', queue = 'orders' }
to = { weida = '/plant' }
";

fn reader(name: &str, filter: &str, rest: &str) -> String {
    format!(
        "[[route]]\nname = '{name}'\nto = {{ broker = 'far' }}\n{rest}
         from = {{ weida = '/plant', pattern = 'subscribe', topic = '{filter}' }}\n"
    )
}

fn tables(readers: &[String]) -> String {
    format!("{ANY_PEER}{WRITERS}{}", readers.concat())
}

async fn with_two_readers(rest: &str) -> (TestTopology, TestSink, TestSink) {
    let readers = [reader("one", "#", ""), reader("other", "#", rest)];
    let gateway = TestTopology::start(&tables(&readers)).await;
    let one = gateway.sink("one");
    let other = gateway.sink("other");
    (gateway, one, other)
}

fn numbered(number: usize) -> Envelope {
    message("plant.7.temp", number.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_and_peers_get_what_their_filters_match() {
    let readers = [
        reader("all", "#", ""),
        reader("alarms", "plant.*.alarm", ""),
    ];
    let gateway = TestTopology::start(&tables(&readers)).await;
    let mut all = gateway.sink("all");
    let mut alarms = gateway.sink("alarms");
    let peer = Peer::new();
    let subscriber = peer.runtime.subscriber(peer.client_tls(&gateway));
    subscriber.connect(&gateway.url("/plant")).await.unwrap();
    subscriber.subscribe("#").await.unwrap();
    gateway.wait_for_subscriptions(1).await;

    let payload = Bytes::from(vec![7; 1000]);
    let mut alarm = message("plant.7.alarm", payload.clone());
    alarm.headers.push("unit", "bar").unwrap();
    alarm.headers.push(PRINCIPAL_HEADER, "user:ann").unwrap();
    let sent = gateway.offer("devices", [numbered(0), alarm.clone()]);
    assert_eq!(all.accept().await.topic.as_str(), "plant.7.temp");
    let copies = [all.accept().await, alarms.accept().await];
    assert_eq!(sent.await, [Outcome::Accepted, Outcome::Accepted]);
    for copy in &copies {
        assert_eq!(copy.payload.as_ptr(), payload.as_ptr());
        assert_eq!(Vec::from_iter(copy.headers.iter()), [("unit", "bar")]);
        assert_eq!((&copy.session, copy.peer), (&alarm.session, None));
    }
    assert_ne!(copies[0].id, copies[1].id);
    assert_eq!(gateway.counters("alarms").received, 1);
    for _ in 0..2 {
        let received = with_timeout("a copy", subscriber.recv_message(1000)).await;
        assert!(received.is_ok());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn query_reaches_the_expressions_of_a_reader_but_no_destination() {
    let (gateway, mut one, mut other) = with_two_readers("transform = 'query.id'").await;
    let peer = Peer::new();
    let subscriber = peer.runtime.subscriber(peer.client_tls(&gateway));
    subscriber.connect(&gateway.url("/plant")).await.unwrap();
    subscriber.subscribe("#").await.unwrap();
    gateway.wait_for_subscriptions(1).await;

    let mut report = numbered(0);
    attach_query(&mut report, "id=seven").unwrap();
    let sent = gateway.offer("devices", [report]);
    let transformed = other.accept().await;
    assert_eq!(transformed.payload, "seven");
    assert!(transformed.headers.is_empty());
    assert!(one.accept().await.headers.is_empty());
    let received = with_timeout("a copy", subscriber.recv_message(1000)).await;
    assert_eq!(received.unwrap().meta().header("gateway.query"), None);
    sent.await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writer_waits_for_the_last_reader_and_offers_nothing_twice() {
    let (gateway, mut one, mut other) = with_two_readers("").await;
    let mut sent = pin!(gateway.offer("devices", [numbered(0)]));
    one.accept().await;
    for _ in 0..3 {
        let delivery = with_timeout("a delivery", other.next()).await;
        delivery.settle(Outcome::Unavailable);
    }
    let names_reader = || gateway.state("devices").1.contains("the route `other`");
    wait_for("the writer's status", names_reader).await;
    assert_eq!(gateway.state("devices").0, RouteState::Blocked);
    assert!(sent.as_mut().now_or_never().is_none());
    other.accept().await;
    assert_eq!(sent.await, [Outcome::Accepted]);
    assert_eq!(gateway.counters("one").received, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edited_writer_offers_a_message_again_only_to_the_reader_that_lacks_it() {
    let before = tables(&[reader("one", "#", ""), reader("other", "#", "")]);
    let mut gateway = TestTopology::start(&before).await;
    let mut one = gateway.sink("one");
    gateway.route("other").engine().set_paused(true);
    let waiting = gateway.offer("devices", [numbered(0)]);
    one.accept().await;

    let after = before.replace("'devices'", "'devices'\nmax_hops = 7");
    gateway.reload(&after).await;
    let next = gateway.offer("devices", [numbered(1)]);
    assert_eq!(one.accept().await.payload, "1");
    let mut other = gateway.sink("other");
    gateway.route("other").engine().set_paused(false);
    assert_eq!(other.accept().await.payload, "0");
    assert_eq!(other.accept().await.payload, "1");
    assert_eq!(waiting.await, [Outcome::Accepted]);
    assert_eq!(next.await, [Outcome::Accepted]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_that_one_reader_discards_is_released() {
    let (gateway, mut one, mut other) = with_two_readers("dead_letter.to = 'discard'").await;
    let sent = gateway.offer("orders", [numbered(0)]);
    one.accept().await;
    let delivery = with_timeout("a delivery", other.next()).await;
    delivery.settle(Outcome::Refused(Refusal::Rejected));
    assert_eq!(sent.await, [Outcome::Accepted]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_reader_costs_only_its_own_at_most_once_messages() {
    const COUNT: usize = 1000;
    let (gateway, mut one, _other) =
        with_two_readers("buffer.messages = 10\nmax_in_flight = 1").await;
    let at_most_once = |number| Envelope {
        source_mode: SourceMode::Unacknowledged,
        ..numbered(number)
    };
    let sent = gateway.offer("devices", (0..COUNT).map(at_most_once));
    for number in 0..COUNT {
        let copy = one.accept().await;
        assert_eq!(copy.payload, number.to_string());
        assert_eq!(copy.source_mode, SourceMode::Unacknowledged);
    }
    sent.await;
    let dropped = gateway.counters("other").dropped;
    let dropped = Vec::from_iter(dropped.iter().filter(|(_, count)| *count > 0));
    assert!(
        matches!(dropped[..], [(DropCause::QueueFull, 900..)]),
        "{dropped:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_message_from_a_queue_waits_for_a_subscriber() {
    let gateway = TestTopology::start(&tables(&[reader("one", "#", "")])).await;
    let mut sink = gateway.sink("one");
    let no_subscriber = Outcome::Published {
        copies: 0,
        dropped: 0,
    };
    for (writer, waits) in [("devices", false), ("orders", true)] {
        let sent = gateway.offer(writer, [numbered(0)]);
        let delivery = with_timeout("a delivery", sink.next()).await;
        delivery.settle(no_subscriber.clone());
        if waits {
            sink.accept().await;
        }
        assert_eq!(sent.await, [Outcome::Accepted]);
    }
    let counters = gateway.counters("one");
    assert_eq!((counters.filtered, counters.delivered), (1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reload_adds_and_edits_readers_between_two_messages() {
    let one = reader("one", "#", "");
    let mut gateway = TestTopology::start(&tables(std::slice::from_ref(&one))).await;
    let mut sink = gateway.sink("one");
    let before = gateway.offer("devices", [numbered(0)]);
    let held = with_timeout("a delivery", sink.next()).await;

    let late = reader("late", "#", "when = 'payload != b\"1\"'");
    gateway.reload(&tables(&[one.clone(), late])).await;
    let mut late = gateway.sink("late");
    let after = gateway.offer("devices", [numbered(1), numbered(2)]);
    assert_eq!(late.accept().await.payload, "2");
    held.settle(Outcome::Receipt);
    assert_eq!(sink.accept().await.payload, "1");
    assert_eq!(sink.accept().await.payload, "2");
    assert_eq!(before.await.len() + after.await.len(), 3);

    gateway
        .reload(&tables(&[one, reader("late", "other.#", "")]))
        .await;
    let last = gateway.offer("devices", [numbered(3)]);
    assert_eq!(sink.accept().await.payload, "3");
    assert_eq!(last.await, [Outcome::Accepted]);
    assert_eq!(gateway.counters("late").received, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_from_a_former_filter_of_its_writer_reaches_its_reader() {
    let readers = [reader("plant", "plant.#", ""), reader("yard", "yard.#", "")];
    let gateway = TestTopology::start(&tables(&readers)).await;
    let mut plant = gateway.sink("plant");
    let mut yard = gateway.sink("yard");
    // A repeated value is only for a reader that stores values.
    yard.request_resync();
    let mut gate = message("yard.gate", "open");
    Resent::Value.mark(&mut gate);
    let messages = [numbered(0), gate, numbered(1)];
    let sent = gateway.offer("devices", messages);
    assert_eq!(plant.accept().await.payload, "0");
    assert_eq!(yard.accept().await.payload, "open");
    assert_eq!(plant.accept().await.payload, "1");
    assert_eq!(sent.await, [const { Outcome::Accepted }; 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_value_reaches_only_the_reader_that_has_asked() {
    let (gateway, mut mirror, mut other) = with_two_readers("").await;
    let source = gateway.route("devices").ends().source();
    let mut requests = source.resync_requests();
    mirror.request_resync();
    with_timeout("the request", requests.next()).await;

    let resent = |(number, mark): (usize, Resent)| {
        let mut value = numbered(number);
        mark.mark(&mut value);
        value
    };
    let values = [(0, Resent::Value), (1, Resent::MaybeNew)].map(resent);
    let sent = gateway.offer("devices", values);
    assert_eq!(mirror.accept().await.payload, "0");
    assert_eq!(mirror.accept().await.payload, "1");
    assert_eq!(other.accept().await.payload, "1");
    sent.await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_way_bridge_through_two_paths_has_no_echo() {
    let side = |name: &str, other: &str| {
        format!(
            "[[broker]]\nname = '{name}'\nurl = 'mqtt://{name}'
             [[route]]\nname = 'from-{name}'
             from = {{ broker = '{name}', topic = 'plant/#' }}\nto = {{ weida = '/{name}' }}
             [[route]]\nname = 'to-{name}'
             from = {{ weida = '/{other}', pattern = 'subscribe' }}\nto = {{ broker = '{name}' }}\n"
        )
    };
    let gateway = TestTopology::start(&(side("a", "b") + &side("b", "a"))).await;
    let mut at_a = gateway.sink("to-a");
    let mut at_b = gateway.sink("to-b");
    let sent = gateway.offer("from-a", [numbered(0)]);
    let mut returned = numbered(0);
    returned.via = at_b.accept().await.via.clone();
    sent.await;

    let sent = gateway.offer("from-b", [returned, numbered(1)]);
    assert_eq!(at_a.accept().await.payload, "1");
    sent.await;
    assert_eq!(gateway.counters("to-a").filtered, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_that_a_reader_writes_back_reaches_only_the_other_readers() {
    let tables = "[[broker]]\nname = 'a'\nurl = 'mqtt://a'
        [[route]]\nname = 'in'\nfrom = { broker = 'a', topic = 'plant/#' }\nto.weida = '/plant'
        [[route]]\nname = 'out'\nfrom = { weida = '/plant', pattern = 'subscribe' }
        to = { broker = 'a', topic = 'plant/all' }
        [[broker]]\nname = 'b'\nurl = 'mqtt://b'
        [[route]]\nname = 'all'\nto.broker = 'b'
        from = { weida = '/plant', pattern = 'subscribe', topic = 'plant.all' }";
    let gateway = TestTopology::start(tables).await;
    let mut sink = gateway.sink("out");
    let mut all = gateway.sink("all");
    let sent = gateway.offer("in", [numbered(0)]);
    let mut returned = numbered(0);
    returned.topic = Topic::new(&MQTT, "plant/all");
    returned.via = sink.accept().await.via.clone();
    sent.await;
    let sent = gateway.offer("in", [returned]);
    assert_eq!(all.accept().await.topic.as_str(), "plant.all");
    sent.await;
    assert_eq!(gateway.counters("out").filtered, 1);
}
