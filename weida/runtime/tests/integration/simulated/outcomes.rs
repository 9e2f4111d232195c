//! Tests of transfer outcomes after a partition that outlasts the idle timeout.

use std::time::Duration;

use tokio::time::Instant;
use weida::{Error, LossCause, PeerEvent, ReconnectPolicy, RuntimeConfig, TransferMeta, Trust};

use super::fixture::{Fixture, next_after_retries, run_until, with_timeout};

/// Finished transfers become `Indeterminate`, and unfinished ones fail with `ConnectionLost`.
#[tokio::test(start_paused = true)]
async fn partition_outcome_depends_on_whether_the_transfer_finished() {
    let fixture = Fixture::start(1).await;
    let _replier = fixture.listener().replier("/ask").unwrap();
    let puller = fixture.listener().puller("/push").unwrap();
    let (runtime, ip) = fixture.client_with(RuntimeConfig {
        reconnect: ReconnectPolicy::never(),
        ..RuntimeConfig::default()
    });
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&fixture.url("/ask")))
        .await
        .unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&fixture.url("/push")))
        .await
        .unwrap();
    let mut unfinished = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    with_timeout(unfinished.write_all(b"half")).await.unwrap();
    let mut incoming = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(
        with_timeout(incoming.read_chunk(64))
            .await
            .unwrap()
            .unwrap(),
        "half"
    );
    let mut finished = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    fixture.partition(ip);
    let started = Instant::now();
    with_timeout(finished.write_all(b"whole")).await.unwrap();
    let receipt = finished.finish().unwrap();
    let write_error = async {
        loop {
            match unfinished.write_all(b"more").await {
                Ok(()) => tokio::time::sleep(Duration::from_secs(1)).await,
                Err(error) => break error,
            }
        }
    };
    let all = async { tokio::join!(requester.request(b"?"), receipt.delivered(), write_error) };
    let (reply, delivered, write_error) = with_timeout(all).await;
    assert!(matches!(reply.map(drop), Err(Error::Indeterminate)));
    assert!(matches!(delivered, Err(Error::Indeterminate)));
    let lost = matches!(write_error, Error::ConnectionLost(LossCause::IdleTimeout));
    assert!(lost, "{write_error}");
    assert!(started.elapsed() >= Duration::from_secs(30));
    // The receiver's read fails, and nothing else arrives.
    assert!(with_timeout(incoming.read_chunk(64)).await.is_err());
    let more = tokio::time::timeout(Duration::from_secs(60), puller.recv());
    assert!(more.await.is_err(), "a message crossed the partition");
}

#[tokio::test(start_paused = true)]
async fn subscriber_resubscribes_after_a_partition() {
    let fixture = Fixture::start(2).await;
    let publisher = fixture.listener().publisher("/x").unwrap();
    let (runtime, ip) = fixture.client();
    let subscriber = runtime.subscriber(Trust::by_address());
    let mut events = subscriber.events();
    with_timeout(subscriber.subscribe("a.*")).await.unwrap();
    with_timeout(subscriber.connect(&fixture.url("/x")))
        .await
        .unwrap();
    run_until(|| publisher.filter_count() == 1).await;
    assert!(matches!(
        next_after_retries(&mut events).await,
        PeerEvent::Connected { .. }
    ));
    fixture.partition(ip);
    assert!(matches!(
        next_after_retries(&mut events).await,
        PeerEvent::Lost { .. }
    ));
    // The server also times out and removes the subscriptions.
    run_until(|| publisher.filter_count() == 0).await;
    assert_eq!(publisher.publish("a.b", "missed").unwrap(), 0);
    fixture.heal(ip);
    run_until(|| publisher.filter_count() == 1).await;
    assert_eq!(publisher.publish("a.b", "after").unwrap(), 1);
    let copy = with_timeout(subscriber.recv()).await.unwrap();
    assert_eq!(with_timeout(copy.collect(16)).await.unwrap(), b"after");
}
