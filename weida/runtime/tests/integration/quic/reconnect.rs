//! Tests of reconnecting, connection events and the outbox.

use std::time::Duration;

use weida::{
    ClientTls, Error, GiveUp, Identity, LossCause, OutboxFull, PeerEvent, PeerEvents,
    ReconnectPolicy, Runtime, RuntimeConfig, ServerTls, TransferMeta, Trust, TrustSource,
};
use weida_testkit::{SteppedClock, wait_until};

use crate::common::raw::RawServer;
use crate::common::relay::Relay;
use crate::common::{Server, client, private_dir, stays_pending, test_config, with_timeout};

fn fast_reconnect() -> RuntimeConfig {
    RuntimeConfig {
        reconnect: ReconnectPolicy {
            initial: Duration::from_millis(20),
            max: Duration::from_millis(200),
            ..ReconnectPolicy::default()
        },
        ..test_config()
    }
}

async fn next_event(events: &mut PeerEvents) -> PeerEvent {
    with_timeout(events.recv())
        .await
        .expect("the endpoint is alive")
}

/// Returns the next event other than `Retrying`.
async fn next_after_retries(events: &mut PeerEvents) -> PeerEvent {
    loop {
        match next_event(events).await {
            PeerEvent::Retrying { .. } => {}
            other => return other,
        }
    }
}

/// A server that can be stopped and started again on its port.
struct RestartableServer {
    server: Option<Server>,
    identity: Identity,
    addr: std::net::SocketAddr,
}

impl RestartableServer {
    async fn start() -> Self {
        let server = Server::restartable().await;
        Self {
            identity: server.identity.clone(),
            addr: server.binding.local_addr(),
            server: Some(server),
        }
    }

    fn server(&self) -> &Server {
        self.server.as_ref().unwrap()
    }

    async fn stop(&mut self) {
        let server = self.server.take().unwrap();
        with_timeout(server.runtime.close_now()).await;
    }

    async fn restart(&mut self) {
        self.start_as(self.identity.clone()).await;
    }

    async fn start_as(&mut self, identity: Identity) {
        let config = test_config();
        self.server = Some(Server::bind(config, identity, self.addr).await);
    }
}

#[tokio::test]
async fn send_without_connect_fails_immediately() {
    let runtime = client();
    let pusher = runtime.pusher(Trust::by_address());
    let requester = runtime.requester(Trust::by_address());
    for error in [
        pusher.send(b"").await.unwrap_err(),
        pusher
            .open(TransferMeta::default())
            .await
            .map(drop)
            .unwrap_err(),
        requester.request(b"").await.map(drop).unwrap_err(),
    ] {
        assert!(matches!(error, Error::NotConnected), "{error}");
    }
}

/// The wait is limited by `send_timeout`.
#[tokio::test]
async fn operation_waits_for_the_reconnect() {
    let mut host = RestartableServer::start().await;
    let puller = host.server().listener.puller("/x").unwrap();
    let runtime = Runtime::new(fast_reconnect()).unwrap();
    let timeout_runtime = Runtime::new(RuntimeConfig {
        send_timeout: Some(Duration::from_millis(150)),
        ..fast_reconnect()
    })
    .unwrap();
    let url = host.server().url("/x");
    let waiting = runtime.pusher(Trust::by_address());
    let timing_out = timeout_runtime.pusher(Trust::by_address());
    with_timeout(waiting.connect(&url)).await.unwrap();
    with_timeout(timing_out.connect(&url)).await.unwrap();
    drop(puller);
    host.stop().await;
    wait_until(|| timing_out.peer_count() == 0 && waiting.peer_count() == 0).await;
    let error = with_timeout(timing_out.open(TransferMeta::default()))
        .await
        .map(drop)
        .unwrap_err();
    assert!(
        matches!(error, Error::ConnectionLost(LossCause::PeerClosed(_))),
        "{error:?}"
    );
    let mut open = Box::pin(waiting.open(TransferMeta::default()));
    assert!(stays_pending(&mut open).await);
    host.restart().await;
    let puller = host.server().listener.puller("/x").unwrap();
    let mut transfer = with_timeout(open).await.unwrap();
    transfer.write_all(b"late").await.unwrap();
    transfer.finish().unwrap();
    let incoming = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(with_timeout(incoming.collect(8)).await.unwrap(), b"late");
}

/// A killed server sends no CONNECTION_CLOSE. Its successor sends a stateless reset long before the
/// idle timeout.
#[tokio::test]
async fn crashed_server_is_detected_when_it_restarts() {
    let _clock = SteppedClock::start();
    let mut host = RestartableServer::start().await;
    let puller = host.server().listener.puller("/x").unwrap();
    let relay = Relay::start(host.addr).await;
    let runtime = Runtime::new(fast_reconnect()).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    let url = host.server().url_via(relay.addr(), "/x");
    with_timeout(pusher.connect(&url)).await.unwrap();
    let mut events = pusher.events();
    // Drop the server's CONNECTION_CLOSE.
    relay.partition();
    drop(puller);
    host.stop().await;
    host.restart().await;
    let puller = host.server().listener.puller("/x").unwrap();
    relay.heal();
    assert_eq!(pusher.peer_count(), 1, "the client has not noticed yet");
    let mut transfer = with_timeout(pusher.open(TransferMeta::default()))
        .await
        .unwrap();
    // The outcome of this transfer is unknown.
    let _: weida::Result<()> = transfer.write_all(&[0; 2000]).await;
    let lost = tokio::time::timeout(Duration::from_secs(8), events.recv());
    let lost = lost
        .await
        .expect("the loss is detected long before the idle timeout");
    assert!(matches!(lost, Some(PeerEvent::Lost { .. })), "{lost:?}");
    with_timeout(pusher.send(b"again")).await.unwrap();
    let incoming = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(with_timeout(incoming.collect(8)).await.unwrap(), b"again");
}

#[tokio::test]
async fn reconnect_rejects_a_changed_key() {
    let mut host = RestartableServer::start().await;
    let runtime = Runtime::new(fast_reconnect()).unwrap();
    // Both keys are trusted, but a reconnect requires the original one.
    let one = Identity::generate_for(["localhost"]).unwrap();
    let two = Identity::generate_for(["localhost"]).unwrap();
    host.stop().await;
    host.start_as(one.clone()).await;
    let trust = Trust::pin(one.fingerprint().unwrap()).and_pin(two.fingerprint().unwrap());
    let requester = runtime.requester(trust);
    let url = format!("weida://{}/x", host.addr);
    with_timeout(requester.connect(&url)).await.unwrap();
    let mut events = requester.events();
    host.stop().await;
    host.start_as(two.clone()).await;
    assert!(matches!(
        next_event(&mut events).await,
        PeerEvent::Lost { .. }
    ));
    let PeerEvent::GaveUp { why, .. } = next_after_retries(&mut events).await else {
        panic!("the changed key was accepted");
    };
    let presented = Some(two.fingerprint().unwrap());
    assert_eq!(why, GiveUp::PeerChanged { presented });
    let error = with_timeout(requester.request(b""))
        .await
        .map(drop)
        .unwrap_err();
    assert!(
        matches!(error, Error::Untrusted(fp) if Some(fp) == presented),
        "{error}"
    );
}

/// While a CA file is being replaced, it can be missing or incomplete.
#[tokio::test]
async fn unreadable_ca_file_is_retried() {
    let mut host = RestartableServer::start().await;
    let dir = private_dir();
    let file = dir.path().join("ca.pem");
    let anchor = Identity::generate().unwrap().certificate_pem().unwrap();
    std::fs::write(&file, &anchor).unwrap();
    let runtime = Runtime::new(fast_reconnect()).unwrap();
    let key = host.identity.fingerprint().unwrap();
    let pusher = runtime.pusher(Trust::pin(key).and_anchor_file(&file));
    with_timeout(pusher.connect(&format!("weida://{}/x", host.addr)))
        .await
        .unwrap();
    let mut events = pusher.events();
    std::fs::remove_file(&file).unwrap();
    host.stop().await;
    while !matches!(next_event(&mut events).await, PeerEvent::Lost { .. }) {}
    with_timeout(pusher.send(b"kept")).await.unwrap();
    for missing in [true, false] {
        for _ in 0..2 {
            let next = next_event(&mut events).await;
            assert!(matches!(next, PeerEvent::Retrying { .. }), "{next:?}");
        }
        if missing {
            std::fs::write(&file, &anchor[..anchor.len() / 2]).unwrap();
        }
    }
    std::fs::write(&file, &anchor).unwrap();
    host.restart().await;
    let puller = host.server().listener.puller("/x").unwrap();
    let queued = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(with_timeout(queued.collect(8)).await.unwrap(), b"kept");
}

#[tokio::test]
async fn unreadable_ca_file_at_the_server_is_retried() {
    let server = Server::start().await;
    let dir = private_dir();
    let file = dir.path().join("ca.pem");
    let client_identity = Identity::generate().unwrap();
    let key = client_identity.fingerprint().unwrap();
    let trust = TrustSource::external(Trust::pin(key));
    let tls = ServerTls::new(server.identity.clone()).require_client(trust.clone());
    let binding = server
        .listener
        .bind_quic(crate::common::loopback(), tls)
        .await;
    let binding = binding.unwrap();
    let runtime = Runtime::new(fast_reconnect()).unwrap();
    let peer = runtime.peer(ClientTls::new(Trust::by_address()).with_identity(client_identity));
    let url = format!("weida://{}@{}/x", server.fingerprint, binding.local_addr());
    with_timeout(peer.connect(&url)).await.unwrap();
    let mut events = peer.events();
    trust.update(Trust::pin(key).and_anchor_file(&file));
    wait_until(|| binding.disconnect(key) == 1).await;
    assert!(matches!(
        next_event(&mut events).await,
        PeerEvent::Lost { .. }
    ));
    for _ in 0..3 {
        let next = next_event(&mut events).await;
        assert!(matches!(next, PeerEvent::Retrying { .. }), "{next:?}");
    }
    let anchor = Identity::generate().unwrap().certificate_pem().unwrap();
    std::fs::write(&file, anchor).unwrap();
    let reconnected = next_after_retries(&mut events).await;
    assert!(
        matches!(reconnected, PeerEvent::Connected { .. }),
        "{reconnected:?}"
    );
}

#[tokio::test]
async fn locally_closed_connection_is_not_reconnected() {
    let server = Server::start().await;
    let runtime = Runtime::new(fast_reconnect()).unwrap();
    let peer = runtime.peer(Trust::by_address());
    with_timeout(peer.connect(&server.url("/x"))).await.unwrap();
    let mut events = peer.events();
    with_timeout(runtime.close_now()).await;
    while let Some(event) = with_timeout(events.recv()).await {
        assert!(!matches!(
            event,
            PeerEvent::Retrying { .. } | PeerEvent::Connected { .. }
        ));
        if let PeerEvent::GaveUp { .. } = event {
            break;
        }
        assert!(!peer.disconnect("nothing"));
        if peer.peer_count() == 0 {
            break;
        }
    }
    let error = with_timeout(peer.open(TransferMeta::default()))
        .await
        .map(drop)
        .unwrap_err();
    assert!(
        matches!(error, Error::ConnectionLost(LossCause::LocallyClosed)),
        "{error}"
    );
}

#[tokio::test]
async fn events_report_every_transition_in_order() {
    let mut host = RestartableServer::start().await;
    let runtime = Runtime::new(fast_reconnect()).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    let mut events = pusher.events();
    let url = host.server().url("/x");
    let fingerprint = host.server().fingerprint;
    with_timeout(pusher.connect(&url)).await.unwrap();
    let PeerEvent::Connected {
        url: event_url,
        peer,
    } = next_event(&mut events).await
    else {
        panic!("expected `Connected`");
    };
    assert_eq!(&*event_url, url);
    assert_eq!(peer.and_then(|peer| peer.key()), Some(fingerprint));
    host.stop().await;
    let PeerEvent::Lost { cause, .. } = next_event(&mut events).await else {
        panic!("expected `Lost`");
    };
    let LossCause::PeerClosed(Some(reason)) = cause else {
        panic!("a shutdown is a deliberate close: {cause:?}");
    };
    assert_eq!(reason.code(), weida::codes::SHUTDOWN);
    let PeerEvent::Retrying { attempt: 1, .. } = next_event(&mut events).await else {
        panic!("expected `Retrying`");
    };
    assert_eq!(pusher.peer_count(), 0);
    assert!(pusher.connection_stats().is_empty());
    host.restart().await;
    assert!(matches!(
        next_after_retries(&mut events).await,
        PeerEvent::Connected { .. }
    ));
    assert_eq!(pusher.peer_count(), 1);
    let stats = pusher.connection_stats();
    assert_eq!((&*stats[0].url, stats[0].redials), (url.as_str(), 1));
    assert!(stats[0].transport.unwrap().tx.datagrams > 0);
    drop(pusher);
    assert!(with_timeout(events.recv()).await.is_none());
}

#[tokio::test]
async fn never_policy_gives_up_immediately() {
    let server = Server::start().await;
    let config = RuntimeConfig {
        reconnect: ReconnectPolicy::never(),
        ..test_config()
    };
    let runtime = Runtime::new(config).unwrap();
    let peer = runtime.peer(Trust::by_address());
    with_timeout(peer.connect(&server.url("/x"))).await.unwrap();
    let mut events = peer.events();
    with_timeout(server.runtime.close_now()).await;
    assert!(matches!(
        next_event(&mut events).await,
        PeerEvent::Lost { .. }
    ));
    let PeerEvent::GaveUp { why, .. } = next_event(&mut events).await else {
        panic!("expected `GaveUp` without a retry");
    };
    assert_eq!(why, GiveUp::Policy { attempts: 0 });
    let error = with_timeout(peer.open(TransferMeta::default()))
        .await
        .map(drop)
        .unwrap_err();
    assert!(
        matches!(error, Error::ConnectionLost(LossCause::PeerClosed(_))),
        "{error}"
    );
}

#[tokio::test]
async fn exhausted_policy_reports_its_attempts() {
    let server = RawServer::start("/x");
    let config = RuntimeConfig {
        reconnect: ReconnectPolicy {
            initial: Duration::from_millis(5),
            max_attempts: Some(3),
            ..ReconnectPolicy::default()
        },
        ..test_config()
    };
    let runtime = Runtime::new(config).unwrap();
    let peer = runtime.peer(Trust::by_address());
    let (connected, connection) = tokio::join!(
        with_timeout(peer.connect(&server.url)),
        server.accept_with_hello()
    );
    connected.unwrap();
    let mut events = peer.events();
    connection.close(0u32.into(), b"");
    assert!(matches!(
        next_event(&mut events).await,
        PeerEvent::Lost { .. }
    ));
    for n in 1..=3 {
        let PeerEvent::Retrying { attempt, .. } = next_event(&mut events).await else {
            panic!("attempt {n}");
        };
        assert_eq!(attempt, n);
        // A refused connection counts as a failed attempt.
        with_timeout(server.endpoint.accept())
            .await
            .unwrap()
            .refuse();
    }
    let PeerEvent::GaveUp { why, .. } = next_event(&mut events).await else {
        panic!("expected `GaveUp` after the last attempt");
    };
    assert_eq!(why, GiveUp::Policy { attempts: 3 });
}

#[tokio::test]
async fn stop_on_peer_closed_still_reconnects_after_a_restart() {
    let server = RawServer::start("/x");
    let config = RuntimeConfig {
        reconnect: ReconnectPolicy {
            initial: Duration::from_secs(3600),
            max: Duration::from_secs(3600),
            stop_on_peer_closed: true,
            ..ReconnectPolicy::default()
        },
        ..test_config()
    };
    let runtime = Runtime::new(config).unwrap();
    let peer = runtime.peer(Trust::by_address());
    let (connected, connection) = tokio::join!(
        with_timeout(peer.connect(&server.url)),
        server.accept_with_hello()
    );
    connected.unwrap();
    let mut events = peer.events();
    connection.close(10u32.into(), b"successor");
    let PeerEvent::Lost { cause, .. } = next_event(&mut events).await else {
        panic!("expected `Lost`");
    };
    assert_eq!(cause, LossCause::PeerRestarting);
    let PeerEvent::Retrying { delay, .. } = next_event(&mut events).await else {
        panic!("expected `Retrying`");
    };
    assert_eq!(delay, Duration::ZERO);
    let connection = server.accept_with_hello().await;
    assert!(matches!(
        next_event(&mut events).await,
        PeerEvent::Connected { .. }
    ));
    connection.close(0u32.into(), b"enough");
    assert!(matches!(
        next_event(&mut events).await,
        PeerEvent::Lost { .. }
    ));
    assert!(matches!(
        next_event(&mut events).await,
        PeerEvent::GaveUp { .. }
    ));
}

#[tokio::test]
async fn disconnect_removes_the_address() {
    let server = Server::start().await;
    let runtime = client();
    let pusher = runtime.pusher(Trust::by_address());
    let url = server.url("/x");
    with_timeout(pusher.connect(&url)).await.unwrap();
    assert!(!pusher.disconnect("weida://elsewhere/x"));
    assert!(pusher.disconnect(&url));
    assert!(!pusher.disconnect(&url));
    assert_eq!(pusher.peer_count(), 0);
    let error = pusher.send(b"").await.unwrap_err();
    assert!(matches!(error, Error::NotConnected), "{error}");
}

#[tokio::test]
async fn outbox_is_flushed_in_order_after_a_reconnect() {
    let mut host = RestartableServer::start().await;
    let runtime = Runtime::new(fast_reconnect()).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&host.server().url("/x")))
        .await
        .unwrap();
    host.stop().await;
    wait_until(|| pusher.peer_count() == 0).await;
    for n in 0..50u8 {
        with_timeout(pusher.send(&[n])).await.unwrap();
    }
    host.restart().await;
    let puller = host.server().listener.puller("/x").unwrap();
    // The first messages may arrive before the puller is registered and be rejected, so check only
    // the order.
    let mut last = None;
    while last != Some(49) {
        let incoming = with_timeout(puller.recv()).await.unwrap();
        let body = with_timeout(incoming.collect(1)).await.unwrap();
        assert!(last.is_none_or(|last| last < body[0]), "{last:?} {body:?}");
        last = Some(body[0]);
    }
    assert_eq!(pusher.dropped(), 0);
}

#[tokio::test]
async fn full_outbox_applies_its_policy() {
    for policy in [OutboxFull::Block, OutboxFull::Drop, OutboxFull::Reject] {
        let mut host = RestartableServer::start().await;
        let config = RuntimeConfig {
            outbox_messages: 4,
            outbox_bytes: 1000,
            outbox_full: policy,
            ..fast_reconnect()
        };
        let runtime = Runtime::new(config).unwrap();
        let pusher = runtime.pusher(Trust::by_address());
        with_timeout(pusher.connect(&host.server().url("/x")))
            .await
            .unwrap();
        host.stop().await;
        wait_until(|| pusher.peer_count() == 0).await;
        let too_big = with_timeout(pusher.send(&[0; 1001])).await.unwrap_err();
        assert!(matches!(too_big, Error::LimitExceeded(None)), "{too_big}");
        // The flush task holds one message in addition to the four in the outbox.
        for _ in 0..5 {
            with_timeout(pusher.send(&[1; 200])).await.unwrap();
            // Lets the flush task run, which shares this thread.
            tokio::task::yield_now().await;
        }
        let sixth = pusher.send(&[2; 200]);
        match policy {
            OutboxFull::Block => assert!(stays_pending(sixth).await),
            OutboxFull::Drop => {
                with_timeout(sixth).await.unwrap();
                assert_eq!(pusher.dropped(), 1);
            }
            OutboxFull::Reject => {
                let error = with_timeout(sixth).await.unwrap_err();
                assert!(matches!(error, Error::Full), "{error}");
            }
        }
    }
}

#[tokio::test]
async fn send_fails_after_reconnecting_is_abandoned() {
    let server = Server::start().await;
    let config = RuntimeConfig {
        reconnect: ReconnectPolicy::never(),
        ..test_config()
    };
    let runtime = Runtime::new(config).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&server.url("/x")))
        .await
        .unwrap();
    with_timeout(server.runtime.close_now()).await;
    wait_until(|| pusher.peer_count() == 0).await;
    let failed = async {
        loop {
            match pusher.send(b"x").await {
                Err(error) => break error,
                Ok(()) => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    };
    let error = with_timeout(failed).await;
    assert!(matches!(error, Error::ConnectionLost(_)), "{error}");
}

#[tokio::test]
async fn written_message_is_never_resent() {
    let server = RawServer::start("/x");
    let runtime = Runtime::new(fast_reconnect()).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    let (connected, connection) = tokio::join!(
        with_timeout(pusher.connect(&server.url)),
        server.accept_with_hello()
    );
    connected.unwrap();
    pusher.send(b"once").await.unwrap();
    let mut first = with_timeout(connection.accept_uni()).await.unwrap();
    let mut head = [0; 8];
    with_timeout(first.read_exact(&mut head)).await.unwrap();
    connection.close(0u32.into(), b"dies");
    let reconnected = server.accept_with_hello().await;
    assert!(
        stays_pending(reconnected.accept_uni()).await,
        "nothing is resent"
    );
    pusher.send(b"next").await.unwrap();
    let mut second = with_timeout(reconnected.accept_uni()).await.unwrap();
    let bytes = with_timeout(second.read_to_end(64)).await.unwrap();
    assert!(bytes.ends_with(b"next"));
}
