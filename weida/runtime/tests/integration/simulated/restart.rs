//! Tests of clients during a server restart.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use weida::{
    ClientTls, ClientTrust, Identity, Limits, LossCause, PeerEvent, PeerEvents, RuntimeConfig,
    ServerTls, Trust,
};

use super::fixture::{Fixture, next_after_retries, run_until, unreliable_link, with_timeout};

/// Returns the delay before the first reconnect attempt.
async fn first_delay(events: &mut PeerEvents) -> Duration {
    loop {
        if let Some(PeerEvent::Retrying {
            attempt: 1, delay, ..
        }) = with_timeout(events.recv()).await
        {
            return delay;
        }
    }
}

/// Jitter spreads out the reconnect attempts.
#[tokio::test(start_paused = true)]
async fn hundred_clients_reconnect_after_a_restart() {
    const CLIENTS: usize = 100;
    let mut fixture = Fixture::start(1).await;
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        let (runtime, _) = fixture.client();
        let pusher = runtime.pusher(Trust::by_address());
        with_timeout(pusher.connect(&fixture.url("/x")))
            .await
            .unwrap();
        clients.push((pusher.events(), pusher, runtime));
    }
    run_until(|| fixture.binding().connection_count() == CLIENTS).await;
    fixture.stop().await;
    let mut delays = Vec::new();
    for (events, ..) in &mut clients {
        delays.push(first_delay(events).await);
    }
    delays.sort();
    assert!(
        delays[0] >= Duration::from_millis(50) && delays[CLIENTS - 1] <= Duration::from_millis(100)
    );
    delays.dedup();
    assert!(
        delays.len() > CLIENTS / 2,
        "the delays are jittered: {}",
        delays.len()
    );
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(
        clients
            .iter()
            .all(|(_, pusher, _)| pusher.peer_count() == 0)
    );
    fixture.restart().await;
    let puller = fixture.listener().puller("/x").unwrap();
    let restarted_at = Instant::now();
    for (_, pusher, _) in &clients {
        with_timeout(pusher.send(b"back")).await.unwrap();
    }
    for _ in 0..CLIENTS {
        let body = with_timeout(puller.recv()).await.unwrap().collect(8).await;
        assert_eq!(body.unwrap(), b"back");
    }
    assert!(
        restarted_at.elapsed() < Duration::from_secs(30),
        "{:?}",
        restarted_at.elapsed()
    );
    run_until(|| fixture.binding().connection_count() == CLIENTS).await;
    assert_eq!(fixture.binding().stats().refused_at_limit, 0);
    for (_, pusher, _) in &clients {
        let stats = pusher.connection_stats();
        assert_eq!((stats.len(), stats[0].redials), (1, 1));
    }
}

/// The restarted server sends stateless resets long before the idle timeout.
#[tokio::test(start_paused = true)]
async fn restarted_server_resets_connections_from_before_a_crash() {
    let mut fixture = Fixture::start(2).await;
    let (runtime, ip) = fixture.client();
    let pusher = runtime.pusher(Trust::by_address());
    let mut events = pusher.events();
    with_timeout(pusher.connect(&fixture.url("/x")))
        .await
        .unwrap();
    assert!(matches!(
        next_after_retries(&mut events).await,
        PeerEvent::Connected { .. }
    ));
    run_until(|| fixture.binding().connection_count() == 1).await;
    fixture.partition(ip);
    fixture.stop().await;
    fixture.restart().await;
    fixture.heal(ip);
    let started = Instant::now();
    assert!(matches!(
        next_after_retries(&mut events).await,
        PeerEvent::Lost { .. }
    ));
    assert!(matches!(
        next_after_retries(&mut events).await,
        PeerEvent::Connected { .. }
    ));
    // The next keep-alive triggers the reset.
    assert!(
        started.elapsed() < Duration::from_secs(12),
        "{:?}",
        started.elapsed()
    );
}

/// The CONNECTION_CLOSE must be sent even while MTU probes occupy the initial congestion window.
#[tokio::test(start_paused = true)]
async fn close_right_after_the_handshake_reaches_the_peer() {
    for step in 0..24 {
        let mut fixture = Fixture::start(step).await;
        let puller = fixture.listener().puller("/x").unwrap();
        let (runtime, _) = fixture.client();
        let pusher = runtime.pusher(Trust::by_address());
        let mut events = pusher.events();
        with_timeout(pusher.connect(&fixture.url("/x")))
            .await
            .unwrap();
        assert!(matches!(
            next_after_retries(&mut events).await,
            PeerEvent::Connected { .. }
        ));
        with_timeout(pusher.send(b"x")).await.unwrap();
        // Dropping the transfer queues a STOP_SENDING ahead of the close.
        drop(with_timeout(puller.recv()).await.unwrap());
        tokio::time::sleep(Duration::from_micros(500 * step)).await;
        let started = Instant::now();
        fixture.stop().await;
        let PeerEvent::Lost { cause, .. } = next_after_retries(&mut events).await else {
            panic!("expected a `Lost` event");
        };
        assert!(matches!(cause, LossCause::PeerClosed(Some(_))), "{cause:?}");
        let elapsed = started.elapsed();
        assert!(elapsed < Duration::from_secs(1), "{step}: {elapsed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn backoff_resets_only_after_30_seconds_of_uptime() {
    let fixture = Fixture::start(3).await;
    let addr = SocketAddr::new(fixture.ip(), 7444);
    let tls = ServerTls::new(fixture.identity.clone()).require_client(ClientTrust::AnyKey);
    let binding = fixture.listener().bind_quic(addr, tls).await.unwrap();
    let identity = Identity::generate().unwrap();
    let (runtime, _) = fixture.client();
    let pusher =
        runtime.pusher(ClientTls::new(Trust::by_address()).with_identity(identity.clone()));
    let mut events = pusher.events();
    let key = fixture.identity.fingerprint().unwrap();
    let url = format!("weida://{key}@{}/x", binding.local_addr());
    with_timeout(pusher.connect(&url)).await.unwrap();
    for (uptime_secs, expected_attempt) in [(1, 1), (29, 2), (1, 3), (31, 1), (1, 2)] {
        let up = with_timeout(events.recv()).await.unwrap();
        assert!(matches!(up, PeerEvent::Connected { .. }), "{up:?}");
        tokio::time::sleep(Duration::from_secs(uptime_secs)).await;
        assert_eq!(binding.disconnect(identity.fingerprint().unwrap()), 1);
        let lost = with_timeout(events.recv()).await.unwrap();
        assert!(matches!(lost, PeerEvent::Lost { .. }), "{lost:?}");
        let Some(PeerEvent::Retrying { attempt, delay, .. }) = with_timeout(events.recv()).await
        else {
            panic!("expected a `Retrying` event");
        };
        assert_eq!(attempt, expected_attempt, "after {uptime_secs} s");
        // The delay is between half and all of 100 ms, doubled for each attempt.
        let max_delay = Duration::from_millis(100 << (attempt - 1));
        assert!(delay >= max_delay / 2 && delay <= max_delay, "{delay:?}");
    }
}

/// After an unsubscribe, the next SUBSCRIBE must not overtake the UNSUBSCRIBE. Otherwise the server
/// would briefly count too many subscriptions and close the connection.
#[tokio::test(start_paused = true)]
async fn replacing_a_filter_at_the_limit_does_not_exceed_it() {
    const MAX: usize = 4;
    let limits = Limits {
        max_subscriptions: MAX,
        ..Limits::default()
    };
    let fixture = Fixture::with_limits(4, limits.clone()).await;
    let publisher = fixture.listener().publisher("/x").unwrap();
    let (runtime, _) = fixture.client_with(RuntimeConfig {
        limits,
        ..RuntimeConfig::default()
    });
    let subscriber = runtime.subscriber(Trust::by_address());
    for n in 0..MAX {
        subscriber.subscribe(&n.to_string()).await.unwrap();
    }
    with_timeout(subscriber.connect(&fixture.url("/x")))
        .await
        .unwrap();
    run_until(|| publisher.filter_count() == MAX).await;
    fixture.net.set_link(unreliable_link());
    for n in MAX..200 {
        let old = (n - MAX).to_string();
        let new = n.to_string();
        with_timeout(subscriber.unsubscribe(&old)).await.unwrap();
        with_timeout(subscriber.subscribe(&new)).await.unwrap();
    }
    run_until(|| publisher.filter_count() == MAX).await;
    assert_eq!(subscriber.connection_stats()[0].redials, 0);
}
