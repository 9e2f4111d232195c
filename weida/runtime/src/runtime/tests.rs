//! Tests that inspect both ends of a connection on every transport.

use std::any::Any;
use std::time::Duration;

use quinn::congestion::{Bbr, Controller, Cubic, NewReno};
use tempfile::TempDir;
use weida_core::{Congestion, Limits};

use super::*;
use crate::link::Link;
use crate::quic_config::congestion::CubicWestwood;
use crate::{Identity, Trust, UnixAddr};

/// Two runtimes connected over QUIC, in process and over a Unix socket.
struct RuntimePair {
    client: Runtime,
    server: Runtime,
    _resources: (Peer, Box<dyn Any>, TempDir),
}

impl RuntimePair {
    async fn connect(server: Limits, client: Limits, bus: &str) -> Self {
        let [server, client] = [server, client].map(|limits| {
            let config = RuntimeConfig {
                limits,
                ..RuntimeConfig::default()
            };
            Runtime::new(config).unwrap()
        });
        let dir = weida_testkit::private_dir();
        let socket = dir.path().join("s");
        let identity = Identity::generate().unwrap();
        let key = identity.fingerprint().unwrap();
        let listener = server.listener();
        let loopback = ([127, 0, 0, 1], 0).into();
        let quic = listener.bind_quic(loopback, identity).await.unwrap();
        let bound = (listener.bind_inproc(bus), listener.bind_unix(&socket));
        let peer = client.peer(Trust::by_address());
        let socket = UnixAddr {
            socket: socket.to_str().unwrap().to_owned(),
            path: "/x".to_owned(),
        };
        for url in [
            format!("weida://{key}@{}/x", quic.local_addr()),
            format!("weida+inproc://{bus}/x"),
            socket.to_string(),
        ] {
            peer.connect(&url).await.unwrap();
        }
        Self {
            client,
            server,
            _resources: (peer, Box::new((quic, bound, listener)), dir),
        }
    }

    /// Returns all six connection ends after HELLO has been negotiated.
    async fn wait_for_ends(&self) -> Vec<ServedConnection> {
        let ends = async {
            loop {
                let mut ends = self.client.guard.connections.all();
                ends.extend(self.server.guard.connections.all());
                if ends.len() == 6 && ends.iter().all(|end| end.negotiated().is_some()) {
                    return ends;
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let ends = tokio::time::timeout(weida_testkit::TIMEOUT, ends).await;
        ends.expect("timed out waiting for HELLO on all connections")
    }
}

#[tokio::test]
async fn flow_state_exists_only_if_both_sides_enable_datagrams() {
    let limits = |datagram_receive_bytes| Limits {
        datagram_receive_bytes,
        ..Limits::default()
    };
    for (server, client) in [(1 << 16, 1 << 16), (1 << 16, 0), (0, 1 << 16), (0, 0)] {
        let pair = RuntimePair::connect(limits(server), limits(client), "flows-or-none").await;
        for end in pair.wait_for_ends().await {
            let has_flow_table = end.flows().is_some();
            assert_eq!(has_flow_table, server > 0 && client > 0, "{:?}", end.id());
        }
    }
}

#[tokio::test]
async fn configured_congestion_controller_is_used() {
    let is_expected = |controller: Box<dyn Controller>, expected: Congestion| {
        let controller = controller.into_any();
        match expected {
            Congestion::CubicWestwood => controller.is::<CubicWestwood>(),
            Congestion::Cubic => controller.is::<Cubic>(),
            Congestion::NewReno => controller.is::<NewReno>(),
            Congestion::Bbr => controller.is::<Bbr>(),
        }
    };
    let limits_with = |congestion| Limits {
        congestion,
        ..Limits::default()
    };
    for congestion in [
        Congestion::CubicWestwood,
        Congestion::Cubic,
        Congestion::NewReno,
        Congestion::Bbr,
    ] {
        let pair = RuntimePair::connect(
            limits_with(congestion),
            limits_with(congestion),
            "congestion",
        )
        .await;
        let ends = pair.wait_for_ends().await;
        let quic = ends.iter().filter_map(|end| match end.link() {
            Link::Quic(quic) => Some(quic.congestion_state()),
            Link::Inproc(_) | Link::Unix(_) => None,
        });
        let quic: Vec<_> = quic.map(|state| is_expected(state, congestion)).collect();
        assert_eq!(quic, [true, true], "{congestion:?}");
    }
}

/// If negotiation fails, both sides close. The slower side does so after the connection is already
/// closed.
#[tokio::test]
async fn second_close_keeps_the_first_reason() {
    let pair = RuntimePair::connect(Limits::default(), Limits::default(), "closed-twice").await;
    let mut ends = pair.wait_for_ends().await;
    ends.retain(|end| matches!(end.link(), Link::Quic(_)));
    let [client, server] = &ends[..] else {
        panic!("{} QUIC ends", ends.len());
    };
    server.close(crate::codes::NEGOTIATION_FAILED, "first");
    client.closed().await;
    client.close(crate::codes::NEGOTIATION_FAILED, "second");
    let error = client.loss_error();
    assert!(
        matches!(&error, crate::Error::Negotiation(reason) if reason == "first"),
        "{error}"
    );
}
