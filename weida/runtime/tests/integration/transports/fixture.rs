//! Fixtures: a server on any transport and client runtimes.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use weida::{Identity, Listener, ReconnectPolicy, Runtime, RuntimeConfig, Trust, UnixAddr};
use weida_testkit::free_address;

/// Generates one test per transport for each listed function.
macro_rules! on_every_transport {
    ($($(#[$doc:meta])* $body:ident,)*) => {
        mod quic {
            $($(#[$doc])* #[tokio::test]
            async fn $body() { super::$body(super::Transport::Quic).await; })*
        }
        mod inproc {
            $($(#[$doc])* #[tokio::test]
            async fn $body() { super::$body(super::Transport::Inproc).await; })*
        }
        mod unix {
            $($(#[$doc])* #[tokio::test]
            async fn $body() { super::$body(super::Transport::Unix).await; })*
        }
    };
}
pub(crate) use on_every_transport;

use crate::common::{TEST_TIMEOUT, private_dir, test_config};

/// The transport that a test runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Quic,
    Inproc,
    Unix,
}

/// A runtime with a listener bound on one transport.
pub(crate) struct Fixture {
    pub(crate) runtime: Runtime,
    pub(crate) listener: Listener,
    /// The binding, kept alive until the fixture is dropped.
    _bound: Box<dyn std::fmt::Debug>,
    address: BindAddress,
    base: String,
}

/// The information needed to bind a server at the same address again.
#[derive(Clone)]
pub(crate) enum BindAddress {
    Quic(Identity, SocketAddr),
    Inproc(String),
    Unix(Arc<TempDir>),
}

impl Fixture {
    pub(crate) async fn start(transport: Transport) -> Self {
        Self::with_config(transport, test_config()).await
    }

    pub(crate) async fn with_config(transport: Transport, config: RuntimeConfig) -> Self {
        let address = match transport {
            Transport::Quic => BindAddress::Quic(Identity::generate().unwrap(), free_address()),
            Transport::Inproc => BindAddress::Inproc(unique_bus_name()),
            Transport::Unix => BindAddress::Unix(Arc::new(private_dir())),
        };
        Self::start_at(address, config).await
    }

    /// Starts a server at `address`.
    pub(crate) async fn start_at(address: BindAddress, config: RuntimeConfig) -> Self {
        let runtime = Runtime::new(config).unwrap();
        Self::start_with_endpoints(runtime, address, |_| ()).await.0
    }

    /// Starts a server at `address`, calling `register` before binding so that reconnecting clients
    /// find the endpoints.
    pub(crate) async fn start_with_endpoints<T>(
        runtime: Runtime,
        address: BindAddress,
        register: impl FnOnce(&Listener) -> T,
    ) -> (Self, T) {
        let listener = runtime.listener();
        let registered = register(&listener);
        let (bound, address, base) = match address {
            BindAddress::Quic(identity, addr) => {
                let binding = listener.bind_quic(addr, identity.clone()).await.unwrap();
                let addr = binding.local_addr();
                let base = format!("weida://{}@{addr}", identity.fingerprint().unwrap());
                (
                    Box::new(binding) as Box<dyn std::fmt::Debug>,
                    BindAddress::Quic(identity, addr),
                    base,
                )
            }
            BindAddress::Inproc(bus) => {
                let binding = listener.bind_inproc(&bus).unwrap();
                assert_eq!(binding.bus(), bus);
                let base = format!("weida+inproc://{bus}");
                (Box::new(binding) as _, BindAddress::Inproc(bus), base)
            }
            BindAddress::Unix(dir) => {
                let path = dir.path().join("w.sock");
                let binding = listener.bind_unix(&path).unwrap();
                assert_eq!(binding.path(), path);
                let base = unix_base(&path);
                (Box::new(binding) as _, BindAddress::Unix(dir), base)
            }
        };
        let fixture = Self {
            runtime,
            listener,
            _bound: bound,
            address,
            base,
        };
        (fixture, registered)
    }

    pub(crate) fn url(&self, path: &str) -> String {
        format!("{}{path}", self.base)
    }

    /// Drains the server and returns its address.
    pub(crate) async fn drain(self) -> BindAddress {
        self.runtime.drain(TEST_TIMEOUT).await;
        self.address
    }

    /// Shuts the server down and returns its address.
    pub(crate) async fn stop(self) -> BindAddress {
        self.runtime.close_now().await;
        self.address
    }
}

/// Returns the address of a socket, without an endpoint path.
pub(crate) fn unix_base(path: &Path) -> String {
    let addr = UnixAddr {
        socket: path.to_str().unwrap().to_owned(),
        path: String::new(),
    };
    addr.to_string()
}

/// Returns a name for a `weida+inproc://` address that is unique in this process.
pub(crate) fn unique_bus_name() -> String {
    use std::sync::atomic::{AtomicU64, Ordering};
    static SERIAL: AtomicU64 = AtomicU64::new(0);
    format!("bus-{}", SERIAL.fetch_add(1, Ordering::Relaxed))
}

/// Creates a client runtime with a short reconnect delay.
pub(crate) fn fast_reconnect_client() -> Runtime {
    let config = RuntimeConfig {
        reconnect: ReconnectPolicy {
            initial: Duration::from_millis(10),
            max: Duration::from_millis(50),
            ..ReconnectPolicy::default()
        },
        ..test_config()
    };
    Runtime::new(config).unwrap()
}

/// Returns the clients' trust: the key in the address for QUIC. Local transports ignore it.
pub(crate) fn trust() -> Trust {
    Trust::by_address()
}
