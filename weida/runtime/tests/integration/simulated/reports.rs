//! Tests of path reports, with which each peer sends its QUIC statistics (RTT, congestion window,
//! MTU) to the other. See `docs/internals/wire-protocol.md#report`.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use weida::{
    Limits, Network, Pusher, RemoteStats, Runtime, RuntimeConfig, SimLink, TransferMeta, Trust,
};

use super::fixture::{Fixture, run_until, with_timeout};

fn reporting_limits() -> Limits {
    Limits {
        path_report: true,
        ..Limits::default()
    }
}

async fn connect_pusher(fixture: &Fixture, limits: Limits) -> (Runtime, Pusher) {
    let (runtime, _) = fixture.client_with(RuntimeConfig {
        limits,
        ..RuntimeConfig::default()
    });
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&fixture.url("/x")))
        .await
        .unwrap();
    (runtime, pusher)
}

fn remote_stats(pusher: &Pusher) -> Option<RemoteStats> {
    pusher.connection_stats()[0].remote
}

/// The first record is sent immediately, then one every 2 s.
#[tokio::test(start_paused = true)]
async fn path_is_reported_if_both_peers_enable_it() {
    let fixture = Fixture::with_limits(1, reporting_limits()).await;
    fixture
        .net
        .set_link(SimLink::default().with_latency(Duration::from_millis(40)));
    let _puller = fixture.listener().puller("/x").unwrap();
    let (_runtime, pusher) = connect_pusher(&fixture, reporting_limits()).await;
    run_until(|| remote_stats(&pusher).is_some()).await;
    let first = remote_stats(&pusher).unwrap();
    assert!(first.age <= Duration::from_millis(50), "{:?}", first.age);
    let body = vec![7; 100_000];
    with_timeout(pusher.send(&body)).await.unwrap();
    tokio::time::sleep(Duration::from_millis(4500)).await;
    let later = remote_stats(&pusher).unwrap();
    assert!(later.age < Duration::from_secs(2), "{:?}", later.age);
    let rtt = Duration::from_millis(80)..Duration::from_millis(120);
    assert!(rtt.contains(&later.min_rtt), "{:?}", later.min_rtt);
    assert!(later.rx.bytes > first.rx.bytes + 100_000, "{later:?}");
    assert!(later.cwnd > 0 && later.current_mtu >= 1200, "{later:?}");
    // The peer cannot have received more than was sent.
    let sent = pusher.connection_stats()[0].transport.unwrap().tx;
    assert!(later.rx.datagrams <= sent.datagrams, "{later:?} {sent:?}");
}

#[tokio::test(start_paused = true)]
async fn path_is_not_reported_if_one_peer_disables_it() {
    for (server_limits, client_limits) in [
        (reporting_limits(), Limits::default()),
        (Limits::default(), reporting_limits()),
    ] {
        let fixture = Fixture::with_limits(2, server_limits).await;
        let (_runtime, pusher) = connect_pusher(&fixture, client_limits).await;
        // Wait for MTU discovery to finish.
        tokio::time::sleep(Duration::from_secs(5)).await;
        let sent_before = fixture.net.stats().sent;
        tokio::time::sleep(Duration::from_secs(8)).await;
        assert!(remote_stats(&pusher).is_none());
        let sent = fixture.net.stats().sent - sent_before;
        assert!(sent < 10, "{sent} datagrams on an idle connection");
    }
}

#[tokio::test(start_paused = true)]
async fn reports_do_not_keep_an_unused_connection_open() {
    let fixture = Fixture::with_limits(3, reporting_limits()).await;
    let (runtime, pusher) = connect_pusher(&fixture, reporting_limits()).await;
    let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    drop(with_timeout(transfer.write_all(b"x")).await);
    drop((transfer, pusher));
    tokio::time::sleep(Duration::from_secs(100)).await;
    assert_eq!(fixture.binding().connection_count(), 0);
    drop(runtime);
}

#[tokio::test(start_paused = true)]
async fn report_age_grows_during_a_partition() {
    let fixture = Fixture::with_limits(4, reporting_limits()).await;
    let (runtime, _) = fixture.client_with(RuntimeConfig {
        limits: reporting_limits(),
        ..RuntimeConfig::default()
    });
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&fixture.url("/x")))
        .await
        .unwrap();
    run_until(|| remote_stats(&pusher).is_some()).await;
    fixture.net.isolate(fixture.ip());
    tokio::time::sleep(Duration::from_secs(9)).await;
    let age = remote_stats(&pusher).unwrap().age;
    assert!(age > Duration::from_secs(7), "{age:?}");
    fixture.net.rejoin(fixture.ip());
    run_until(|| remote_stats(&pusher).unwrap().age < Duration::from_secs(2)).await;
}

#[tokio::test(start_paused = true)]
async fn report_stream_does_not_hold_a_closed_connections_slot() {
    let fixture = Fixture::start(4).await;
    let network = Network::sim(&fixture.net);
    let addr = SocketAddr::from((network.ip().unwrap(), 9000));
    let server = Runtime::new(RuntimeConfig {
        limits: reporting_limits(),
        max_connections: 1,
        network,
        ..RuntimeConfig::default()
    })
    .unwrap();
    let listener = server.listener();
    let any = SocketAddr::from(([0, 0, 0, 0], addr.port()));
    let binding = listener.bind_quic(any, fixture.identity.clone()).await;
    let _binding = binding.unwrap();
    let url = format!(
        "weida://{}@{addr}/x",
        fixture.identity.fingerprint().unwrap()
    );
    let (runtime, _) = fixture.client_with(RuntimeConfig {
        limits: reporting_limits(),
        ..RuntimeConfig::default()
    });
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&url)).await.unwrap();
    run_until(|| remote_stats(&pusher).is_some()).await;
    with_timeout(runtime.close_now()).await;
    let ended = Instant::now();
    let (runtime, _) = fixture.client();
    let peer = runtime.peer(Trust::by_address());
    while with_timeout(peer.connect(&url)).await.is_err() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(
        ended.elapsed() < Duration::from_secs(1),
        "{:?}",
        ended.elapsed()
    );
}
