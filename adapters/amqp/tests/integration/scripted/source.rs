//! Tests of the AMQP 0-9-1 queue source, in front of a route that retries and stores dead letters.

use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use weida_amqp::URLS;
use weida_amqp::amqp091::{Declarations, Queue, Topology};
use weida_engine::{
    ConnectionState, Delivery, DeliveryClass, DropCause, Envelope, Outcome, SinkHandle,
};
use weida_testkit::{eventually, free_address, skip_time};

use crate::scripted::broker::{
    ACK, CANCEL, CHANNEL_CLOSE, CONSUME, Method, NACK, Peer, Settlement, serve,
};
use crate::scripted::harness::{Harness, QUIET_PERIOD, TIMEOUT, push_all};

/// Every method with which a consumer starts, settles or returns messages.
const CONSUMER_METHODS: &[Method] = &[ACK, NACK, CANCEL, CHANNEL_CLOSE, CONSUME];

/// Delivers `count` messages and waits until the route has them all.
async fn deliver(harness: &Harness, peer: &mut Peer, count: u8) {
    for tag in 1..=count {
        peer.deliver(tag, &[]).await;
    }
    let has_all = || harness.route_table.route("r").unfinished() == usize::from(count);
    assert!(eventually(has_all, TIMEOUT).await);
}

async fn receive(sink: &mut SinkHandle, count: usize) -> Vec<Delivery> {
    let mut deliveries = Vec::new();
    let received = timeout(TIMEOUT, sink.recv_many(&mut deliveries, count)).await;
    assert_eq!(received.unwrap(), Some(count));
    deliveries
}

fn accept(sink: &SinkHandle, deliveries: &[Delivery]) {
    sink.complete(
        deliveries
            .iter()
            .map(|delivery| (delivery.id, Outcome::Accepted)),
    );
}

async fn assert_no_consumer_method(peer: &mut Peer) {
    let received = timeout(QUIET_PERIOD, peer.read_until(CONSUMER_METHODS)).await;
    assert!(received.is_err(), "{received:?}");
}

#[tokio::test]
async fn a_batch_is_acknowledged_with_one_frame() {
    let (mut harness, mut sink) = Harness::with_source(|_| {}).await;
    let mut peer = harness.next_peer().await;
    deliver(&harness, &mut peer, 5).await;
    let deliveries = receive(&mut sink, 5).await;
    accept(&sink, &deliveries);
    let (method, fields) = timeout(TIMEOUT, peer.read_until(CONSUMER_METHODS))
        .await
        .unwrap()
        .unwrap();
    assert_eq!((method, &fields[7..]), (ACK, &[5, 1][..]));
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn paused_route_returns_its_messages_once_and_stops_consuming() {
    let (mut harness, mut sink) = Harness::with_source(|_| {}).await;
    let mut peer = harness.next_peer().await;
    deliver(&harness, &mut peer, 3).await;
    let deliveries = receive(&mut sink, 1).await;
    harness.route_table.route("r").set_paused(true);
    assert_no_consumer_method(&mut peer).await;
    accept(&sink, &deliveries);
    assert_eq!(peer.next_settlement().await, Settlement::Ack(1));
    assert_eq!(peer.wait_for_method(CONSUMER_METHODS).await, CHANNEL_CLOSE);
    assert!(
        timeout(5 * QUIET_PERIOD, peer.read_until(CONSUMER_METHODS))
            .await
            .is_err()
    );
    assert_eq!(harness.route_table.route("r").unfinished(), 0);

    harness.route_table.route("r").set_paused(false);
    assert_eq!(peer.wait_for_method(CONSUMER_METHODS).await, CONSUME);
    harness.shutdown(peer).await;
}

/// A `basic.cancel` would let the next single active consumer overtake the message at the sink.
#[tokio::test]
async fn paused_route_returns_nothing_before_a_slow_destination_has_finished() {
    let (mut harness, mut sink) = Harness::with_source(|_| {}).await;
    let mut peer = harness.next_peer().await;
    deliver(&harness, &mut peer, 3).await;
    let deliveries = receive(&mut sink, 1).await;
    harness.route_table.route("r").set_paused(true);
    assert_no_consumer_method(&mut peer).await;
    let beyond_grace_period = Duration::from_secs(6);
    skip_time(beyond_grace_period).await;
    assert_no_consumer_method(&mut peer).await;
    sink.complete([(deliveries[0].id, Outcome::Indeterminate)]);
    assert_eq!(peer.wait_for_method(CONSUMER_METHODS).await, CHANNEL_CLOSE);
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn resumed_route_consumes_while_the_sink_still_has_a_message() {
    let (mut harness, mut sink) = Harness::with_source(|_| {}).await;
    let mut peer = harness.next_peer().await;
    deliver(&harness, &mut peer, 3).await;
    let deliveries = receive(&mut sink, 1).await;
    let route = harness.route_table.route("r");
    route.set_paused(true);
    assert!(eventually(|| route.unfinished() == 1, TIMEOUT).await);
    route.set_paused(false);
    tokio::task::yield_now().await;
    let grace_period = Duration::from_secs(5);
    skip_time(grace_period).await;
    assert_eq!(peer.wait_for_method(CONSUMER_METHODS).await, CANCEL);
    assert_eq!(peer.next_settlement().await, Settlement::Requeue(2));
    assert_eq!(peer.next_settlement().await, Settlement::Requeue(3));
    assert_eq!(peer.wait_for_method(CONSUMER_METHODS).await, CONSUME);
    accept(&sink, &deliveries);
    assert_eq!(peer.next_settlement().await, Settlement::Ack(1));
    harness.shutdown(peer).await;
}

/// A message that was moved out of a stream can still have its offset as a header.
#[tokio::test]
async fn offset_is_reset_if_the_queue_is_not_a_stream() {
    let (mut harness, mut sink) = Harness::with_source(|_| {}).await;
    let mut peer = harness.next_peer().await;
    let offset = b"\x0fx-stream-offsetl\0\0\0\0\0\0\0\x07";
    peer.deliver(1, offset).await;
    receive(&mut sink, 1).await;
    for (error, has_offset) in [("timeout", true), ("invalid arg 'x-stream-offset'", false)] {
        peer.close_with(CHANNEL_CLOSE, 406, error).await;
        let consume = timeout(TIMEOUT, peer.read_until(&[CONSUME])).await.unwrap();
        assert_eq!(consume.unwrap().1.ends_with(offset), has_offset, "{error}");
        assert_no_consumer_method(&mut peer).await;
    }
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn outage_returns_messages_once_and_consuming_resumes_after_it() {
    let (mut harness, sink) = Harness::with_source(|_| {}).await;
    let mut peer = harness.next_peer().await;
    let start = Instant::now();
    sink.set_state(ConnectionState::Reconnecting("down".into()));
    deliver(&harness, &mut peer, 3).await;
    skip_time(Duration::from_secs(9)).await;
    assert_eq!(peer.wait_for_method(CONSUMER_METHODS).await, CHANNEL_CLOSE);
    assert!(
        start.elapsed() >= Duration::from_secs(10),
        "a short outage returns nothing"
    );
    assert!(
        timeout(5 * QUIET_PERIOD, peer.read_until(CONSUMER_METHODS))
            .await
            .is_err()
    );
    sink.set_state(ConnectionState::Connected);
    assert_eq!(peer.wait_for_method(CONSUMER_METHODS).await, CONSUME);
    harness.shutdown(peer).await;
}

/// A `basic.cancel` would let the next single active consumer overtake the unacknowledged messages.
#[tokio::test]
async fn shutdown_requeues_by_closing_the_channel_without_cancel() {
    let (mut harness, mut sink) = Harness::with_source(|_| {}).await;
    let mut peer = harness.next_peer().await;
    deliver(&harness, &mut peer, 3).await;
    let deliveries = receive(&mut sink, 1).await;
    harness.stop.cancel();
    assert_no_consumer_method(&mut peer).await;
    accept(&sink, &deliveries);
    assert_eq!(peer.next_settlement().await, Settlement::Ack(1));
    assert_eq!(peer.wait_for_method(CONSUMER_METHODS).await, CHANNEL_CLOSE);
    assert_eq!(harness.route_table.route("r").unfinished(), 0);
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn paused_route_keeps_its_auto_delete_queue() {
    let (mut harness, _sink) = Harness::with_source(|source| {
        source.queue = "".into();
        source.topology = Topology::Declare(Declarations {
            queues: vec![Queue::temporary()],
            ..Declarations::default()
        });
    })
    .await;
    let mut peer = harness.next_peer().await;
    deliver(&harness, &mut peer, 1).await;
    harness.route_table.route("r").set_paused(true);
    assert_no_consumer_method(&mut peer).await;
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn expired_message_is_rejected_to_the_queue() {
    let (mut harness, _sink) = Harness::with_source(|_| {}).await;
    let mut peer = harness.next_peer().await;
    peer.deliver_expiring(1).await;
    assert_eq!(peer.next_settlement().await, Settlement::Reject(1));
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn oversized_message_is_dead_lettered_before_it_is_acknowledged() {
    let (mut harness, _sink) =
        Harness::with_source(|source| source.route.max_message_bytes = 4).await;
    let mut peer = harness.next_peer().await;
    peer.deliver(1, &[]).await;
    assert_eq!(peer.next_settlement().await, Settlement::Ack(1));
    let (dead_letter, cause) = harness.route_table.dead_letters().pop().unwrap();
    assert_eq!(
        (&*dead_letter.payload, cause),
        (&b"whole"[..], DropCause::TooLarge)
    );
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn at_most_once_message_is_acknowledged_on_arrival_and_survives_a_pause() {
    let (mut harness, mut sink) =
        Harness::with_source(|source| source.route.plan = DeliveryClass::AtMostOnce.into()).await;
    let mut peer = harness.next_peer().await;
    let route = harness.route_table.route("r");
    route.set_memory_limit(Some(0));
    peer.deliver(1, &[]).await;
    assert_eq!(peer.next_settlement().await, Settlement::Ack(1));
    peer.deliver(2, &[]).await;
    assert_no_consumer_method(&mut peer).await;
    route.set_paused(true);
    assert_eq!(peer.wait_for_method(CONSUMER_METHODS).await, CHANNEL_CLOSE);
    route.set_paused(false);
    route.set_memory_limit(None);
    assert_eq!(peer.wait_for_method(CONSUMER_METHODS).await, CONSUME);
    receive(&mut sink, 1).await;
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn status_names_the_queue_and_quotes_the_broker() {
    let (mut harness, _sink) = Harness::with_source(|_| {}).await;
    let mut peer = harness.next_peer().await;
    peer.close_with(CHANNEL_CLOSE, 404, "NOT_FOUND - no queue")
        .await;
    harness
        .wait_for_reason("queue \"orders\": the broker returned error 404: NOT_FOUND - no queue")
        .await;
    peer.wait_for_method(&[CONSUME]).await;
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn lost_connection_relies_on_redelivery() {
    let (mut harness, mut sink) = Harness::with_source(|_| {}).await;
    let mut old = harness.next_peer().await;
    deliver(&harness, &mut old, 3).await;
    let at_sink = receive(&mut sink, 1).await;
    drop(old);
    let mut peer = harness.next_peer().await;
    sink.complete([(at_sink[0].id, Outcome::Unavailable)]);
    assert_eq!(harness.route_table.route("r").unfinished(), 0);
    deliver(&harness, &mut peer, 3).await;
    let deliveries = receive(&mut sink, 3).await;
    accept(&sink, &deliveries);
    assert_eq!(peer.next_settlement().await, Settlement::Ack(3));
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn typed_headers_and_via_are_forwarded_from_queue_to_exchange() {
    let number = |n: u8| [&[3][..], format!("h{n:02}I\0\0\0").as_bytes(), &[n]].concat();
    let mut headers = Vec::from_iter((0..50).map(number));
    headers.push(b"\x0bx-weida-viaS\0\0\0\x100123456789abcdef".to_vec());
    let (mut consumer, mut sink) = Harness::with_source(|_| {}).await;
    let mut queue = consumer.next_peer().await;
    queue.deliver(1, &headers.concat()).await;
    let envelope = Envelope::clone(&receive(&mut sink, 1).await[0].envelope);
    assert_eq!(envelope.via.len(), 1);

    let (mut publisher, mut source) = Harness::with_sink(|_| {}).await;
    push_all(&mut source, [envelope]);
    let published = publisher.next_peer().await.next_message().await.header;
    for header in headers {
        let mut windows = published.windows(header.len());
        assert!(windows.any(|bytes| bytes == header), "{header:?}");
    }
}

#[tokio::test]
async fn stream_is_sought_at_the_other_addresses() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stopped_node = free_address();
    let others = [stopped_node, listener.local_addr().unwrap()];
    let others = others.map(|address| URLS.parse(&format!("amqp://{address}")).unwrap());
    let (ready, mut at_replica) = mpsc::channel(1);
    let mut replica = JoinSet::new();
    replica.spawn(serve(listener, ready, Arc::default()));
    let (mut harness, _probe) = Harness::consuming(|broker| broker.urls.extend(others)).await;
    let text = "queue 'orders' in vhost '/' does not have a running replica on the local node";
    let mut shared = harness.next_peer().await;
    shared.close_with(CHANNEL_CLOSE, 406, text).await;
    let mut dedicated = harness.next_peer().await;
    dedicated.close_with(CHANNEL_CLOSE, 406, text).await;
    timeout(TIMEOUT, dedicated.read_until(&[])).await.unwrap();

    let mut peer = timeout(TIMEOUT, at_replica.recv()).await.unwrap().unwrap();
    peer.deliver(1, &[]).await;
    assert_eq!(peer.next_settlement().await, Settlement::Ack(1));
    drop(shared);
    harness.shutdown(peer).await;
}
