//! Publishers and subscribers.

use std::time::Duration;

use weida::Error;

use super::one_copy;
use crate::world::{
    Via, World, client, eventually, on_every_transport, soon, stays_pending, terms,
};

on_every_transport! {
    tr_1_copies_follow_filters,
    tr_1_a_streamed_publish_is_whole,
    ps_14_a_lost_subscriber_is_forgotten,
}

async fn tr_1_copies_follow_filters(via: Via) {
    let world = World::start(via).await;
    let runtime = client();
    let subscriber = runtime.subscriber(terms());
    subscriber.subscribe("a.*").await.unwrap();
    // S17-6: recorded before a publisher is there.
    soon(subscriber.connect(&world.url("/md"))).await.unwrap();
    let publisher = world.listener.publisher("/md").unwrap();
    eventually(|| publisher.filter_count() == 1).await;
    // PS-2: two filters that match are one copy.
    soon(subscriber.subscribe("#")).await.unwrap();
    eventually(|| publisher.filter_count() == 2).await;
    for n in 0..50u8 {
        one_copy(via, &publisher, "a.b", &[n]).await;
        let copy = soon(subscriber.recv()).await.unwrap();
        assert_eq!(copy.meta().topic.as_deref(), Some("a.b"));
        assert_eq!(soon(copy.collect(1)).await.unwrap(), [n]);
    }
    soon(subscriber.unsubscribe("#")).await.unwrap();
    eventually(|| publisher.filter_count() == 1).await;
    assert_eq!(
        publisher.publish("c", "no").unwrap(),
        0,
        "no filter matches"
    );
    let body = vec![9; 300_000];
    one_copy(via, &publisher, "a.c", &body).await;
    let copy = soon(subscriber.recv()).await.unwrap();
    assert!(soon(copy.collect(1 << 20)).await.unwrap() == body);
    assert!(stays_pending(subscriber.recv()).await);
    let drops = publisher.drops();
    let unparked: u64 = drops.iter().map(|drops| drops.no_parked_connection).sum();
    assert_eq!(publisher.dropped(), unparked, "nothing else was dropped");
}

async fn tr_1_a_streamed_publish_is_whole(via: Via) {
    let world = World::start(via).await;
    let publisher = world.listener.publisher("/md").unwrap();
    let runtime = client();
    let subscriber = runtime.subscriber(terms());
    subscriber.subscribe("").await.unwrap();
    soon(subscriber.connect(&world.url("/md"))).await.unwrap();
    eventually(|| publisher.filter_count() == 1).await;
    let mut fan_out = publisher.open("big");
    assert_eq!(fan_out.subscribers(), 1);
    let (copy, ()) = tokio::join!(
        async { soon(soon(subscriber.recv()).await.unwrap().collect(8 << 20)).await },
        async {
            for n in 0..32u8 {
                let limit = Duration::from_secs(10);
                let reached = fan_out.write_within(vec![n; 100_000], limit).await;
                assert_eq!(reached.unwrap(), 1);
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
    // PS-12: an aborted one is never a short one, and the next one arrives.
    let mut aborted = publisher.open("cut");
    assert_eq!(aborted.write_now("part").unwrap(), 1);
    let mut cut = soon(subscriber.recv()).await.unwrap();
    drop(aborted);
    let error = soon(async {
        loop {
            match cut.read_chunk(64).await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("an aborted copy ended normally"),
                Err(error) => break error,
            }
        }
    })
    .await;
    assert!(matches!(error, Error::Canceled), "{error}");
    one_copy(via, &publisher, "next", b"whole").await;
    let next = soon(subscriber.recv()).await.unwrap();
    assert_eq!(soon(next.collect(8)).await.unwrap(), b"whole");
}

async fn ps_14_a_lost_subscriber_is_forgotten(via: Via) {
    let world = World::start(via).await;
    let publisher = world.listener.publisher("/md").unwrap();
    let runtime = client();
    let subscriber = runtime.subscriber(terms());
    subscriber.subscribe("a").await.unwrap();
    subscriber.subscribe("b").await.unwrap();
    soon(subscriber.connect(&world.url("/md"))).await.unwrap();
    eventually(|| publisher.filter_count() == 2).await;
    assert_eq!(publisher.subscriber_count(), 1);
    soon(runtime.shutdown()).await;
    eventually(|| publisher.filter_count() == 0).await;
    assert_eq!(publisher.subscriber_count(), 0);
    drop(subscriber);
}
