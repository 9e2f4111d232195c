//! Interoperability of path reports, with which each peer sends its QUIC statistics (RTT,
//! congestion window, MTU) to the other.

use std::time::Duration;

use super::{client, server};
use crate::common::interop::with_timeout;

/// A connected pusher and puller, each with path reports enabled or disabled.
struct Fixture {
    pusher: client::Pusher,
    _client: client::Runtime,
    _binding: server::Binding,
    _puller: server::Puller,
    _server: server::Runtime,
}

impl Fixture {
    async fn start(server_reports: bool, client_reports: bool) -> Self {
        let limits = server::Limits {
            path_report: server_reports,
            ..Default::default()
        };
        let server_runtime = server::Runtime::new(server::RuntimeConfig {
            limits,
            ..Default::default()
        })
        .unwrap();
        let listener = server_runtime.listener();
        let identity = server::Identity::generate().unwrap();
        let key = identity.fingerprint().unwrap().to_string();
        let loopback = "127.0.0.1:0".parse().unwrap();
        let binding = with_timeout(listener.bind_quic(loopback, identity))
            .await
            .unwrap();
        let puller = listener.puller("/x").unwrap();

        let limits = client::Limits {
            path_report: client_reports,
            ..Default::default()
        };
        let client_runtime = client::Runtime::new(client::RuntimeConfig {
            limits,
            ..Default::default()
        })
        .unwrap();
        let pusher = client_runtime.pusher(client::Trust::by_address());
        let url = format!("weida://{key}@{}/x", binding.local_addr());
        with_timeout(pusher.connect(&url)).await.unwrap();
        Self {
            pusher,
            _client: client_runtime,
            _binding: binding,
            _puller: puller,
            _server: server_runtime,
        }
    }

    fn remote_stats(&self) -> Option<client::RemoteStats> {
        self.pusher.connection_stats()[0].remote
    }
}

/// Waits for two reports, which are sent 2 s apart.
#[tokio::test]
async fn path_reports_are_read_by_the_other_implementation() {
    let fixture = Fixture::start(true, true).await;
    let mut reports = 0;
    let mut last = 0;
    with_timeout(async {
        while reports < 2 {
            if let Some(remote) = fixture.remote_stats()
                && remote.rx.datagrams > last
            {
                assert!(remote.rtt > Duration::ZERO && remote.cwnd > 0);
                assert!(remote.current_mtu >= 1200 && remote.age < Duration::from_secs(3));
                last = remote.rx.datagrams;
                reports += 1;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn path_reports_require_both_peers() {
    for (server_reports, client_reports) in [(true, false), (false, true)] {
        let fixture = Fixture::start(server_reports, client_reports).await;
        with_timeout(fixture.pusher.send(b"x")).await.unwrap();
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert!(fixture.remote_stats().is_none());
    }
}
