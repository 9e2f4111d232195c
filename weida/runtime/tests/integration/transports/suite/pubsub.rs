//! Publish/subscribe tests.
//!
//! A *parked connection* is a spare Unix socket on which a server can open a stream to its client.
//! See `docs/internals/wire-protocol.md#local-transports`.

use weida::Error;
use weida_testkit::wait_until;

use super::publish_one;
use crate::common::{TEST_TIMEOUT, client, stays_pending, with_timeout};
use crate::transports::fixture::{Fixture, Transport, on_every_transport, trust};

on_every_transport! {
    messages_are_delivered_by_filter,
    streaming_publish_is_complete_or_reset,
    disconnect_removes_the_subscriptions,
}

async fn messages_are_delivered_by_filter(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let runtime = client();
    let subscriber = runtime.subscriber(trust());
    subscriber.subscribe("a.*").await.unwrap();
    // The subscription is recorded before the publisher exists.
    with_timeout(subscriber.connect(&fixture.url("/md")))
        .await
        .unwrap();
    let publisher = fixture.listener.publisher("/md").unwrap();
    wait_until(|| publisher.filter_count() == 1).await;
    // Two matching filters result in one copy.
    with_timeout(subscriber.subscribe("#")).await.unwrap();
    wait_until(|| publisher.filter_count() == 2).await;
    for n in 0..50u8 {
        publish_one(transport, &publisher, "a.b", &[n]).await;
        let copy = with_timeout(subscriber.recv()).await.unwrap();
        assert_eq!(copy.meta().topic.as_deref(), Some("a.b"));
        assert_eq!(with_timeout(copy.collect(1)).await.unwrap(), [n]);
    }
    with_timeout(subscriber.unsubscribe("#")).await.unwrap();
    wait_until(|| publisher.filter_count() == 1).await;
    assert_eq!(
        publisher.publish("c", "no").unwrap(),
        0,
        "no filter matches"
    );
    let body = vec![9; 300_000];
    publish_one(transport, &publisher, "a.c", &body).await;
    let copy = with_timeout(subscriber.recv()).await.unwrap();
    assert!(with_timeout(copy.collect(1 << 20)).await.unwrap() == body);
    assert!(stays_pending(subscriber.recv()).await);
    let drops = publisher.drops();
    let dropped_without_socket: u64 = drops.iter().map(|drops| drops.no_parked_connection).sum();
    assert_eq!(
        publisher.dropped(),
        dropped_without_socket,
        "nothing else was dropped"
    );
}

async fn streaming_publish_is_complete_or_reset(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let publisher = fixture.listener.publisher("/md").unwrap();
    let runtime = client();
    let subscriber = runtime.subscriber(trust());
    subscriber.subscribe("").await.unwrap();
    with_timeout(subscriber.connect(&fixture.url("/md")))
        .await
        .unwrap();
    wait_until(|| publisher.filter_count() == 1).await;
    let mut fan_out = publisher.open("big");
    assert_eq!(fan_out.subscribers(), 1);
    let (copy, ()) = tokio::join!(
        async {
            with_timeout(
                with_timeout(subscriber.recv())
                    .await
                    .unwrap()
                    .collect(8 << 20),
            )
            .await
        },
        async {
            for n in 0..32u8 {
                let limit = TEST_TIMEOUT;
                let recipients = fan_out.write_within(vec![n; 100_000], limit).await;
                assert_eq!(recipients.unwrap(), 1);
            }
            assert_eq!(fan_out.finish(), 1);
        }
    );
    let copy = copy.unwrap();
    assert_eq!(copy.len(), 3_200_000);
    assert!(
        copy.chunks(100_000)
            .zip(0..)
            .all(|(chunk, n)| chunk == vec![n; 100_000])
    );
    // An aborted message is reset rather than truncated, and the next one arrives.
    let mut aborted = publisher.open("cut");
    assert_eq!(aborted.write_now("part").unwrap(), 1);
    let mut truncated = with_timeout(subscriber.recv()).await.unwrap();
    drop(aborted);
    let error = with_timeout(async {
        loop {
            match truncated.read_chunk(64).await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("an aborted copy ended normally"),
                Err(error) => break error,
            }
        }
    })
    .await;
    assert!(matches!(error, Error::Canceled), "{error}");
    publish_one(transport, &publisher, "next", b"whole").await;
    let next = with_timeout(subscriber.recv()).await.unwrap();
    assert_eq!(with_timeout(next.collect(8)).await.unwrap(), b"whole");
}

async fn disconnect_removes_the_subscriptions(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let publisher = fixture.listener.publisher("/md").unwrap();
    let runtime = client();
    let subscriber = runtime.subscriber(trust());
    subscriber.subscribe("a").await.unwrap();
    subscriber.subscribe("b").await.unwrap();
    with_timeout(subscriber.connect(&fixture.url("/md")))
        .await
        .unwrap();
    wait_until(|| publisher.filter_count() == 2).await;
    assert_eq!(publisher.subscriber_count(), 1);
    with_timeout(runtime.close_now()).await;
    wait_until(|| publisher.filter_count() == 0).await;
    assert_eq!(publisher.subscriber_count(), 0);
    drop(subscriber);
}
