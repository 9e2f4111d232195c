//! What publishers and brokers should not send. [amqp 17]

use tokio::time::timeout;
use weida_bridge::DropCause;

use crate::broker::{BODY, CHANNEL_CLOSE, CONSUME, Settled, long};
use crate::world::{PATIENCE, World};

/// A header `h` of so many tables inside each other.
fn nested(depth: usize) -> Vec<u8> {
    (0..depth).fold(Vec::new(), |inner, _| {
        [&b"\x01hF"[..], &long(&inner)].concat()
    })
}

#[tokio::test]
async fn amqp_17_tables_that_are_odd_cross_as_far_as_they_can() {
    let (mut world, probe) = World::reading(|_| {}).await;
    let mut peer = world.peer().await;
    for (tag, (headers, name, value)) in (1..).zip([
        (&b"\x01hb\x01\x01hb\x02"[..], "h", "2"),
        (b"\0b\x07", "", "7"),
        (b"\x01hU\0\x07", "h", "7"),
        (b"\x01hL\0\0\0\0\0\0\0\x07", "h", "7"),
        (
            b"\x01hT\xff\xff\xff\xff\xff\xff\xff\xff",
            "h",
            "18446744073709551615",
        ),
        (b"\x01hS\0\0\0\x02\xff\xfe", "h", "__4"),
    ]) {
        peer.deliver(tag, headers).await;
        assert_eq!(peer.settled().await, Settled::Ack(tag), "{headers:?}");
        assert_eq!(probe.next().await.meta.get(name), Some(value));
    }
    world.end(peer).await;
}

/// The library would end the connection over it, and the broker would deliver it again. [amqp 14: N24]
#[tokio::test]
async fn amqp_n24_tables_nested_without_end_cross_as_bytes() {
    let (mut world, probe) = World::reading(|_| {}).await;
    let mut peer = world.peer().await;
    for (tag, (depth, is_bytes)) in (1..).zip([(8, false), (9, true), (300, true)]) {
        let mut as_bytes = nested(depth);
        as_bytes[(depth - 1).min(8) * 7 + 2] = b'x';
        for (tag, headers) in [(2 * tag - 1, nested(depth)), (2 * tag, as_bytes)] {
            peer.deliver(tag, &headers).await;
            assert_eq!(peer.settled().await, Settled::Ack(tag), "{depth}");
        }
        let (one, other) = (probe.next().await, probe.next().await);
        assert_eq!(
            one.meta.get("h") == other.meta.get("h"),
            is_bytes,
            "{depth}"
        );
    }
    world.end(peer).await;
}

#[tokio::test]
async fn amqp_17_tables_that_cannot_be_read_end_their_message_alone() {
    let (mut world, probe) = World::reading(|_| {}).await;
    world.fabric.keep_letters();
    let mut peer = world.peer().await;
    let unknown = |more| [&b"\x01h?"[..], &vec![0; more]].concat();
    let cut = b"\x01hS\0\0\0\x09x".to_vec();
    for (tag, headers) in (1..).zip([unknown(0), unknown(255), unknown(1000), cut]) {
        peer.deliver(tag, &headers).await;
        assert_eq!(peer.settled().await, Settled::Ack(tag));
        let (letter, cause) = world.fabric.buried().pop().unwrap();
        assert_eq!(
            (&*letter.payload, cause),
            (&b"whole"[..], DropCause::BadPayload)
        );
    }
    assert_eq!(probe.seen(), 0);
    world.end(peer).await;
}

/// Less than was announced, far less, and more.
#[tokio::test]
async fn amqp_17_bodies_of_another_size_are_no_messages() {
    for announced in [9, u64::MAX / 2, 2] {
        let (mut world, probe) = World::reading(|_| {}).await;
        let mut peer = world.peer().await;
        peer.announce(1, &[], announced).await;
        peer.frame(BODY, b"part").await;
        peer.close(CHANNEL_CLOSE, 406).await;
        // On this connection or on the next.
        if timeout(PATIENCE, peer.until(&[CONSUME]))
            .await
            .unwrap()
            .is_none()
        {
            peer = world.peer().await;
        }
        peer.deliver(1, &[]).await;
        assert_eq!(peer.settled().await, Settled::Ack(1));
        assert_eq!(probe.next().await.payload, "whole", "{announced}");
        world.end(peer).await;
    }
}
