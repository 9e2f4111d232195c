//! What a partition that outlasts the idle timeout leaves behind: an outcome for
//! everything, and no word of what was missed. `[weida 6.2, 7.2]`

use std::time::Duration;

use tokio::time::Instant;
use weida::{Error, LossCause, PeerEvent, ReconnectPolicy, RuntimeConfig, TransferMeta, Trust};

use super::world::{World, eventually, settled, soon};

/// TX-13: a finished request is unknown and never lost, an unfinished transfer
/// is lost and never unknown, and both say so when the connection ends.
#[tokio::test(start_paused = true)]
async fn tx_13_what_a_partition_swallows_is_unknown_only_after_its_end() {
    let world = World::start(1).await;
    let _replier = world.listener().replier("/ask").unwrap();
    let puller = world.listener().puller("/push").unwrap();
    let (runtime, ip) = world.client_with(RuntimeConfig {
        reconnect: ReconnectPolicy::never(),
        ..RuntimeConfig::default()
    });
    let requester = runtime.requester(Trust::by_address());
    soon(requester.connect(&world.url("/ask"))).await.unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    soon(pusher.connect(&world.url("/push"))).await.unwrap();
    let mut unfinished = soon(pusher.open(TransferMeta::default())).await.unwrap();
    soon(unfinished.write_all(b"half")).await.unwrap();
    let mut arrived = soon(puller.recv()).await.unwrap();
    assert_eq!(soon(arrived.read_chunk(64)).await.unwrap().unwrap(), "half");
    let mut finished = soon(pusher.open(TransferMeta::default())).await.unwrap();
    world.cut(ip);
    let began = Instant::now();
    soon(finished.write_all(b"whole")).await.unwrap();
    let receipt = finished.finish().unwrap();
    let cut_off = async {
        loop {
            match unfinished.write_all(b"more").await {
                Ok(()) => tokio::time::sleep(Duration::from_secs(1)).await,
                Err(error) => break error,
            }
        }
    };
    let all = async { tokio::join!(requester.request(b"?"), receipt.delivered(), cut_off) };
    let (asked, delivered, cut_off) = soon(all).await;
    assert!(matches!(asked.map(drop), Err(Error::Indeterminate)));
    assert!(matches!(delivered, Err(Error::Indeterminate)));
    let lost = matches!(cut_off, Error::ConnectionLost(LossCause::IdleTimeout));
    assert!(lost, "{cut_off}");
    assert!(began.elapsed() >= Duration::from_secs(30));
    // At the other side the read ends in an error, and nothing else came.
    assert!(soon(arrived.read_chunk(64)).await.is_err());
    let more = tokio::time::timeout(Duration::from_secs(60), puller.recv());
    assert!(more.await.is_err(), "a message crossed the partition");
}

/// RD-5: the filters come back with the subscriber, what was published
/// meanwhile does not.
#[tokio::test(start_paused = true)]
async fn rd_5_a_subscriber_that_was_cut_off_is_served_again_and_missed_the_rest() {
    let world = World::start(2).await;
    let publisher = world.listener().publisher("/x").unwrap();
    let (runtime, ip) = world.client();
    let subscriber = runtime.subscriber(Trust::by_address());
    let mut events = subscriber.events();
    soon(subscriber.subscribe("a.*")).await.unwrap();
    soon(subscriber.connect(&world.url("/x"))).await.unwrap();
    eventually(|| publisher.filter_count() == 1).await;
    assert!(matches!(
        settled(&mut events).await,
        PeerEvent::Connected { .. }
    ));
    world.cut(ip);
    assert!(matches!(settled(&mut events).await, PeerEvent::Lost { .. }));
    // This side hears nothing either, and forgets the filters.
    eventually(|| publisher.filter_count() == 0).await;
    assert_eq!(publisher.publish("a.b", "missed").unwrap(), 0);
    world.heal(ip);
    eventually(|| publisher.filter_count() == 1).await;
    assert_eq!(publisher.publish("a.b", "after").unwrap(), 1);
    let copy = soon(subscriber.recv()).await.unwrap();
    assert_eq!(soon(copy.collect(16)).await.unwrap(), b"after");
}
