//! Tests of the reported cause of a connection loss.

use std::time::Duration;

use quinn::{Endpoint, EndpointConfig};
use weida::{
    Error, Limits, LossCause, PeerEvent, PeerEvents, ReconnectPolicy, Runtime, RuntimeConfig,
    TransferMeta, Trust,
};
use weida_testkit::{SteppedClock, UdpRelay};

use crate::common::raw::RawServer;
use crate::common::{test_config, with_timeout};

/// Creates a runtime that never reconnects.
fn runtime_without_reconnect(limits: Limits) -> Runtime {
    let config = RuntimeConfig {
        limits,
        reconnect: ReconnectPolicy::never(),
        ..test_config()
    };
    Runtime::new(config).unwrap()
}

async fn next_loss(events: &mut PeerEvents) -> LossCause {
    loop {
        if let PeerEvent::Lost { cause, .. } = with_timeout(events.recv()).await.unwrap() {
            return cause;
        }
    }
}

#[tokio::test]
async fn each_loss_cause_is_reported() {
    let _clock = SteppedClock::start();
    // The peer closes the connection: first with code 6 and a reason, then with code 10, which
    // announces a restart.
    for (code, text) in [(6_u32, "bye"), (10, "successor")] {
        let server = RawServer::start("/x");
        let runtime = runtime_without_reconnect(Limits::default());
        let peer = runtime.peer(Trust::by_address());
        let (connected, connection) = tokio::join!(
            with_timeout(peer.connect(&server.url)),
            server.accept_with_hello()
        );
        connected.unwrap();
        let mut events = peer.events();
        connection.close(code.into(), text.as_bytes());
        let cause = next_loss(&mut events).await;
        match &cause {
            LossCause::PeerClosed(Some(reason)) => {
                assert_eq!((reason.code(), reason.text()), (6, "bye"));
            }
            LossCause::PeerRestarting => assert_eq!(code, 10),
            other => panic!("{other}"),
        }
    }

    // The connection times out.
    let server = RawServer::start("/x");
    let short_idle = Limits {
        idle_timeout: Duration::from_millis(300),
        ..Limits::default()
    };
    let idle = runtime_without_reconnect(short_idle);
    let peer = idle.peer(Trust::by_address());
    let (connected, _connection) = tokio::join!(
        with_timeout(peer.connect(&server.url)),
        server.accept_with_hello()
    );
    connected.unwrap();
    let mut events = peer.events();
    assert_eq!(next_loss(&mut events).await, LossCause::IdleTimeout);
    let error = with_timeout(peer.open(TransferMeta::default()))
        .await
        .unwrap_err();
    assert!(
        matches!(error, Error::ConnectionLost(LossCause::IdleTimeout)),
        "{error}"
    );

    // The connection is closed locally.
    let server = RawServer::start("/x");
    let closing = runtime_without_reconnect(Limits::default());
    let peer = closing.peer(Trust::by_address());
    let (connected, _connection) = tokio::join!(
        with_timeout(peer.connect(&server.url)),
        server.accept_with_hello()
    );
    connected.unwrap();
    with_timeout(closing.close_now()).await;
    let error = with_timeout(peer.open(TransferMeta::default()))
        .await
        .unwrap_err();
    assert!(
        matches!(error, Error::ConnectionLost(LossCause::LocallyClosed)),
        "{error}"
    );

    // The server refuses the QUIC connection.
    let server = RawServer::start("/x");
    let refused = runtime_without_reconnect(Limits::default());
    let peer = refused.peer(Trust::by_address());
    let refuse = async {
        with_timeout(server.endpoint.accept())
            .await
            .unwrap()
            .refuse()
    };
    let (connected, ()) = tokio::join!(with_timeout(peer.connect(&server.url)), refuse);
    let error = connected.unwrap_err();
    assert!(
        matches!(error, Error::ConnectionLost(LossCause::TransportError)),
        "{error}"
    );
}

/// Generates connection IDs that any endpoint accepts as its own.
struct SequentialCidGenerator(u64);

impl quinn::ConnectionIdGenerator for SequentialCidGenerator {
    fn generate_cid(&mut self) -> quinn::ConnectionId {
        self.0 += 1;
        quinn::ConnectionId::new(&self.0.to_be_bytes())
    }

    fn cid_len(&self) -> usize {
        8
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

#[tokio::test]
async fn stateless_reset_is_reported_as_reset() {
    let mut shared = EndpointConfig::default();
    // With the default generator, the second endpoint would ignore the first one's IDs.
    shared.cid_generator(|| Box::new(SequentialCidGenerator(0)));
    let server = RawServer::start_with("/x", shared.clone());
    let relay = UdpRelay::start(server.endpoint.local_addr().unwrap(), 1)
        .await
        .unwrap();
    let runtime = runtime_without_reconnect(Limits::default());
    let peer = runtime.peer(Trust::by_address());
    let url = server.url_via(relay.addr());
    let (connected, _connection) =
        tokio::join!(with_timeout(peer.connect(&url)), server.accept_with_hello());
    connected.unwrap();
    let mut events = peer.events();
    // Simulate a restart: the same reset key, but no connection state.
    let socket = std::net::UdpSocket::bind(crate::common::loopback()).unwrap();
    let quic = quinn::default_runtime().unwrap();
    let restarted = Endpoint::new(shared, None, socket, quic).unwrap();
    relay.redirect(restarted.local_addr().unwrap());
    with_timeout(peer.send(TransferMeta::default(), &[0; 1000]))
        .await
        .unwrap();
    assert_eq!(next_loss(&mut events).await, LossCause::Reset);
}
