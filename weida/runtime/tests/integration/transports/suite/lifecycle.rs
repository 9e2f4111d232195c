//! Tests of reconnecting, draining and connection loss.

use std::time::Duration;

use weida::{Error, LossCause, PeerEvent, ReconnectPolicy, Runtime, RuntimeConfig, TransferMeta};
use weida_testkit::wait_until;

use super::{connect_pusher, connect_requester, publish_one};
use crate::common::{TEST_TIMEOUT, client, test_config, with_timeout};
use crate::transports::fixture::{
    Fixture, Transport, fast_reconnect_client, on_every_transport, trust,
};

on_every_transport! {
    subscriber_reconnects_and_resubscribes,
    drain_delivers_finished_transfers,
    request_during_a_drain_is_rejected,
    both_sides_report_the_cause_of_a_loss,
}

async fn subscriber_reconnects_and_resubscribes(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let publisher = fixture.listener.publisher("/md").unwrap();
    let runtime = fast_reconnect_client();
    let subscriber = runtime.subscriber(trust());
    subscriber.subscribe("a").await.unwrap();
    let url = fixture.url("/md");
    with_timeout(subscriber.connect(&url)).await.unwrap();
    wait_until(|| publisher.filter_count() == 1).await;
    let mut events = subscriber.events();
    drop(publisher);
    let address = with_timeout(fixture.stop()).await;
    let lost = with_timeout(events.recv()).await.unwrap();
    let PeerEvent::Lost {
        url: lost_url,
        cause: LossCause::PeerClosed(_),
    } = &lost
    else {
        panic!("{lost:?}");
    };
    assert_eq!(**lost_url, *url.as_str());
    wait_until(|| subscriber.peer_count() == 0).await;
    let fixture = Fixture::start_at(address, test_config()).await;
    let publisher = fixture.listener.publisher("/md").unwrap();
    wait_until(|| publisher.filter_count() == 1).await;
    loop {
        match with_timeout(events.recv()).await.unwrap() {
            PeerEvent::Retrying { .. } => {}
            PeerEvent::Connected { .. } => break,
            other => panic!("{other:?}"),
        }
    }
    publish_one(transport, &publisher, "a", b"again").await;
    let copy = with_timeout(subscriber.recv()).await.unwrap();
    assert_eq!(with_timeout(copy.collect(8)).await.unwrap(), b"again");
}

async fn drain_delivers_finished_transfers(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let runtime = client();
    let (pusher, puller) = connect_pusher(&fixture, &runtime, "/jobs").await;
    for n in 0..100u8 {
        with_timeout(pusher.send(&[n])).await.unwrap();
    }
    let drained = with_timeout(runtime.drain(TEST_TIMEOUT)).await;
    assert_eq!(drained.outstanding, 0);
    let mut received = Vec::new();
    for _ in 0..100 {
        let body = with_timeout(puller.recv())
            .await
            .unwrap()
            .collect(1)
            .await
            .unwrap();
        received.extend(body);
    }
    received.sort_unstable();
    assert_eq!(received, (0..100).collect::<Vec<u8>>());
}

async fn request_during_a_drain_is_rejected(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let replier = fixture.listener.replier("/x").unwrap();
    let runtime = client();
    let client_requester = connect_requester(&fixture, &runtime, "/x").await;
    // An unread reply keeps the drain in progress.
    let (_request, early) = with_timeout(client_requester.open(TransferMeta::default()))
        .await
        .unwrap();
    let incoming = with_timeout(replier.accept()).await.unwrap();
    let mut response = incoming.reply(TransferMeta::default()).await.unwrap();
    let filled = tokio::time::timeout(Duration::from_millis(300), async {
        loop {
            response.write_all(&[0; 65_536]).await.unwrap();
        }
    });
    assert!(filled.await.is_err(), "the windows fill up");
    let mut draining = Box::pin(fixture.runtime.clone().drain(Duration::from_secs(2)));
    // The first poll of the drain already stops accepting streams.
    let late = async {
        tokio::task::yield_now().await;
        with_timeout(client_requester.request(b"late")).await
    };
    tokio::select! {
        biased;
        _ = &mut draining => {}
        error = late => {
            let error = error.unwrap_err();
            let lost = matches!(error, Error::Indeterminate | Error::ConnectionLost(_));
            assert!(matches!(error, Error::Rejected) || lost, "{error}");
        }
    }
    drop((response, early));
    let address = with_timeout(fixture.stop()).await;
    // The address is free even though handles are still alive.
    drop(Fixture::start_at(address, test_config()).await);
    drop(replier);
}

async fn both_sides_report_the_cause_of_a_loss(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let runtime = Runtime::new(RuntimeConfig {
        reconnect: ReconnectPolicy::never(),
        ..test_config()
    })
    .unwrap();
    let (pusher, puller) = connect_pusher(&fixture, &runtime, "/jobs").await;
    let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    transfer.write_all(b"part").await.unwrap();
    let mut incoming = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(
        with_timeout(incoming.read_chunk(64))
            .await
            .unwrap()
            .unwrap(),
        "part"
    );
    with_timeout(fixture.runtime.clone().close_now()).await;
    // Pending operations fail on both sides.
    let error = with_timeout(incoming.read_chunk(64)).await.unwrap_err();
    assert!(
        matches!(error, Error::ConnectionLost(LossCause::LocallyClosed)),
        "{error}"
    );
    let error = with_timeout(async {
        loop {
            if let Err(error) = transfer.write_all(b"more").await {
                break error;
            }
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(
        matches!(error, Error::ConnectionLost(LossCause::PeerClosed(_))),
        "{error}"
    );
    wait_until(|| pusher.peer_count() == 0).await;
    // A send can still be queued until the pusher gives up on the address.
    let error = with_timeout(async {
        loop {
            if let Err(error) = pusher.send(b"x").await {
                break error;
            }
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(
        matches!(error, Error::ConnectionLost(LossCause::PeerClosed(_))),
        "{error}"
    );
}
