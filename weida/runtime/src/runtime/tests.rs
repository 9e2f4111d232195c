//! What a configuration makes of a connection, seen from inside: at both ends,
//! and on every transport where it has one.

use std::any::Any;
use std::time::Duration;

use quinn::congestion::{Bbr, Controller, Cubic, NewReno};
use tempfile::TempDir;
use weida_core::{Congestion, Limits};

use super::*;
use crate::connection::Connection;
use crate::connection::link::Link;
use crate::{Identity, Trust, UnixAddr};

/// Two runtimes with a connection over QUIC, one in process and one over a
/// socket.
struct Pair {
    here: Runtime,
    there: Runtime,
    _held: (Peer, Box<dyn Any>, TempDir),
}

impl Pair {
    async fn connect(there: Limits, here: Limits, bus: &str) -> Self {
        let [there, here] = [there, here].map(|limits| {
            let config = RuntimeConfig {
                limits,
                ..RuntimeConfig::default()
            };
            Runtime::new(config).unwrap()
        });
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        let identity = Identity::generate().unwrap();
        let key = identity.fingerprint().unwrap();
        let listener = there.listener();
        let loopback = ([127, 0, 0, 1], 0).into();
        let quic = listener.bind_quic(loopback, identity).await.unwrap();
        let bound = (listener.bind_inproc(bus), listener.bind_unix(&socket));
        let peer = here.peer(Trust::by_address());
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
            here,
            there,
            _held: (peer, Box::new((quic, bound, listener)), dir),
        }
    }

    /// All six ends, once each heard the other's HELLO.
    async fn ends(&self) -> Vec<Connection> {
        let ends = async {
            loop {
                let mut ends = self.here.shared().connections();
                ends.extend(self.there.shared().connections());
                if ends.len() == 6 && ends.iter().all(|end| end.agreed().is_some()) {
                    return ends;
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let ends = tokio::time::timeout(Duration::from_secs(20), ends).await;
        ends.expect("took too long")
    }
}

#[tokio::test]
async fn wire_15_1_flows_cost_a_connection_nothing_unless_both_sides_take_them() {
    let taking = |datagram_receive_bytes| Limits {
        datagram_receive_bytes,
        ..Limits::default()
    };
    for (there, here) in [(1 << 16, 1 << 16), (1 << 16, 0), (0, 1 << 16), (0, 0)] {
        let pair = Pair::connect(taking(there), taking(here), "flows-or-none").await;
        for end in pair.ends().await {
            let has_any = end.flows().is_some();
            assert_eq!(has_any, there > 0 && here > 0, "{end:?}");
        }
    }
}

#[tokio::test]
async fn weida_15_2_congestion_is_controlled_as_configured() {
    let is_one = |controller: Box<dyn Controller>, of: Congestion| {
        let controller = controller.into_any();
        match of {
            Congestion::Cubic => controller.is::<Cubic>(),
            Congestion::NewReno => controller.is::<NewReno>(),
            Congestion::Bbr => controller.is::<Bbr>(),
        }
    };
    let with = |congestion| Limits {
        congestion,
        ..Limits::default()
    };
    for congestion in [Congestion::Cubic, Congestion::NewReno, Congestion::Bbr] {
        let pair = Pair::connect(with(congestion), with(congestion), "congestion").await;
        let ends = pair.ends().await;
        let quic = ends.iter().filter_map(|end| match end.link() {
            Link::Quic(quic) => Some(quic.congestion_state()),
            Link::Inproc(_) | Link::Unix(_) => None,
        });
        let quic: Vec<_> = quic.map(|state| is_one(state, congestion)).collect();
        assert_eq!(quic, [true, true], "{congestion:?}");
    }
}

/// Two sides that do not agree both close. The slower one reads the other's HELLO when the connection is gone already.
#[tokio::test]
async fn s17_30_a_close_that_comes_second_keeps_the_reason_of_the_first() {
    let pair = Pair::connect(Limits::default(), Limits::default(), "closed-twice").await;
    let mut ends = pair.ends().await;
    ends.retain(|end| matches!(end.link(), Link::Quic(_)));
    let [here, there] = &ends[..] else {
        panic!("{ends:?}");
    };
    there.close(crate::codes::NEGOTIATION_FAILED, "first");
    here.closed().await;
    here.close(crate::codes::NEGOTIATION_FAILED, "second");
    let error = here.loss_error();
    assert!(
        matches!(&error, crate::Error::Negotiation(why) if why == "first"),
        "{error}"
    );
}
