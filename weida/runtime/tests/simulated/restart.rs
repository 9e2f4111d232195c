//! A server that goes and comes back, seen by its clients. `[weida 6.2]`

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use weida::{
    ClientTls, ClientTrust, Identity, Limits, LossCause, PeerEvent, PeerEvents, RuntimeConfig,
    ServerTls, Trust,
};

use super::world::{World, eventually, rough, settled, soon};

/// When the first redial after a loss begins.
async fn first_delay(events: &mut PeerEvents) -> Duration {
    loop {
        if let Some(PeerEvent::Retrying {
            attempt: 1, delay, ..
        }) = soon(events.recv()).await
        {
            return delay;
        }
    }
}

/// A hundred clients lose one server. All come back, and not in lockstep.
#[tokio::test(start_paused = true)]
async fn rd_1_rd_7_a_hundred_diallers_outlive_one_restart() {
    const CLIENTS: usize = 100;
    let mut world = World::start(1).await;
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        let (runtime, _) = world.client();
        let pusher = runtime.pusher(Trust::by_address());
        soon(pusher.connect(&world.url("/x"))).await.unwrap();
        clients.push((pusher.events(), pusher, runtime));
    }
    eventually(|| world.binding().connection_count() == CLIENTS).await;
    world.stop().await;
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
    world.start_again().await;
    let puller = world.listener().puller("/x").unwrap();
    let back = Instant::now();
    for (_, pusher, _) in &clients {
        soon(pusher.send(b"back")).await.unwrap();
    }
    for _ in 0..CLIENTS {
        let body = soon(puller.recv()).await.unwrap().collect(8).await;
        assert_eq!(body.unwrap(), b"back");
    }
    assert!(
        back.elapsed() < Duration::from_secs(30),
        "{:?}",
        back.elapsed()
    );
    eventually(|| world.binding().connection_count() == CLIENTS).await;
    assert_eq!(world.binding().stats().refused_at_a_cap, 0);
    for (_, pusher, _) in &clients {
        let stats = pusher.connection_stats();
        assert_eq!((stats.len(), stats[0].redials), (1, 1));
    }
}

/// A server that died in silence answers for its predecessor when it is back,
/// long before the idle timeout.
#[tokio::test(start_paused = true)]
async fn rd_1_a_successor_ends_the_connections_of_a_crash() {
    let mut world = World::start(2).await;
    let (runtime, ip) = world.client();
    let pusher = runtime.pusher(Trust::by_address());
    let mut events = pusher.events();
    soon(pusher.connect(&world.url("/x"))).await.unwrap();
    assert!(matches!(
        settled(&mut events).await,
        PeerEvent::Connected { .. }
    ));
    eventually(|| world.binding().connection_count() == 1).await;
    world.cut(ip);
    world.stop().await;
    world.start_again().await;
    world.heal(ip);
    let began = Instant::now();
    assert!(matches!(settled(&mut events).await, PeerEvent::Lost { .. }));
    assert!(matches!(
        settled(&mut events).await,
        PeerEvent::Connected { .. }
    ));
    // The next keep-alive is what the successor hears.
    assert!(
        began.elapsed() < Duration::from_secs(12),
        "{:?}",
        began.elapsed()
    );
}

/// DR-1: whoever shuts down soon after a handshake is heard, although the search
/// for the largest datagram takes its part of the first congestion window.
#[tokio::test(start_paused = true)]
async fn dr_1_a_close_soon_after_the_handshake_is_heard() {
    for moment in 0..24 {
        let mut world = World::start(moment).await;
        let puller = world.listener().puller("/x").unwrap();
        let (runtime, _) = world.client();
        let pusher = runtime.pusher(Trust::by_address());
        let mut events = pusher.events();
        soon(pusher.connect(&world.url("/x"))).await.unwrap();
        assert!(matches!(
            settled(&mut events).await,
            PeerEvent::Connected { .. }
        ));
        soon(pusher.send(b"x")).await.unwrap();
        // Unread: what this side says about it waits to be sent with the close.
        drop(soon(puller.recv()).await.unwrap());
        tokio::time::sleep(Duration::from_micros(500 * moment)).await;
        let began = Instant::now();
        world.stop().await;
        let PeerEvent::Lost { cause, .. } = settled(&mut events).await else {
            panic!("not lost");
        };
        assert!(matches!(cause, LossCause::PeerClosed(Some(_))), "{cause:?}");
        let took = began.elapsed();
        assert!(took < Duration::from_secs(1), "{moment}: {took:?}");
    }
}

/// Only a connection that stayed up for 30 s earns a fresh schedule: what dies
/// sooner is redialled ever more slowly. `[weida 6.2]`
#[tokio::test(start_paused = true)]
async fn wire_23_attempts_start_over_only_after_a_long_life() {
    let world = World::start(3).await;
    let addr = SocketAddr::new(world.ip(), 7444);
    let tls = ServerTls::new(world.identity.clone()).require_client(ClientTrust::AnyKey);
    let binding = world.listener().bind_quic(addr, tls).await.unwrap();
    let me = Identity::generate().unwrap();
    let (runtime, _) = world.client();
    let pusher = runtime.pusher(ClientTls::new(Trust::by_address()).with_identity(me.clone()));
    let mut events = pusher.events();
    let key = world.identity.fingerprint().unwrap();
    let url = format!("weida://{key}@{}/x", binding.local_addr());
    soon(pusher.connect(&url)).await.unwrap();
    for (lives, next) in [(1, 1), (29, 2), (1, 3), (31, 1), (1, 2)] {
        let up = soon(events.recv()).await.unwrap();
        assert!(matches!(up, PeerEvent::Connected { .. }), "{up:?}");
        tokio::time::sleep(Duration::from_secs(lives)).await;
        assert_eq!(binding.disconnect(me.fingerprint().unwrap()), 1);
        let lost = soon(events.recv()).await.unwrap();
        assert!(matches!(lost, PeerEvent::Lost { .. }), "{lost:?}");
        let Some(PeerEvent::Retrying { attempt, delay, .. }) = soon(events.recv()).await else {
            panic!("expected a `Retrying` event");
        };
        assert_eq!(attempt, next, "after {lives} s");
        // 100 ms, twice as much for each attempt, the upper half of it.
        let most = Duration::from_millis(100 << (attempt - 1));
        assert!(delay >= most / 2 && delay <= most, "{delay:?}");
    }
}

/// A filter that takes the place of another is never one too many, though the
/// two frames may arrive the other way round. `[wire 11, 21]`
#[tokio::test(start_paused = true)]
async fn s17_12_swapping_a_filter_at_the_limit_does_not_pass_it() {
    const MAX: usize = 4;
    let limits = Limits {
        max_subscriptions: MAX,
        ..Limits::default()
    };
    let world = World::with(4, limits.clone()).await;
    let publisher = world.listener().publisher("/x").unwrap();
    let (runtime, _) = world.client_with(RuntimeConfig {
        limits,
        ..RuntimeConfig::default()
    });
    let subscriber = runtime.subscriber(Trust::by_address());
    for n in 0..MAX {
        subscriber.subscribe(&n.to_string()).await.unwrap();
    }
    soon(subscriber.connect(&world.url("/x"))).await.unwrap();
    eventually(|| publisher.filter_count() == MAX).await;
    world.net.set_link(rough());
    for n in MAX..200 {
        let (old, new) = ((n - MAX).to_string(), n.to_string());
        soon(subscriber.unsubscribe(&old)).await.unwrap();
        soon(subscriber.subscribe(&new)).await.unwrap();
    }
    eventually(|| publisher.filter_count() == MAX).await;
    assert_eq!(subscriber.connection_stats()[0].redials, 0);
}
