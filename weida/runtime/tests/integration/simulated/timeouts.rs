//! Tests of unresponsive peers and idle timeouts.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use weida::{
    Exec, Limits, LossCause, PeerEvent, Resolved, Resolver, RuntimeConfig, SharedResolver,
    TransferMeta, Trust,
};

use super::fixture::{Fixture, next_after_retries, run_until, with_timeout};

#[tokio::test(start_paused = true)]
async fn connection_survives_a_short_partition() {
    let fixture = Fixture::start(1).await;
    let replier = fixture.listener().replier("/x").unwrap();
    let (runtime, ip) = fixture.client();
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&fixture.url("/x")))
        .await
        .unwrap();
    run_until(|| fixture.binding().connection_count() == 1).await;
    fixture.partition(ip);
    let serve = async {
        let mut request = replier.accept().await.unwrap();
        let body = request.body().read_capped(64).await.unwrap();
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        reply.write_all(&body).await.unwrap();
        drop(reply.finish().unwrap());
    };
    let started = Instant::now();
    let gap = Duration::from_secs(12);
    let heal = async {
        tokio::time::sleep(gap).await;
        fixture.heal(ip);
    };
    let all = async { tokio::join!(requester.request(b"hello"), serve, heal) };
    let (reply, ..) = with_timeout(all).await;
    let reply = with_timeout(reply.unwrap().collect(64)).await.unwrap();
    assert_eq!(reply, b"hello");
    assert!(started.elapsed() >= gap, "{:?}", started.elapsed());
    assert_eq!(requester.connection_stats()[0].redials, 0);
    assert!(fixture.net.stats().partitioned > 0);
}

#[tokio::test(start_paused = true)]
async fn long_partition_times_out_and_then_reconnects() {
    let fixture = Fixture::start(2).await;
    let _puller = fixture.listener().puller("/x").unwrap();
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
    let started = Instant::now();
    run_until(|| fixture.binding().connection_count() == 1).await;
    fixture.partition(ip);
    let PeerEvent::Lost { cause, .. } = next_after_retries(&mut events).await else {
        panic!("expected a `Lost` event");
    };
    assert_eq!(cause, LossCause::IdleTimeout);
    let elapsed = started.elapsed();
    // The first unanswered keep-alive restarts the idle timer once.
    assert!(
        elapsed >= Duration::from_secs(30) && elapsed <= Duration::from_secs(41),
        "{elapsed:?}"
    );
    run_until(|| fixture.binding().stats().closed_idle == 1).await;
    fixture.heal(ip);
    assert!(matches!(
        next_after_retries(&mut events).await,
        PeerEvent::Connected { .. }
    ));
    assert_eq!(pusher.connection_stats()[0].redials, 1);
}

#[tokio::test(start_paused = true)]
async fn client_keep_alives_keep_an_idle_connection_open() {
    let fixture = Fixture::start(3).await;
    let (runtime, _) = fixture.client();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&fixture.url("/x")))
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_secs(3600)).await;
    assert_eq!(fixture.binding().connection_count(), 1);
    let stats = pusher.connection_stats();
    assert_eq!((stats.len(), stats[0].redials), (1, 0));
    assert!(stats[0].age >= Duration::from_secs(3600));
}

/// The server does not send keep-alives.
#[tokio::test(start_paused = true)]
async fn smaller_idle_timeout_applies() {
    let idle_timeout = Duration::from_millis(500);
    let limits = Limits {
        idle_timeout,
        ..Limits::default()
    };
    let fixture = Fixture::with_limits(4, limits).await;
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
    let started = Instant::now();
    let PeerEvent::Lost { cause, .. } = next_after_retries(&mut events).await else {
        panic!("expected a `Lost` event");
    };
    assert_eq!(cause, LossCause::IdleTimeout);
    let elapsed = started.elapsed();
    assert!(
        elapsed >= idle_timeout - Duration::from_millis(50),
        "{elapsed:?}"
    );
    assert!(elapsed < Duration::from_secs(2), "{elapsed:?}");
}

#[derive(Debug)]
struct StaticResolver(Vec<SocketAddr>);

impl Resolver for StaticResolver {
    fn resolve<'a>(&'a self, _: &'a Exec, _: &'a str, _: Option<u16>, _: usize) -> Resolved<'a> {
        Box::pin(async { Ok(self.0.clone()) })
    }
}

#[tokio::test(start_paused = true)]
async fn each_unresponsive_address_costs_one_attempt_timeout() {
    let fixture = Fixture::start(5).await;
    let silent = |last| SocketAddr::from(([10, 9, 9, last], 7443));
    let server = fixture.binding().local_addr();
    let (runtime, _) = fixture.client_with(RuntimeConfig {
        resolver: SharedResolver::new(StaticResolver(vec![silent(1), silent(2), server])),
        ..RuntimeConfig::default()
    });
    let peer = runtime.peer(Trust::by_address());
    let key = fixture.identity.fingerprint().unwrap();
    let started = Instant::now();
    with_timeout(peer.connect(&format!("weida://{key}@a.name.of.ours:1/x")))
        .await
        .unwrap();
    let elapsed = started.elapsed();
    assert!(elapsed >= Duration::from_millis(500), "{elapsed:?}");
    assert!(elapsed < Duration::from_millis(550), "{elapsed:?}");
    assert!(fixture.net.stats().unreachable > 0);
}

/// The connection stays open for a pending request even after its endpoint is dropped.
#[tokio::test(start_paused = true)]
async fn pending_request_keeps_its_connection_open() {
    let fixture = Fixture::start(8).await;
    let replier = fixture.listener().replier("/slow").unwrap();
    let (runtime, _) = fixture.client();
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&fixture.url("/slow")))
        .await
        .unwrap();
    let (request, reply) = requester.open(TransferMeta::default()).await.unwrap();
    drop(request.finish().unwrap());
    drop(requester);
    let incoming = with_timeout(replier.accept()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(200)).await;
    let mut response = incoming.reply(TransferMeta::default()).await.unwrap();
    response.write_all(b"at last").await.unwrap();
    drop(response.finish().unwrap());
    let reply = with_timeout(reply.recv()).await.unwrap();
    assert_eq!(with_timeout(reply.collect(64)).await.unwrap(), b"at last");
    // The connection is now unused and is closed.
    run_until(|| fixture.binding().connection_count() == 0).await;
}
