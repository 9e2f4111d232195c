//! Tests of the statistics of runtimes, bindings and outboxes.

use weida::{ClientTrust, OutboxFull, Runtime, RuntimeConfig, ServerTls, Trust};
use weida_testkit::wait_until;

use crate::common::{Server, client, loopback, test_config, with_timeout};

#[tokio::test]
async fn totals_include_closed_connections() {
    let server = Server::start().await;
    let puller = server.listener.puller("/x").unwrap();
    let dialer = client();
    assert_eq!(dialer.transport_totals(), weida::TransportTotals::default());
    let pusher = dialer.pusher(Trust::by_address());
    with_timeout(pusher.connect(&server.url("/x")))
        .await
        .unwrap();
    with_timeout(pusher.send(&[7; 100_000])).await.unwrap();
    let received = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(
        with_timeout(received.collect(1 << 20)).await.unwrap().len(),
        100_000
    );

    let out = dialer.transport_totals();
    let accepted = server.runtime.transport_totals();
    assert_eq!((out.dialed.connections, out.accepted.connections), (1, 0));
    assert_eq!(
        (accepted.dialed.connections, accepted.accepted.connections),
        (0, 1)
    );
    assert!(out.dialed.tx.bytes > 100_000 && accepted.accepted.rx.bytes > 100_000);
    assert!(out.dialed.tx.datagrams > 0 && out.dialed.tx_ios > 0 && out.dialed.rx_ios > 0);
    let binding_stats = server.binding.stats();
    assert_eq!(
        (
            binding_stats.accepted,
            binding_stats.handshakes_failed,
            binding_stats.closed_by_peer
        ),
        (1, 0, 0)
    );
    assert_eq!(binding_stats.handshakes.counts.iter().sum::<u64>(), 1);
    assert!(!binding_stats.handshakes.sum.is_zero());

    let before = out.dialed.tx.bytes;
    with_timeout(dialer.clone().close_now()).await;
    wait_until(|| dialer.transport_totals().dialed.connections == 0).await;
    assert!(dialer.transport_totals().dialed.tx.bytes >= before);
    wait_until(|| server.binding.stats().closed_by_peer == 1).await;
    let after = server.runtime.transport_totals().accepted;
    assert_eq!(after.connections, 0);
    assert!(after.rx.bytes > 100_000);
}

/// Covers a connection above the limit and a client without the required key.
#[tokio::test]
async fn binding_counts_rejected_connections() {
    let config = RuntimeConfig {
        max_connections: 1,
        ..test_config()
    };
    let server = Server::with_config(config).await;
    let runtime = client();
    let peer = runtime.peer(Trust::by_address());
    with_timeout(peer.connect(&server.url("/x"))).await.unwrap();
    wait_until(|| server.binding.stats().accepted == 1).await;
    let second = client();
    let result = with_timeout(second.peer(Trust::by_address()).connect(&server.url("/x"))).await;
    assert!(result.is_err());
    assert!(server.binding.stats().refused_at_limit >= 1);

    let strict = Runtime::new(test_config()).unwrap();
    let tls = ServerTls::new(server.identity.clone()).require_client(ClientTrust::AnyKey);
    let binding = strict.listener().bind_quic(loopback(), tls).await.unwrap();
    let url = format!("weida://{}@{}/x", server.fingerprint, binding.local_addr());
    let result = with_timeout(second.peer(Trust::by_address()).connect(&url)).await;
    assert!(result.is_err());
    wait_until(|| binding.stats().handshakes_failed == 1).await;
    assert_eq!(binding.stats().handshakes_abandoned, 0);
    assert_eq!(binding.stats().accepted, 0);
}

#[tokio::test]
async fn outbox_reports_its_depth() {
    let server = Server::start().await;
    let runtime = Runtime::new(RuntimeConfig {
        outbox_messages: 3,
        outbox_full: OutboxFull::Drop,
        ..test_config()
    })
    .unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&server.url("/x")))
        .await
        .unwrap();
    assert_eq!((pusher.outbox_messages(), pusher.outbox_bytes()), (0, 0));
    with_timeout(server.runtime.close_now()).await;
    wait_until(|| pusher.peer_count() == 0).await;
    // The flush task holds the first message, which is not counted.
    for _ in 0..10 {
        with_timeout(pusher.send(b"four")).await.unwrap();
        tokio::task::yield_now().await;
    }
    let waiting = pusher.outbox_messages();
    assert_eq!((waiting, pusher.outbox_bytes()), (3, 12));
    assert!((6..=7).contains(&pusher.dropped()), "{}", pusher.dropped());
}
