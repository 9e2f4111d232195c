//! The queue source on a real route.

use std::time::Duration;

use tokio::time::{Instant, timeout};
use weida_amqp::amqp091::{Declared, Queue, Topology};
use weida_bridge::{
    ConnectionState, Delivery, DeliveryClass, DropCause, Envelope, Outcome, SinkHandle,
};
use weida_testkit::eventually;

use crate::broker::{ACK, CANCEL, CHANNEL_CLOSE, CONSUME, Method, NACK, Peer, Settled};
use crate::sink::push_all;
use crate::world::{A_WHILE, PATIENCE, World};

/// Every method with which a consumer takes, settles or returns messages.
const ANY: &[Method] = &[ACK, NACK, CANCEL, CHANNEL_CLOSE, CONSUME];

/// Delivers `count` messages and waits until the route has them all.
async fn deliver(world: &World, peer: &mut Peer, count: u8) {
    for tag in 1..=count {
        peer.deliver(tag, &[]).await;
    }
    let has_all = || world.fabric.route("r").unfinished() == usize::from(count);
    assert!(eventually(has_all, PATIENCE).await);
}

async fn take(sink: &mut SinkHandle, count: usize) -> Vec<Delivery> {
    let mut taken = Vec::new();
    let received = timeout(PATIENCE, sink.recv_many(&mut taken, count)).await;
    assert_eq!(received.unwrap(), Some(count));
    taken
}

fn accept(sink: &SinkHandle, deliveries: &[Delivery]) {
    sink.complete(
        deliveries
            .iter()
            .map(|delivery| (delivery.id, Outcome::Accepted)),
    );
}

async fn expect_silence(peer: &mut Peer) {
    let received = timeout(A_WHILE, peer.until(ANY)).await;
    assert!(received.is_err(), "{received:?}");
}

#[tokio::test]
async fn a_batch_is_acknowledged_with_one_frame() {
    let (mut world, mut sink) = World::with_source(|_| {}).await;
    let mut peer = world.peer().await;
    deliver(&world, &mut peer, 5).await;
    let taken = take(&mut sink, 5).await;
    accept(&sink, &taken);
    let (method, fields) = timeout(PATIENCE, peer.until(ANY)).await.unwrap().unwrap();
    assert_eq!((method, &fields[7..]), (ACK, &[5, 1][..]));
    world.end(peer).await;
}

#[tokio::test]
async fn paused_route_returns_its_messages_once_and_stops_consuming() {
    let (mut world, mut sink) = World::with_source(|_| {}).await;
    let mut peer = world.peer().await;
    deliver(&world, &mut peer, 3).await;
    let taken = take(&mut sink, 1).await;
    world.fabric.route("r").set_paused(true);
    expect_silence(&mut peer).await;
    accept(&sink, &taken);
    assert_eq!(peer.settled().await, Settled::Ack(1));
    assert_eq!(peer.expect(ANY).await, CHANNEL_CLOSE);
    assert!(timeout(5 * A_WHILE, peer.until(ANY)).await.is_err());
    assert_eq!(world.fabric.route("r").unfinished(), 0);

    world.fabric.route("r").set_paused(false);
    assert_eq!(peer.expect(ANY).await, CONSUME);
    world.end(peer).await;
}

/// A `basic.cancel` would let the next single active consumer overtake the message at the sink.
#[tokio::test]
async fn paused_route_returns_nothing_before_a_slow_destination_has_finished() {
    let (mut world, mut sink) = World::with_source(|_| {}).await;
    let mut peer = world.peer().await;
    deliver(&world, &mut peer, 3).await;
    let taken = take(&mut sink, 1).await;
    world.fabric.route("r").set_paused(true);
    let beyond_grace_period = Duration::from_secs(6);
    assert!(timeout(beyond_grace_period, peer.until(ANY)).await.is_err());
    sink.complete([(taken[0].id, Outcome::Indeterminate)]);
    assert_eq!(peer.expect(ANY).await, CHANNEL_CLOSE);
    world.end(peer).await;
}

#[tokio::test]
async fn resumed_route_goes_on_while_the_destination_keeps_a_message() {
    let (mut world, mut sink) = World::with_source(|_| {}).await;
    let mut peer = world.peer().await;
    deliver(&world, &mut peer, 3).await;
    let taken = take(&mut sink, 1).await;
    let route = world.fabric.route("r");
    route.set_paused(true);
    assert!(eventually(|| route.unfinished() == 1, PATIENCE).await);
    route.set_paused(false);
    assert_eq!(peer.expect(ANY).await, CANCEL);
    assert_eq!(peer.settled().await, Settled::Requeue(2));
    assert_eq!(peer.settled().await, Settled::Requeue(3));
    assert_eq!(peer.expect(ANY).await, CONSUME);
    accept(&sink, &taken);
    assert_eq!(peer.settled().await, Settled::Ack(1));
    world.end(peer).await;
}

/// A message that was moved out of a stream can still have its offset as a header.
#[tokio::test]
async fn offset_is_forgotten_if_the_queue_is_no_stream() {
    let (mut world, mut sink) = World::with_source(|_| {}).await;
    let mut peer = world.peer().await;
    let offset = b"\x0fx-stream-offsetl\0\0\0\0\0\0\0\x07";
    peer.deliver(1, offset).await;
    take(&mut sink, 1).await;
    for (error, has_offset) in [("timeout", true), ("invalid arg 'x-stream-offset'", false)] {
        peer.close_with(CHANNEL_CLOSE, 406, error).await;
        let consume = timeout(PATIENCE, peer.until(&[CONSUME])).await.unwrap();
        assert_eq!(consume.unwrap().1.ends_with(offset), has_offset, "{error}");
        expect_silence(&mut peer).await;
    }
    world.end(peer).await;
}

#[tokio::test]
async fn outage_returns_messages_once_and_consuming_resumes_after_it() {
    let (mut world, sink) = World::with_source(|_| {}).await;
    let mut peer = world.peer().await;
    let began = Instant::now();
    sink.set_state(ConnectionState::Reconnecting("down".into()));
    deliver(&world, &mut peer, 3).await;
    assert_eq!(peer.expect(ANY).await, CHANNEL_CLOSE);
    assert!(
        began.elapsed() >= Duration::from_secs(10),
        "a short outage returns nothing"
    );
    assert!(timeout(5 * A_WHILE, peer.until(ANY)).await.is_err());
    sink.set_state(ConnectionState::Connected);
    assert_eq!(peer.expect(ANY).await, CONSUME);
    world.end(peer).await;
}

/// A `basic.cancel` would let the next single active consumer start behind the held messages.
#[tokio::test]
async fn shutdown_returns_messages_together_with_the_consumer() {
    let (mut world, mut sink) = World::with_source(|_| {}).await;
    let mut peer = world.peer().await;
    deliver(&world, &mut peer, 3).await;
    let taken = take(&mut sink, 1).await;
    world.stop.cancel();
    expect_silence(&mut peer).await;
    accept(&sink, &taken);
    assert_eq!(peer.settled().await, Settled::Ack(1));
    assert_eq!(peer.expect(ANY).await, CHANNEL_CLOSE);
    assert_eq!(world.fabric.route("r").unfinished(), 0);
    world.end(peer).await;
}

#[tokio::test]
async fn paused_route_keeps_its_auto_delete_queue() {
    let (mut world, _sink) = World::with_source(|source| {
        source.queue = "".into();
        source.topology = Topology::Declare(Declared {
            queues: vec![Queue::of_connection()],
            ..Declared::default()
        });
    })
    .await;
    let mut peer = world.peer().await;
    deliver(&world, &mut peer, 1).await;
    world.fabric.route("r").set_paused(true);
    expect_silence(&mut peer).await;
    world.end(peer).await;
}

#[tokio::test]
async fn expired_message_is_rejected_to_the_queue() {
    let (mut world, _sink) = World::with_source(|_| {}).await;
    let mut peer = world.peer().await;
    peer.deliver_expiring(1).await;
    assert_eq!(peer.settled().await, Settled::Reject(1));
    world.end(peer).await;
}

#[tokio::test]
async fn oversized_message_is_dead_lettered_before_it_is_acknowledged() {
    let (mut world, _sink) = World::with_source(|source| source.route.max_message_bytes = 4).await;
    let mut peer = world.peer().await;
    peer.deliver(1, &[]).await;
    assert_eq!(peer.settled().await, Settled::Ack(1));
    let (letter, cause) = world.fabric.buried().pop().unwrap();
    assert_eq!(
        (&*letter.payload, cause),
        (&b"whole"[..], DropCause::TooLarge)
    );
    world.end(peer).await;
}

#[tokio::test]
async fn at_most_once_message_is_acknowledged_on_arrival_and_survives_a_pause() {
    let (mut world, mut sink) =
        World::with_source(|source| source.route.delivery = DeliveryClass::AtMostOnce).await;
    let mut peer = world.peer().await;
    let route = world.fabric.route("r");
    route.set_memory_limit(Some(0));
    peer.deliver(1, &[]).await;
    assert_eq!(peer.settled().await, Settled::Ack(1));
    peer.deliver(2, &[]).await;
    expect_silence(&mut peer).await;
    route.set_paused(true);
    assert_eq!(peer.expect(ANY).await, CHANNEL_CLOSE);
    route.set_paused(false);
    route.set_memory_limit(None);
    assert_eq!(peer.expect(ANY).await, CONSUME);
    take(&mut sink, 1).await;
    world.end(peer).await;
}

#[tokio::test]
async fn status_names_the_queue_and_quotes_the_broker() {
    let (mut world, _sink) = World::with_source(|_| {}).await;
    let mut peer = world.peer().await;
    peer.close_with(CHANNEL_CLOSE, 404, "NOT_FOUND - no queue")
        .await;
    world
        .expect_reason("queue \"orders\": the broker returned error 404: NOT_FOUND - no queue")
        .await;
    peer.expect(&[CONSUME]).await;
    world.end(peer).await;
}

#[tokio::test]
async fn lost_connection_leaves_its_messages_to_the_redelivery() {
    let (mut world, mut sink) = World::with_source(|_| {}).await;
    let mut old = world.peer().await;
    deliver(&world, &mut old, 3).await;
    let at_sink = take(&mut sink, 1).await;
    drop(old);
    let mut peer = world.peer().await;
    sink.complete([(at_sink[0].id, Outcome::Unavailable)]);
    assert_eq!(world.fabric.route("r").unfinished(), 0);
    deliver(&world, &mut peer, 3).await;
    let taken = take(&mut sink, 3).await;
    accept(&sink, &taken);
    assert_eq!(peer.settled().await, Settled::Ack(3));
    world.end(peer).await;
}

#[tokio::test]
async fn many_number_headers_and_the_loop_mark_cross_from_queue_to_exchange() {
    let number = |n: u8| [&[3][..], format!("h{n:02}I\0\0\0").as_bytes(), &[n]].concat();
    let mut headers = Vec::from_iter((0..50).map(number));
    headers.push(b"\x0bx-weida-viaS\0\0\0\x100123456789abcdef".to_vec());
    let (mut reading, mut sink) = World::with_source(|_| {}).await;
    let mut queue = reading.peer().await;
    queue.deliver(1, &headers.concat()).await;
    let envelope = Envelope::clone(&take(&mut sink, 1).await[0].envelope);
    assert_eq!(envelope.via.len(), 1);

    let (mut writing, mut source) = World::with_sink(|_| {}).await;
    push_all(&mut source, [envelope]);
    let published = writing.peer().await.message().await.header;
    for header in headers {
        let mut windows = published.windows(header.len());
        assert!(windows.any(|bytes| bytes == header), "{header:?}");
    }
}
