//! Interoperability tests over QUIC. `server` and `client` are two implementations of the same API.

use std::net::SocketAddr;
use std::time::Duration;

use super::{client, server};
use crate::common::config::TestConfig as _;
use crate::common::interop::named::with_timeout;
use crate::common::interop::test_payload;

mod closing;
mod cursors;
mod fan_out;
mod identities;
mod pushes;
mod requests;

fn loopback() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

/// A server runtime with one binding.
struct Server {
    runtime: server::Runtime,
    listener: server::Listener,
    binding: server::Binding,
    fingerprint: String,
}

impl Server {
    async fn start() -> Self {
        Self::start_with(
            server::RuntimeConfig::for_test(),
            server::Identity::generate().unwrap(),
            |identity| identity.into(),
            loopback(),
        )
        .await
    }

    async fn start_with(
        config: server::RuntimeConfig,
        identity: server::Identity,
        tls: impl FnOnce(server::Identity) -> server::ServerTls,
        bind: SocketAddr,
    ) -> Self {
        let runtime = server::Runtime::new(config).unwrap();
        let listener = runtime.listener();
        let fingerprint = identity.fingerprint().unwrap().to_string();
        let binding = listener.bind_quic(bind, tls(identity)).await.unwrap();
        Self {
            runtime,
            listener,
            binding,
            fingerprint,
        }
    }

    fn url(&self, path: &str) -> String {
        format!(
            "weida://{}@{}{path}",
            self.fingerprint,
            self.binding.local_addr()
        )
    }
}

fn client_runtime() -> client::Runtime {
    client_runtime_with(|_| {})
}

fn client_runtime_with(adjust: impl FnOnce(&mut client::RuntimeConfig)) -> client::Runtime {
    let mut config = client::RuntimeConfig::for_test();
    config.reconnect.initial = Duration::from_millis(20);
    adjust(&mut config);
    client::Runtime::new(config).unwrap()
}
