//! Tests that a SUBSCRIBE gets no response, other than a connection close for a violation. See
//! `docs/internals/design.md#subscriptions-have-no-reply`.

use weida::{Admission, Error, Limits};
use weida_testkit::wait_until;

use super::fixture::Fixture;
use super::raw::{RawPeer, append_cbor_text, frame_with_header, subscription_frame};
use crate::common::raw::RawServer;
use crate::common::with_timeout;

#[tokio::test]
async fn subscriber_writes_the_expected_frames() {
    let server = RawServer::start("/md");
    let fixture = Fixture::new().await;
    let runtime = fixture.client();
    let subscriber = runtime.subscriber(weida::Trust::by_address());
    subscriber.subscribe("px.*").await.unwrap();
    subscriber.subscribe("").await.unwrap();
    let (connected, raw) = tokio::join!(subscriber.connect(&server.url), RawPeer::accept(&server));
    connected.unwrap();
    assert_eq!(
        raw.next_frame().await,
        b"\x57\x03\x0C\xA2\x00\x63/md\x01\x64px.*"
    );
    assert_eq!(
        raw.next_frame().await,
        b"\x57\x03\x08\xA2\x00\x63/md\x01\x60"
    );
    with_timeout(subscriber.unsubscribe("px.*")).await.unwrap();
    assert_eq!(
        raw.next_frame().await,
        b"\x57\x04\x0C\xA2\x00\x63/md\x01\x64px.*"
    );
    raw.assert_idle().await;
}

/// The paths have an accepting publisher, a declining publisher, another pattern and no endpoint.
#[tokio::test]
async fn subscribe_gets_no_response_whatever_the_outcome() {
    let fixture = Fixture::new().await;
    let recorded = fixture.listener.publisher("/recorded").unwrap();
    let declining = fixture.listener.publisher("/declining").unwrap();
    let declining = declining.with_admission(|_| Admission::DeclineCopies);
    let _puller = fixture.listener.puller("/puller").unwrap();
    for path in ["/recorded", "/declining", "/puller", "/absent"] {
        let raw = RawPeer::dial(fixture.addr()).await;
        raw.subscribe(path, "a").await;
        raw.assert_idle().await;
    }
    let filter_count = || recorded.filter_count() + declining.filter_count();
    wait_until(|| filter_count() == 0 || filter_count() == 2).await;
}

#[tokio::test]
async fn subscription_waits_for_its_publisher() {
    let fixture = Fixture::new().await;
    let client = fixture.subscriber("/late", &["a"]).await;
    let raw = RawPeer::dial(fixture.addr()).await;
    raw.subscribe("/late", "a").await;
    raw.assert_idle().await;
    let publisher = fixture.listener.publisher("/late").unwrap();
    wait_until(|| publisher.subscriber_count() == 2).await;
    assert_eq!(publisher.publish("a", "now").unwrap(), 2);
    assert_eq!(client.next().await.1, b"now");
    assert!(raw.next_frame().await.ends_with(b"now"));
    // It also applies to the next publisher at that path.
    drop(publisher);
    let successor = fixture.listener.publisher("/late").unwrap();
    assert_eq!(successor.publish("a", "again").unwrap(), 2);
    assert_eq!(client.next().await.1, b"again");
}

#[tokio::test]
async fn client_ignores_subscriptions() {
    let server = RawServer::start("/q");
    let fixture = Fixture::new().await;
    let runtime = fixture.client();
    let pusher = runtime.pusher(weida::Trust::by_address());
    let (connected, raw) = tokio::join!(pusher.connect(&server.url), RawPeer::accept(&server));
    connected.unwrap();
    raw.subscribe("/q", "a").await;
    raw.unsubscribe("/q", "b").await;
    raw.assert_idle().await;
    with_timeout(pusher.send(b"alive")).await.unwrap();
    assert!(raw.next_frame().await.ends_with(b"alive"));
    // A malformed filter is still a violation.
    raw.subscribe("/q", "a#").await;
    assert_eq!(
        raw.wait_for_close().await.0,
        weida::codes::PROTOCOL_VIOLATION
    );
}

#[tokio::test]
async fn error_frame_in_response_to_subscribe_is_a_violation() {
    let server = RawServer::start("/p");
    let fixture = Fixture::new().await;
    let runtime = fixture.client();
    let subscriber = runtime.subscriber(weida::Trust::by_address());
    subscriber.subscribe("a").await.unwrap();
    let (connected, raw) = tokio::join!(subscriber.connect(&server.url), RawPeer::accept(&server));
    connected.unwrap();
    raw.next_frame().await;
    raw.send_frame(b"\x57\x01\x08\xA2\x00\x62/p\x05\x61a").await; // a valid copy
    with_timeout(subscriber.recv()).await.unwrap();
    raw.send_frame(b"\x57\x02\x03\xA1\x00\x02").await; // ERROR with REJECTED
    assert_eq!(
        raw.wait_for_close().await.0,
        weida::codes::PROTOCOL_VIOLATION
    );
}

#[tokio::test]
async fn malformed_subscribe_closes_the_connection() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let long = "x".repeat(257);
    for bad in ["a*b", "a.#.b", "a#", "#.a", long.as_str()] {
        for kind in [3, 4] {
            let raw = RawPeer::dial(fixture.addr()).await;
            let before = publisher.subscriber_count();
            raw.send_frame(&subscription_frame(3, "/p", "a.*.#")).await;
            raw.send_frame(&subscription_frame(4, "/p", "never.#"))
                .await;
            wait_until(|| publisher.subscriber_count() == before + 1).await;
            raw.send_frame(&subscription_frame(kind, "/p", bad)).await;
            assert_eq!(
                raw.wait_for_close().await.0,
                weida::codes::PROTOCOL_VIOLATION,
                "{bad}"
            );
        }
    }
    // A missing filter, and an oversized path.
    let mut no_filter = vec![0xA1, 0x00];
    append_cbor_text(&mut no_filter, "/p");
    for bad in [
        frame_with_header(3, &no_filter),
        subscription_frame(3, &"/".repeat(513), "a"),
    ] {
        let raw = RawPeer::dial(fixture.addr()).await;
        raw.send_frame(&subscription_frame(3, &"/".repeat(512), "a"))
            .await;
        raw.send_frame(&bad).await;
        assert_eq!(
            raw.wait_for_close().await.0,
            weida::codes::PROTOCOL_VIOLATION
        );
    }
}

/// The limit applies across all paths.
#[tokio::test]
async fn exceeding_max_subscriptions_closes_with_a_reason() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let raw = RawPeer::dial(fixture.addr()).await;
    for n in 0..128 {
        raw.subscribe("/p", &n.to_string()).await;
        raw.subscribe(&format!("/other/{n}"), "").await;
    }
    wait_until(|| publisher.filter_count() == 128).await;
    // Duplicates do not count, and unsubscribing frees a slot.
    raw.subscribe("/p", "0").await;
    raw.unsubscribe("/p", "0").await;
    wait_until(|| publisher.filter_count() == 127).await;
    raw.subscribe("/p", "0").await;
    wait_until(|| publisher.filter_count() == 128).await;
    raw.assert_idle().await;
    raw.subscribe("/p", "one more").await;
    let (code, reason) = raw.wait_for_close().await;
    assert_eq!(code, weida::codes::LIMIT_EXCEEDED);
    assert!(reason.contains("256"), "{reason}");
    wait_until(|| publisher.filter_count() == 0).await;
}

#[tokio::test]
async fn unknown_unsubscribe_frees_no_slot() {
    let limits = Limits {
        max_subscriptions: 2,
        ..Limits::default()
    };
    let fixture = Fixture::with_limits(limits).await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let other = RawPeer::dial(fixture.addr()).await;
    other.subscribe("/p", "n").await;
    let raw = RawPeer::dial(fixture.addr()).await;
    raw.subscribe("/p", "a").await;
    raw.subscribe("/p", "b").await;
    wait_until(|| publisher.filter_count() == 3).await;
    for (path, filter) in [("/p", "n"), ("/p", "c"), ("/q", "a")] {
        raw.unsubscribe(path, filter).await;
    }
    raw.assert_idle().await;
    assert_eq!(publisher.filter_count(), 3);
    raw.subscribe("/p", "c").await;
    assert_eq!(raw.wait_for_close().await.0, weida::codes::LIMIT_EXCEEDED);
    wait_until(|| publisher.filter_count() == 1).await;
    other.assert_open();
}

/// The subscriber receives the reason and does not reconnect.
#[tokio::test]
async fn subscriber_gives_up_after_exceeding_the_limit() {
    let limits = Limits {
        max_subscriptions: 2,
        ..Limits::default()
    };
    let fixture = Fixture::with_limits(limits).await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let client = fixture.subscriber("/p", &["a", "b"]).await;
    let mut events = client.subscriber.events();
    wait_until(|| publisher.filter_count() == 2).await;
    assert_eq!(publisher.publish("a", "kept").unwrap(), 1);
    assert_eq!(client.next().await.1, b"kept");

    with_timeout(client.subscriber.subscribe("c"))
        .await
        .unwrap();
    let result = with_timeout(client.subscriber.recv()).await;
    let Err(Error::LimitExceeded(Some(reason))) = result else {
        panic!("{result:?}")
    };
    assert_eq!(reason.code(), weida::codes::LIMIT_EXCEEDED);
    assert!(reason.text().contains('2'), "{reason}");
    let retried = with_timeout(client.subscriber.subscribe("d")).await;
    assert!(
        matches!(retried, Err(Error::LimitExceeded(Some(_)))),
        "{retried:?}"
    );
    assert_eq!(client.subscriber.filter_count(), 3);
    assert_eq!(client.subscriber.peer_count(), 0);

    let mut gave_up = false;
    while !gave_up {
        match with_timeout(events.recv()).await.unwrap() {
            weida::PeerEvent::GaveUp { why, .. } => {
                assert!(matches!(why, weida::GiveUp::Failed(_)), "{why:?}");
                gave_up = true;
            }
            weida::PeerEvent::Lost { cause, .. } => {
                assert!(cause.to_string().contains('2'), "{cause}");
            }
            other => panic!("{other:?}"),
        }
    }
    // With fewer filters, connecting succeeds again.
    client.subscriber.disconnect(&fixture.url("/p"));
    client.subscriber.unsubscribe("c").await.unwrap();
    with_timeout(client.subscriber.connect(&fixture.url("/p")))
        .await
        .unwrap();
    wait_until(|| publisher.filter_count() == 2).await;
}

#[tokio::test]
async fn close_reason_reaches_the_application() {
    let server = RawServer::start("/p");
    let fixture = Fixture::new().await;
    let runtime = fixture.client();
    let subscriber = runtime.subscriber(weida::Trust::by_address());
    subscriber.subscribe("a").await.unwrap();
    let (connected, raw) = tokio::join!(subscriber.connect(&server.url), RawPeer::accept(&server));
    connected.unwrap();
    raw.connection
        .close(5u32.into(), b"come back with one filter");
    let result = with_timeout(subscriber.recv()).await.unwrap_err();
    assert_eq!(result.close_reason(), Some("come back with one filter"));
}

#[tokio::test]
async fn request_to_a_publisher_is_unsupported() {
    let fixture = Fixture::new().await;
    let _publisher = fixture.listener.publisher("/p").unwrap();
    let raw = RawPeer::dial(fixture.addr()).await;
    raw.subscribe("/p", "a").await;
    let (mut request, mut reply) = raw.connection.open_bi().await.unwrap();
    request
        .write_all(b"\x57\x01\x05\xA1\x00\x62/p")
        .await
        .unwrap();
    let stopped = with_timeout(request.stopped()).await.unwrap();
    assert_eq!(
        stopped.map(quinn::VarInt::into_inner),
        Some(weida::codes::UNSUPPORTED)
    );
    let response = with_timeout(reply.read_to_end(64)).await.unwrap();
    assert_eq!(response, b"\x57\x02\x03\xA1\x00\x03");
    raw.assert_idle().await;
    // A push is stopped, and a SUBSCRIBE on a bidirectional stream is a violation.
    let mut push = raw.connection.open_uni().await.unwrap();
    push.write_all(b"\x57\x01\x05\xA1\x00\x62/p").await.unwrap();
    let stopped = with_timeout(push.stopped()).await.unwrap();
    assert_eq!(
        stopped.map(quinn::VarInt::into_inner),
        Some(weida::codes::UNSUPPORTED)
    );
    raw.assert_open();
    let (mut exchange, _reply) = raw.connection.open_bi().await.unwrap();
    exchange
        .write_all(&subscription_frame(3, "/p", "a"))
        .await
        .unwrap();
    assert_eq!(
        raw.wait_for_close().await.0,
        weida::codes::PROTOCOL_VIOLATION
    );
}

/// A publisher also ignores header keys 2 and 3, which only apply to radio subscriptions.
#[tokio::test]
async fn extension_keys_in_subscribe_are_skipped() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let raw = RawPeer::dial(fixture.addr()).await;
    raw.send_frame(&frame_with_header(
        3,
        b"\xA3\x00\x62/p\x01\x61a\x18\x40\x62ok",
    ))
    .await;
    raw.send_frame(&frame_with_header(
        3,
        b"\xA4\x00\x62/p\x01\x61b\x02\x05\x03\x00",
    ))
    .await;
    wait_until(|| publisher.filter_count() == 2).await;
    assert_eq!(publisher.publish("a", "x").unwrap(), 1);
    assert!(raw.next_frame().await.ends_with(b"x"));
    raw.assert_open();
}
