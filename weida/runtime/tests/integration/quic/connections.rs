//! Tests of connection setup, pooling, limits and idle timeouts.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use weida::{
    ClientTls, ClientTrust, Discovery, Error, Exec, Identity, IdentitySource, Limits, LossCause,
    PeerEvent, PeerIdentity, Resolved, Resolver, Runtime, RuntimeConfig, ServerTls, SharedResolver,
    TransferMeta, Trust, TrustSource,
};
use weida_testkit::{SteppedClock, wait_until};

use crate::common::raw::{HELLO, RawClient, RawServer, close_code, send_uni};
use crate::common::relay::Relay;
use crate::common::{Server, client, stays_pending, test_config, with_timeout};

#[tokio::test]
async fn transports_do_not_fall_back() {
    let runtime = client();
    let peer = runtime.peer(Trust::by_address());
    let error = with_timeout(peer.connect("weida+pipe://name/x"))
        .await
        .unwrap_err();
    assert!(matches!(error, Error::InvalidAddress(_)), "{error}");
    for url in [
        "weida+unix://%2Fnowhere%2Fw.sock/x",
        "weida+inproc://unbound/x",
    ] {
        let error = with_timeout(peer.connect(url)).await.unwrap_err();
        assert!(matches!(error, Error::Io(_)), "{url}: {error}");
    }
    assert_eq!(peer.peer_count(), 0);
}

#[tokio::test]
async fn single_discovery_rejects_addresses_without_port() {
    let config = RuntimeConfig {
        discovery: Discovery::Single,
        ..test_config()
    };
    let runtime = Runtime::new(config).unwrap();
    let fingerprint = Identity::generate().unwrap().fingerprint().unwrap();
    let peer = runtime.peer(Trust::by_address());
    let error = with_timeout(peer.connect(&format!("weida://{fingerprint}@localhost/x")))
        .await
        .unwrap_err();
    assert!(matches!(error, Error::InvalidAddress(_)), "{error}");
}

#[derive(Debug)]
struct StaticResolver(Vec<SocketAddr>);

impl Resolver for StaticResolver {
    fn resolve<'a>(&'a self, _: &'a Exec, _: &'a str, _: Option<u16>, _: usize) -> Resolved<'a> {
        Box::pin(async { Ok(self.0.clone()) })
    }
}

/// An unresponsive first address delays the connection by the attempt timeout, not by the handshake
/// timeout.
#[tokio::test]
async fn unresponsive_first_address_is_skipped() {
    let _clock = SteppedClock::start();
    let server = Server::start().await;
    let silent = tokio::net::UdpSocket::bind(crate::common::loopback())
        .await
        .unwrap();
    let config = RuntimeConfig {
        resolver: SharedResolver::new(StaticResolver(vec![
            silent.local_addr().unwrap(),
            server.binding.local_addr(),
        ])),
        ..test_config()
    };
    let runtime = Runtime::new(config).unwrap();
    let peer = runtime.peer(Trust::by_address());
    let started = tokio::time::Instant::now();
    let url = format!("weida://{}@a.name.of.ours:1/x", server.fingerprint);
    with_timeout(peer.connect(&url)).await.unwrap();
    let elapsed = started.elapsed();
    assert!(elapsed >= Duration::from_millis(250), "{elapsed:?}");
    assert!(elapsed < Duration::from_secs(2), "{elapsed:?}");
}

#[tokio::test]
async fn wrong_pin_reports_the_presented_key() {
    let server = Server::start().await;
    let runtime = client();
    let peer = runtime.peer(Trust::by_address());
    let other_key = Identity::generate().unwrap().fingerprint().unwrap();
    let url = format!("weida://{other_key}@{}/x", server.binding.local_addr());
    let error = with_timeout(peer.connect(&url)).await.unwrap_err();
    assert!(
        matches!(error, Error::Untrusted(fp) if fp == server.fingerprint),
        "{error}"
    );
    assert_eq!(
        peer.peer_count(),
        0,
        "a failed first connect registers no peer"
    );
}

#[tokio::test]
async fn only_identical_tls_configs_share_a_connection() {
    let server = Server::start().await;
    let acceptor = server.listener.acceptor("/x").unwrap();
    let _other = server.listener.acceptor("/y").unwrap();
    let runtime = client();
    let pinned = || Trust::pin(server.fingerprint);
    let identity = Identity::generate().unwrap();
    let addr = server.binding.local_addr();
    let plain = format!("weida://{addr}/x");
    let named = server.url("/x");
    let peers = [
        (runtime.peer(pinned()), &plain),
        (runtime.peer(pinned()), &plain),
        (runtime.peer(Trust::by_address()), &named),
        (runtime.peer(pinned()), &named),
        (
            runtime.peer(ClientTls::new(pinned()).with_identity(identity)),
            &plain,
        ),
    ];
    let mut ids = Vec::new();
    for (peer, url) in &peers {
        with_timeout(peer.connect(url)).await.unwrap();
        peer.send(TransferMeta::default(), b"x").await.unwrap();
        let weida::Incoming::Stream(stream) = with_timeout(acceptor.accept()).await.unwrap() else {
            panic!("expected a one-way stream");
        };
        ids.push(stream.connection());
    }
    assert_eq!(ids[0], ids[1], "identical configurations");
    let distinct: std::collections::HashSet<_> = ids.iter().collect();
    assert_eq!(distinct.len(), 4, "{ids:?}");
}

#[tokio::test]
async fn concurrent_connects_share_one_connection() {
    let server = Server::start().await;
    let acceptor = server.listener.acceptor("/x").unwrap();
    let runtime = client();
    let peers: Vec<_> = (0..8).map(|_| runtime.peer(Trust::by_address())).collect();
    let url = server.url("/x");
    let dials = peers.iter().map(|peer| peer.connect(&url));
    for result in with_timeout(futures_util::future::join_all(dials)).await {
        result.unwrap();
    }
    let mut ids = std::collections::HashSet::new();
    for peer in &peers {
        peer.send(TransferMeta::default(), b"").await.unwrap();
        if let weida::Incoming::Stream(stream) = with_timeout(acceptor.accept()).await.unwrap() {
            ids.insert(stream.connection());
        }
    }
    assert_eq!(ids.len(), 1);
}

/// A second connection with the same authority and TLS configuration must present the same key as
/// the open ones.
#[tokio::test]
async fn different_key_for_the_same_authority_is_rejected() {
    let one = Server::start().await;
    let two = Server::start().await;
    // Simulates a load balancer: the name resolves to a different server each time.
    #[derive(Debug)]
    struct Balancer(std::sync::Mutex<Vec<SocketAddr>>);
    impl Resolver for Balancer {
        fn resolve<'a>(
            &'a self,
            _: &'a Exec,
            _: &'a str,
            _: Option<u16>,
            _: usize,
        ) -> Resolved<'a> {
            let next = self.0.lock().unwrap().remove(0);
            Box::pin(async move { Ok(vec![next]) })
        }
    }
    let addresses = vec![
        one.binding.local_addr(),
        two.binding.local_addr(),
        one.binding.local_addr(),
    ];
    let config = RuntimeConfig {
        resolver: SharedResolver::new(Balancer(std::sync::Mutex::new(addresses))),
        ..test_config()
    };
    let runtime = Runtime::new(config).unwrap();
    let trust = Trust::pin(one.fingerprint).and_pin(two.fingerprint);
    let peer = runtime.peer(trust);
    with_timeout(peer.connect("weida://cluster:7443/a"))
        .await
        .unwrap();
    let error = with_timeout(peer.connect("weida://cluster:7443/b"))
        .await
        .unwrap_err();
    assert!(
        matches!(error, Error::Untrusted(fp) if fp == two.fingerprint),
        "{error}"
    );
    // The first server's key is accepted for another path.
    with_timeout(peer.connect("weida://cluster:7443/c"))
        .await
        .unwrap();
    assert_eq!(peer.peer_count(), 2);
}

/// An unused pooled connection is reused during the linger period and closed after it.
#[tokio::test]
async fn unused_connection_closes_after_lingering() {
    let _clock = SteppedClock::start();
    let server = Server::start().await;
    let acceptor = server.listener.acceptor("/x").unwrap();
    let config = RuntimeConfig {
        limits: Limits {
            idle_timeout: Duration::from_millis(600),
            keep_alive: Duration::from_millis(100),
            ..Limits::default()
        },
        ..test_config()
    };
    let runtime = Runtime::new(config).unwrap();
    let url = server.url("/x");
    let connection_of = async |peer: &weida::Peer| {
        peer.send(TransferMeta::default(), b"").await.unwrap();
        match with_timeout(acceptor.accept()).await.unwrap() {
            weida::Incoming::Stream(stream) => stream.connection(),
            other => panic!("{other:?}"),
        }
    };
    let peer = runtime.peer(Trust::by_address());
    with_timeout(peer.connect(&url)).await.unwrap();
    let first = connection_of(&peer).await;
    assert!(peer.disconnect(&url));
    with_timeout(peer.connect(&url)).await.unwrap();
    assert_eq!(
        connection_of(&peer).await,
        first,
        "reused during the linger period"
    );
    drop(peer);
    wait_until(|| server.binding.connection_count() == 0).await;
    let peer = runtime.peer(Trust::by_address());
    with_timeout(peer.connect(&url)).await.unwrap();
    assert_ne!(connection_of(&peer).await, first, "closed after the linger");
}

#[tokio::test]
async fn binding_rejects_connections_above_max_connections() {
    let config = RuntimeConfig {
        max_connections: 2,
        ..test_config()
    };
    let server = Server::with_config(config).await;
    let addr = server.binding.local_addr();
    let open = [
        RawClient::handshake(addr).await,
        RawClient::handshake(addr).await,
    ];
    let error = with_timeout(RawClient::dial(addr))
        .await
        .map(drop)
        .unwrap_err();
    let code = match error {
        quinn::ConnectionError::ConnectionClosed(close) => u64::from(close.error_code),
        other => panic!("{other}"),
    };
    assert_eq!(code, 2, "CONNECTION_REFUSED");
    let [one, _two] = open;
    one.connection.close(0u32.into(), b"");
    let reconnect = async {
        loop {
            if let Ok(raw) = RawClient::dial(addr).await {
                break raw;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    with_timeout(reconnect).await;
}

#[tokio::test]
async fn connections_are_limited_per_authenticated_key() {
    let config = RuntimeConfig {
        max_connections_per_peer: 2,
        ..test_config()
    };
    let server = Server::with_config(config).await;
    let mtls_binding = server
        .listener
        .bind_quic(
            crate::common::loopback(),
            ServerTls::new(server.identity.clone()).require_client(ClientTrust::AnyKey),
        )
        .await
        .unwrap();
    let runtime = client();
    let identity = Identity::generate().unwrap();
    let peer = runtime.peer(ClientTls::new(Trust::by_address()).with_identity(identity));
    let url = |path: &str| {
        format!(
            "weida://{}@{}{path}",
            server.fingerprint,
            mtls_binding.local_addr()
        )
    };
    with_timeout(peer.connect(&url("/a"))).await.unwrap();
    with_timeout(peer.connect(&url("/b"))).await.unwrap();
    let error = with_timeout(peer.connect(&url("/c"))).await.unwrap_err();
    let reason = error.close_reason().map(str::to_owned);
    assert!(matches!(error, Error::LimitExceeded(Some(_))), "{error}");
    assert_eq!(
        reason.as_deref(),
        Some("more than 2 connections from one peer")
    );
    let other_identity = Identity::generate().unwrap();
    let other = runtime.peer(ClientTls::new(Trust::by_address()).with_identity(other_identity));
    with_timeout(other.connect(&url("/a"))).await.unwrap();
    // The limit does not apply to anonymous clients.
    let anonymous = runtime.peer(Trust::by_address());
    for path in ["/a", "/b", "/c", "/d"] {
        with_timeout(anonymous.connect(&server.url(path)))
            .await
            .unwrap();
    }
}

/// Above the threshold, the server validates addresses with a QUIC Retry.
#[tokio::test]
async fn client_follows_retry_and_handshakes_are_limited() {
    let config = RuntimeConfig {
        retry_above_handshakes: 0,
        ..test_config()
    };
    let server = Server::with_config(config).await;
    let runtime = client();
    let peer = runtime.peer(Trust::by_address());
    with_timeout(peer.connect(&server.url("/x"))).await.unwrap();

    let config = RuntimeConfig {
        max_handshakes: 0,
        ..test_config()
    };
    let closed = Server::with_config(config).await;
    let error = with_timeout(peer.connect(&closed.url("/x")))
        .await
        .unwrap_err();
    assert!(matches!(error, Error::ConnectionLost(_)), "{error}");
}

#[tokio::test]
async fn hello_timeout_closes_the_connection_in_both_roles() {
    let _clock = SteppedClock::start();
    let config = || RuntimeConfig {
        limits: Limits {
            hello_timeout_ms: 200,
            ..Limits::default()
        },
        ..test_config()
    };
    let server = Server::with_config(config()).await;
    let raw = with_timeout(RawClient::dial(server.binding.local_addr()))
        .await
        .unwrap();
    assert_eq!(close_code(&raw.connection).await, 4);

    let silent = RawServer::start("/x");
    let runtime = Runtime::new(config()).unwrap();
    let peer = runtime.peer(Trust::by_address());
    let (result, connection) =
        tokio::join!(with_timeout(peer.connect(&silent.url)), silent.accept());
    let error = result.unwrap_err();
    assert!(
        matches!(&error, Error::Io(source) if source.kind() == ErrorKind::TimedOut),
        "{error}"
    );
    assert_eq!(close_code(&connection).await, 4);
}

#[tokio::test]
async fn connect_waits_for_hello() {
    let server = RawServer::start("/x");
    let runtime = client();
    let peer = runtime.peer(Trust::by_address());
    let mut connecting = Box::pin(peer.connect(&server.url));
    let connection = tokio::select! {
        connection = server.accept() => connection,
        result = &mut connecting => panic!("early: {result:?}"),
    };
    assert!(stays_pending(&mut connecting).await);
    send_uni(&connection, HELLO).await;
    with_timeout(connecting).await.unwrap();
    assert_eq!(peer.peer_count(), 1);
}

/// Closes all connections of that key on that binding, and no others.
#[tokio::test]
async fn disconnect_closes_all_connections_of_one_key() {
    let server = Server::start().await;
    let mtls_binding = server
        .listener
        .bind_quic(
            crate::common::loopback(),
            ServerTls::new(server.identity.clone()).require_client(ClientTrust::AnyKey),
        )
        .await
        .unwrap();
    let url = |path: &str| {
        format!(
            "weida://{}@{}{path}",
            server.fingerprint,
            mtls_binding.local_addr()
        )
    };
    let one = Identity::generate().unwrap();
    let two = Identity::generate().unwrap();
    let runtime = client();
    let peer_with_identity = |identity: &Identity| {
        runtime.peer(ClientTls::new(Trust::by_address()).with_identity(identity.clone()))
    };
    let a = peer_with_identity(&one);
    let b = peer_with_identity(&two);
    with_timeout(a.connect(&url("/a"))).await.unwrap();
    with_timeout(a.connect(&url("/b"))).await.unwrap();
    with_timeout(b.connect(&url("/a"))).await.unwrap();
    let mut events = a.events();
    let key = one.fingerprint().unwrap();
    let mut closed = 0;
    wait_until(|| {
        closed += mtls_binding.disconnect(key);
        closed >= 2
    })
    .await;
    assert_eq!(closed, 2);
    assert_eq!(server.binding.disconnect(key), 0, "another binding");
    let Some(PeerEvent::Lost { cause, .. }) = with_timeout(events.recv()).await else {
        panic!("lost");
    };
    let LossCause::PeerClosed(Some(reason)) = cause else {
        panic!("{cause:?}");
    };
    assert_eq!(
        (reason.code(), reason.text()),
        (7, "disconnected by the application")
    );
    assert_eq!(b.peer_count(), 1);
    // Disconnecting is not a ban, so the client reconnects.
    wait_until(|| a.peer_count() == 2).await;
}

/// The identity and certificate chain come from the handshake and are stable across connections.
#[tokio::test]
async fn same_key_yields_the_same_peer_identity() {
    let server = Server::start().await;
    let mtls_binding = server
        .listener
        .bind_quic(
            crate::common::loopback(),
            ServerTls::new(server.identity.clone()).require_client(ClientTrust::AnyKey),
        )
        .await
        .unwrap();
    let puller = server.listener.puller("/x").unwrap();
    let url = format!(
        "weida://{}@{}/x",
        server.fingerprint,
        mtls_binding.local_addr()
    );
    let identity = Identity::generate().unwrap();
    let key = identity.fingerprint().unwrap();
    for _ in 0..2 {
        let runtime = client();
        let pusher =
            runtime.pusher(ClientTls::new(Trust::by_address()).with_identity(identity.clone()));
        with_timeout(pusher.connect(&url)).await.unwrap();
        // Header fields do not affect the identity.
        let spoofed = TransferMeta::default()
            .with_topic(server.fingerprint.to_string())
            .with_content_type(server.fingerprint.to_string());
        pusher.send_with(spoofed, b"x").await.unwrap();
        let incoming = with_timeout(puller.recv()).await.unwrap();
        let meta = incoming.meta();
        assert_eq!(meta.peer.as_ref().and_then(|peer| peer.key()), Some(key));
        assert_eq!(meta.peer_chain.as_ref().unwrap().certs().len(), 1);
        with_timeout(runtime.close_now()).await;
    }
}

/// The server aborts an incomplete handshake long before the client gives up.
#[tokio::test]
async fn incomplete_handshake_times_out() {
    let _clock = SteppedClock::start();
    let limits = Limits {
        hello_timeout_ms: 200,
        ..Limits::default()
    };
    let server = Server::with_config(RuntimeConfig {
        limits,
        ..test_config()
    })
    .await;
    let relay = Relay::start(server.binding.local_addr()).await;
    // The client's Initial packets arrive, but the server's responses are dropped.
    relay.drop_server_packets();
    let runtime = client();
    let peer = runtime.peer(Trust::by_address());
    let url = server.url_via(relay.addr(), "/x");
    tokio::select! {
        result = peer.connect(&url) => panic!("the client gave up first: {result:?}"),
        () = wait_until(|| server.binding.stats().handshakes_failed == 1) => {}
    }
    assert_eq!(server.binding.stats().handshakes_abandoned, 1);
}

/// When all handshake slots are in use, the oldest handshake is evicted.
#[tokio::test]
async fn stalled_handshake_is_evicted_for_a_new_client() {
    let _clock = SteppedClock::start();
    let mut config = RuntimeConfig {
        max_handshakes: 1,
        ..test_config()
    };
    config.limits.hello_timeout_ms = 600_000;
    let server = Server::with_config(config).await;
    let relay = Relay::start(server.binding.local_addr()).await;
    relay.drop_server_packets();
    let runtime = client();
    let stalled = runtime.peer(Trust::by_address());
    let url = server.url_via(relay.addr(), "/x");
    let mut stalling = Box::pin(stalled.connect(&url));
    assert!(stays_pending(&mut stalling).await);
    let peer = runtime.peer(Trust::by_address());
    let url = server.url("/x");
    let connecting = async {
        while peer.connect(&url).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    with_timeout(connecting).await;
    assert!(server.binding.stats().handshakes_failed > 0);
}

/// After the identity or trust source changes, a new endpoint does not reuse connections that were
/// authenticated before.
#[tokio::test]
async fn rotated_identity_or_trust_prevents_connection_reuse() {
    let server = Server::start().await;
    let tls = ServerTls::new(server.identity.clone()).require_client(ClientTrust::AnyKey);
    let binding = server
        .listener
        .bind_quic(crate::common::loopback(), tls)
        .await;
    let addr = binding.unwrap().local_addr();
    let puller = server.listener.puller("/x").unwrap();
    let one = Identity::generate().unwrap();
    let two = Identity::generate().unwrap();
    let keys = [&one, &two].map(|identity| identity.fingerprint().unwrap());
    let identity = IdentitySource::external(one).unwrap();
    let trust = TrustSource::external(Trust::pin(server.fingerprint));
    let tls = ClientTls::new(trust.clone()).with_identity(identity.clone());
    let url = format!("weida://{addr}/x");
    let runtime = client();
    let authenticated_key = async |pusher: &weida::Pusher| {
        with_timeout(pusher.send(b"")).await.unwrap();
        let peer = with_timeout(puller.recv()).await.unwrap().meta().peer;
        peer.as_ref().and_then(PeerIdentity::key)
    };
    let early = runtime.pusher(tls.clone());
    with_timeout(early.connect(&url)).await.unwrap();
    identity.update(two).unwrap();
    let late = runtime.pusher(tls.clone());
    with_timeout(late.connect(&url)).await.unwrap();
    assert_eq!(authenticated_key(&late).await, Some(keys[1]));
    assert_eq!(
        authenticated_key(&early).await,
        Some(keys[0]),
        "the existing connection keeps its identity"
    );
    trust.update(Trust::pin(keys[0]));
    let error = with_timeout(runtime.pusher(tls).connect(&url))
        .await
        .unwrap_err();
    assert!(
        matches!(error, Error::Untrusted(key) if key == server.fingerprint),
        "{error}"
    );
    assert_eq!((early.peer_count(), late.peer_count()), (1, 1));
}

/// In TLS 1.3, the server rejects a missing certificate after the client has completed its
/// handshake.
#[tokio::test]
async fn missing_client_certificate_is_a_tls_error() {
    let server = Server::start().await;
    let mtls_binding = server
        .listener
        .bind_quic(
            crate::common::loopback(),
            ServerTls::new(server.identity.clone()).require_client(ClientTrust::AnyKey),
        )
        .await
        .unwrap();
    let runtime = client();
    let peer = runtime.peer(Trust::by_address());
    let url = format!(
        "weida://{}@{}/x",
        server.fingerprint,
        mtls_binding.local_addr()
    );
    let error = with_timeout(peer.connect(&url)).await.unwrap_err();
    assert!(matches!(error, Error::Tls(_)), "{error}");

    let lazy = runtime.requester(Trust::by_address());
    lazy.connect_lazy(&url).unwrap();
    let error = with_timeout(lazy.request(b"?")).await.unwrap_err();
    assert!(matches!(error, Error::Tls(_)), "{error}");
}

#[tokio::test]
async fn acceptor_receives_subscription_events_and_delivers() {
    let server = Server::start().await;
    let acceptor = server.listener.acceptor("/q").unwrap();
    let raw = RawClient::handshake(server.binding.local_addr()).await;
    let other = RawClient::handshake(server.binding.local_addr()).await;
    // Sends SUBSCRIBE twice, CREDIT, then UNSUBSCRIBE for an unknown and for the known filter.
    let subscribe = [0x57, 3, 8, 0xA2, 0, 0x62, b'/', b'q', 1, 0x61, b'a'];
    send_uni(&raw.connection, &subscribe).await;
    let weida::Incoming::Subscribed(consumer) = with_timeout(acceptor.accept()).await.unwrap()
    else {
        panic!("subscribed");
    };
    assert_eq!((consumer.path(), consumer.filter()), ("/q", "a"));
    send_uni(&raw.connection, &subscribe).await;
    let credit = [0x57, 5, 10, 0xA3, 0, 0x62, b'/', b'q', 1, 0x61, b'a', 2, 5];
    send_uni(&raw.connection, &credit).await;
    let weida::Incoming::Credit(credit) = with_timeout(acceptor.accept()).await.unwrap() else {
        panic!("a duplicate SUBSCRIBE produces no event");
    };
    assert_eq!(
        (credit.id, &*credit.filter, credit.limit),
        (consumer.id(), "a", 5)
    );
    with_timeout(consumer.deliver(TransferMeta::default().with_topic("a"), b"m"))
        .await
        .unwrap();
    let mut delivery = with_timeout(raw.connection.accept_uni()).await.unwrap();
    let bytes = with_timeout(delivery.read_to_end(64)).await.unwrap();
    assert!(bytes.ends_with(b"m"));
    assert!(stays_pending(other.connection.accept_uni()).await);
    let mut unknown = subscribe;
    unknown[1] = 4;
    unknown[10] = b'z';
    send_uni(&raw.connection, &unknown).await;
    let mut known = subscribe;
    known[1] = 4;
    send_uni(&raw.connection, &known).await;
    let event = with_timeout(acceptor.accept()).await.unwrap();
    let weida::Incoming::Unsubscribed { filter, .. } = event else {
        panic!("{event:?}");
    };
    assert_eq!(filter.as_deref(), Some("a"));
    send_uni(&raw.connection, &subscribe).await;
    drop(with_timeout(acceptor.accept()).await.unwrap());
    raw.connection.close(0u32.into(), b"");
    let event = with_timeout(acceptor.accept()).await.unwrap();
    let weida::Incoming::Unsubscribed { id, filter } = event else {
        panic!("{event:?}");
    };
    assert_eq!((id, filter), (consumer.id(), None));
}
