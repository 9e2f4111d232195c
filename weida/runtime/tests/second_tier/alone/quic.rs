//! Tests of floods over QUIC, and of a close that has only 100 ms to leave.

use weida::{Runtime, RuntimeConfig, Trust};
use weida_testkit::wait_until;

use crate::common::{Server, client, with_timeout};
use crate::quic::pubsub::fixture::assert_no_drops;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_dropped_for_256_subscribers() {
    assert_no_drops(256, 8).await;
}

#[tokio::test]
async fn ten_thousand_small_pushes_all_arrive_exactly_once() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/jobs").await;
    let send = async {
        for n in 0..10_000u32 {
            pusher.send(&n.to_be_bytes()).await.unwrap();
        }
    };
    let receive = async {
        let mut seen = vec![false; 10_000];
        for _ in 0..10_000 {
            let body = puller.recv().await.unwrap().collect(4).await.unwrap();
            let n = u32::from_be_bytes(body.try_into().unwrap()) as usize;
            assert!(!std::mem::replace(&mut seen[n], true), "{n} twice");
        }
    };
    with_timeout(async { tokio::join!(send, receive) }).await;
}

/// Without CONNECTION_CLOSE, peers would keep the connections until the idle timeout.
#[tokio::test]
async fn dropped_owned_runtime_notifies_its_peers() {
    let server = Server::start().await;
    let runtime = Runtime::owned(RuntimeConfig::default()).unwrap();
    let peer = runtime.peer(Trust::by_address());
    with_timeout(peer.connect(&server.url("/x"))).await.unwrap();
    wait_until(|| server.binding.connection_count() == 1).await;
    drop((peer, runtime));
    wait_until(|| server.binding.connection_count() == 0).await;
    assert_eq!(server.binding.stats().closed_idle, 0);
}
