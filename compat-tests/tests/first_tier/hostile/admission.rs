//! Tests of connection admission: ALPN, connection and handshake limits, certificate chains and
//! session tickets.
//!
//! Most tests take an `Implementation`: the runtime of this workspace or alpha.11.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use quinn::ConnectionError;
use rustls::NamedGroup;
use rustls::client::{
    ClientSessionStore, Resumption, Tls12ClientSessionValue, Tls13ClientSessionValue,
};
use rustls::server::StoresServerSessions;
use rustls_pki_types::ServerName;
use weida_core::codes;

use crate::common::hostile::admission::{
    CONNECTION_REFUSED, assert_request_succeeds, dial_until_accepted, refusal_code,
};
use crate::common::hostile::implementation::{self, Implementation, Tuning, serve};
use crate::common::hostile::raw::{DialOptions, Key, Raw, RawServer, with_step_timeout};
use crate::common::hostile::relay::Relay;
use crate::common::hostile::test_both_runtimes;

test_both_runtimes! {
    server_rejects_another_alpn
    client_rejects_another_alpn
    connections_above_the_limit_are_refused
    connections_above_the_per_key_limit_are_closed
    per_key_limit_does_not_apply_to_anonymous_clients
    handshakes_above_the_threshold_get_a_retry
    oversized_client_chain_is_rejected
    server_issues_no_session_tickets
    client_does_not_resume_sessions
}

/// The TLS alert `no_application_protocol` as a QUIC error code.
const NO_APPLICATION_PROTOCOL: u64 = 0x178;

async fn server_rejects_another_alpn(implementation: Implementation) {
    let server = serve(implementation, &Tuning::default()).await;
    for alpn in [&b"weida/1"[..], b"weida-raft/0", b"h3", b"weida/00"] {
        let dial = DialOptions {
            alpn,
            ..DialOptions::default()
        };
        assert_eq!(
            refusal_code(dial.dial(server.addr).await),
            NO_APPLICATION_PROTOCOL
        );
    }
    assert_request_succeeds(&Raw::dial(server.addr).await).await;
}

async fn client_rejects_another_alpn(implementation: Implementation) {
    for alpn in [&b"weida/1"[..], b"weida-raft/0"] {
        let server = RawServer::bind_with(alpn, |_| {});
        let result =
            implementation::subscribe(implementation, &Tuning::default(), server.url("/md"));
        assert!(server.accept().await.is_err());
        assert_eq!(
            with_step_timeout(result.connected).await.unwrap(),
            Err("Tls".into())
        );
    }
}

async fn connections_above_the_limit_are_refused(implementation: Implementation) {
    let tuning = Tuning {
        max_connections: 2,
        ..Tuning::default()
    };
    let server = serve(implementation, &tuning).await;
    let first = Raw::dial(server.addr).await;
    let second = Raw::dial(server.addr).await;
    for _ in 0..3 {
        let result = DialOptions::default().dial(server.addr).await;
        assert_eq!(refusal_code(result), CONNECTION_REFUSED);
    }
    assert_request_succeeds(&first).await;
    assert_request_succeeds(&second).await;
    // A freed slot is reused.
    first.connection.close(0_u32.into(), b"");
    let third = dial_until_accepted(server.addr).await;
    third.exchange_hello().await;
    assert_request_succeeds(&third).await;
    assert_request_succeeds(&second).await;
}

fn options_with_key(key: &Key) -> DialOptions {
    DialOptions {
        key: Some(key.clone()),
        ..DialOptions::default()
    }
}

async fn connections_above_the_per_key_limit_are_closed(implementation: Implementation) {
    let tuning = Tuning {
        max_connections_per_peer: 3,
        any_key: true,
        ..Tuning::default()
    };
    let server = serve(implementation, &tuning).await;
    let greedy = Key::generate();
    let modest = Key::generate();
    let mut connections = Vec::new();
    for _ in 0..3 {
        let raw = options_with_key(&greedy).dial(server.addr).await.unwrap();
        raw.exchange_hello().await;
        assert_request_succeeds(&raw).await;
        connections.push(raw);
    }
    // The handshake succeeds, since the key is known only afterwards.
    for _ in 0..2 {
        let raw = options_with_key(&greedy).dial(server.addr).await.unwrap();
        raw.assert_closed_with(codes::LIMIT_EXCEEDED).await;
    }
    let other = options_with_key(&modest).dial(server.addr).await.unwrap();
    other.exchange_hello().await;
    assert_request_succeeds(&other).await;
    for raw in &connections {
        assert_request_succeeds(raw).await;
    }
    // Closing one connection frees a slot.
    connections
        .pop()
        .unwrap()
        .connection
        .close(0_u32.into(), b"");
    with_step_timeout(async {
        loop {
            let raw = options_with_key(&greedy).dial(server.addr).await.unwrap();
            raw.write_stream(crate::common::hostile::raw::HELLO).await;
            if raw.connection.accept_uni().await.is_ok() {
                return assert_request_succeeds(&raw).await;
            }
        }
    })
    .await;
}

#[tokio::test]
async fn default_per_key_limit_is_64() {
    let tuning = Tuning {
        any_key: true,
        ..Tuning::default()
    };
    let server = serve(Implementation::Ours, &tuning).await;
    let key = Key::generate();
    let from = crate::common::hostile::raw::socket();
    let dial = || DialOptions {
        from: Some(from.clone()),
        ..options_with_key(&key)
    };
    let mut connections = Vec::new();
    for _ in 0..64 {
        connections.push(dial().dial(server.addr).await.unwrap().with_hello().await);
    }
    let (code, reason) = dial()
        .dial(server.addr)
        .await
        .unwrap()
        .wait_for_close()
        .await;
    assert_eq!(code, codes::LIMIT_EXCEEDED);
    assert_eq!(reason, "more than 64 connections from one peer");
    for raw in &connections {
        raw.assert_open();
    }
    assert_request_succeeds(&connections[63]).await;
}

async fn per_key_limit_does_not_apply_to_anonymous_clients(implementation: Implementation) {
    let tuning = Tuning {
        max_connections_per_peer: 1,
        ..Tuning::default()
    };
    let server = serve(implementation, &tuning).await;
    let mut connections = Vec::new();
    for _ in 0..4 {
        connections.push(Raw::dial(server.addr).await);
    }
    for raw in &connections {
        assert_request_succeeds(raw).await;
    }
}

async fn handshakes_above_the_threshold_get_a_retry(implementation: Implementation) {
    let tuning = Tuning {
        retry_above_handshakes: 2,
        ..Tuning::default()
    };
    let server = serve(implementation, &tuning).await;
    let relay = Relay::start(server.addr).await;
    let _stalled = relay.stall_handshakes(2).await;
    assert_eq!(relay.retries(), 0);
    let _more = relay.stall_handshakes(3).await;
    weida_testkit::wait_until(|| relay.retries() >= 3).await;
    // A client that follows the Retry is accepted.
    assert_request_succeeds(&Raw::dial(server.addr).await).await;
}

async fn oversized_client_chain_is_rejected(implementation: Implementation) {
    let tuning = Tuning {
        any_key: true,
        ..Tuning::default()
    };
    let server = serve(implementation, &tuning).await;
    let key = Key::generate();
    let longest = key.clone().with_extra_certs(7);
    let raw = options_with_key(&longest).dial(server.addr).await.unwrap();
    raw.exchange_hello().await;
    assert_request_succeeds(&raw).await;
    let large = key.clone().with_large_certs(2, 12 << 10);
    let raw_large = options_with_key(&large).dial(server.addr).await.unwrap();
    raw_large.exchange_hello().await;
    assert_request_succeeds(&raw_large).await;
    // Too many certificates, and too many bytes of them.
    for key in [
        key.clone().with_extra_certs(8),
        key.clone().with_extra_certs(100),
        key.with_large_certs(3, 12 << 10),
    ] {
        // The client may complete its handshake before the server rejects the chain.
        let error = match options_with_key(&key).dial(server.addr).await {
            Ok(raw) => with_step_timeout(raw.connection.closed()).await,
            Err(error) => error,
        };
        let code: u64 = match error {
            ConnectionError::ConnectionClosed(close) => close.error_code.into(),
            other => panic!("{other}"),
        };
        assert!((0x100..0x200).contains(&code), "a TLS alert, not {code:#x}");
    }
    assert_request_succeeds(&raw).await;
}

/// A session store that only counts the tickets it receives.
#[derive(Debug, Default)]
struct TicketCounter {
    received: AtomicUsize,
}

impl ClientSessionStore for TicketCounter {
    fn set_kx_hint(&self, _: ServerName<'static>, _: NamedGroup) {}

    fn kx_hint(&self, _: &ServerName<'_>) -> Option<NamedGroup> {
        None
    }

    fn set_tls12_session(&self, _: ServerName<'static>, _: Tls12ClientSessionValue) {}

    fn tls12_session(&self, _: &ServerName<'_>) -> Option<Tls12ClientSessionValue> {
        None
    }

    fn remove_tls12_session(&self, _: &ServerName<'static>) {}

    fn insert_tls13_ticket(&self, _: ServerName<'static>, _: Tls13ClientSessionValue) {
        self.received.fetch_add(1, Ordering::Relaxed);
    }

    fn take_tls13_ticket(&self, _: &ServerName<'static>) -> Option<Tls13ClientSessionValue> {
        None
    }
}

async fn server_issues_no_session_tickets(implementation: Implementation) {
    let tls_with_store = |tickets: &Arc<TicketCounter>| {
        let mut tls = DialOptions::default().tls();
        tls.resumption = Resumption::store(Arc::clone(tickets) as Arc<dyn ClientSessionStore>);
        tls.enable_early_data = true;
        tls
    };
    // Control: a default rustls server does issue tickets to this client.
    let tickets = Arc::<TicketCounter>::default();
    let resuming_server = RawServer::bind();
    let connecting =
        DialOptions::default().dial_tls(tls_with_store(&tickets), resuming_server.addr());
    let (result, _accepted) = tokio::join!(connecting, resuming_server.accept());
    let _connection = result.unwrap();
    weida_testkit::wait_until(|| tickets.received.load(Ordering::Relaxed) > 0).await;

    let tickets = Arc::<TicketCounter>::default();
    let server = serve(implementation, &Tuning::default()).await;
    let result = DialOptions::default()
        .dial_tls(tls_with_store(&tickets), server.addr)
        .await;
    let raw = result.unwrap();
    raw.exchange_hello().await;
    assert_request_succeeds(&raw).await;
    assert_eq!(tickets.received.load(Ordering::Relaxed), 0);
}

/// A session store that counts lookups.
#[derive(Debug, Default)]
struct SessionCounter {
    sessions: Mutex<Vec<(Vec<u8>, Vec<u8>)>>,
    lookups: AtomicUsize,
}

impl StoresServerSessions for SessionCounter {
    fn put(&self, key: Vec<u8>, value: Vec<u8>) -> bool {
        let mut sessions = self.sessions.lock().unwrap_or_else(PoisonError::into_inner);
        sessions.push((key, value));
        true
    }

    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.lookups.fetch_add(1, Ordering::Relaxed);
        let sessions = self.sessions.lock().unwrap_or_else(PoisonError::into_inner);
        let found = sessions.iter().find(|(known, _)| known == key);
        found.map(|(_, value)| value.clone())
    }

    fn take(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.get(key)
    }

    fn can_cache(&self) -> bool {
        true
    }
}

async fn client_does_not_resume_sessions(implementation: Implementation) {
    let sessions = Arc::<SessionCounter>::default();
    let server = RawServer::bind_with(b"weida/0", |tls| {
        tls.session_storage = Arc::clone(&sessions) as Arc<dyn StoresServerSessions>;
        tls.max_early_data_size = u32::MAX;
    });
    // Control: a default rustls client does attempt resumption.
    let tls = DialOptions::default().tls();
    for _ in 0..2 {
        let connecting = DialOptions::default().dial_tls(tls.clone(), server.addr());
        let (result, accepted) = tokio::join!(connecting, server.accept());
        let accepted = accepted.unwrap();
        accepted
            .write_stream(crate::common::hostile::raw::HELLO)
            .await;
        result.unwrap().expect_hello().await;
    }
    assert!(sessions.lookups.swap(0, Ordering::Relaxed) > 0);

    // The runtime under test connects three times.
    let mut result = implementation::redial(implementation, server.url("/md"));
    for _ in 0..3 {
        let accepted = server.accept().await.unwrap();
        accepted.exchange_hello().await;
        assert_eq!(
            with_step_timeout(result.connected.recv()).await,
            Some(Ok(()))
        );
        accepted.connection.close(10_u32.into(), b"restarting");
    }
    assert_eq!(sessions.lookups.load(Ordering::Relaxed), 0);
}
