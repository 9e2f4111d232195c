//! Tests with malformed input from publishers and brokers.

use tokio::time::timeout;
use weida_engine::DropCause;

use crate::scripted::broker::{BODY, CHANNEL_CLOSE, CONSUME, Settlement, long_string};
use crate::scripted::harness::{Harness, TIMEOUT};

/// Encodes a header `h` with `depth` nested tables.
fn nested(depth: usize) -> Vec<u8> {
    (0..depth).fold(Vec::new(), |inner, _| {
        [&b"\x01hF"[..], &long_string(&inner)].concat()
    })
}

#[tokio::test]
async fn unusual_header_tables_are_forwarded() {
    let (mut harness, probe) = Harness::consuming(|_| {}).await;
    let mut peer = harness.next_peer().await;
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
        assert_eq!(
            peer.next_settlement().await,
            Settlement::Ack(tag),
            "{headers:?}"
        );
        assert_eq!(probe.next().await.headers.get(name), Some(value));
    }
    harness.shutdown(peer).await;
}

/// Without the sanitizer, `lapin` would close the connection and the broker would redeliver the
/// message.
#[tokio::test]
async fn deeply_nested_tables_are_forwarded_as_bytes() {
    let (mut harness, probe) = Harness::consuming(|_| {}).await;
    let mut peer = harness.next_peer().await;
    for (tag, (depth, is_bytes)) in (1..).zip([(32, false), (33, true), (300, true)]) {
        let mut as_bytes = nested(depth);
        as_bytes[(depth - 1).min(32) * 7 + 2] = b'x';
        for (tag, headers) in [(2 * tag - 1, nested(depth)), (2 * tag, as_bytes)] {
            peer.deliver(tag, &headers).await;
            assert_eq!(
                peer.next_settlement().await,
                Settlement::Ack(tag),
                "{depth}"
            );
        }
        let one = probe.next().await;
        let other = probe.next().await;
        assert_eq!(
            one.headers.get("h") == other.headers.get("h"),
            is_bytes,
            "{depth}"
        );
    }
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn unparsable_table_fails_only_its_own_message() {
    let (mut harness, probe) = Harness::consuming(|_| {}).await;
    harness.route_table.store_dead_letters();
    let mut peer = harness.next_peer().await;
    let unknown = |more| [&b"\x01h?"[..], &vec![0; more]].concat();
    let truncated = b"\x01hS\0\0\0\x09x".to_vec();
    for (tag, headers) in (1..).zip([unknown(0), unknown(255), unknown(1000), truncated]) {
        peer.deliver(tag, &headers).await;
        assert_eq!(peer.next_settlement().await, Settlement::Ack(tag));
        let (dead_letter, cause) = harness.route_table.dead_letters().pop().unwrap();
        assert_eq!(
            (&*dead_letter.payload, cause),
            (&b"whole"[..], DropCause::BadPayload)
        );
    }
    assert_eq!(probe.seen(), 0);
    harness.shutdown(peer).await;
}

/// Covers a body that is shorter than announced, one that is far shorter, and one that is longer.
#[tokio::test]
async fn body_with_the_wrong_size_is_discarded() {
    for announced in [9, u64::MAX / 2, 2] {
        let (mut harness, probe) = Harness::consuming(|_| {}).await;
        let mut peer = harness.next_peer().await;
        peer.send_content_header(1, &[], announced).await;
        peer.frame(BODY, b"part").await;
        peer.close(CHANNEL_CLOSE, 406).await;
        // The client consumes again, on this connection or on a new one.
        if timeout(TIMEOUT, peer.read_until(&[CONSUME]))
            .await
            .unwrap()
            .is_none()
        {
            peer = harness.next_peer().await;
        }
        peer.deliver(1, &[]).await;
        assert_eq!(peer.next_settlement().await, Settlement::Ack(1));
        assert_eq!(probe.next().await.payload, "whole", "{announced}");
        harness.shutdown(peer).await;
    }
}
