//! One serving runtime on any transport, and patience with a deadline.

use std::future::Future;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use weida::{Identity, Listener, ReconnectPolicy, Runtime, RuntimeConfig, Trust, UnixAddr};
use weida_testkit::free_address;

/// Anything that takes longer than this is a failure.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// One test for each body on each transport.
macro_rules! on_every_transport {
    ($($(#[$doc:meta])* $body:ident,)*) => {
        mod quic {
            $($(#[$doc])* #[tokio::test]
            async fn $body() { super::$body(super::Via::Quic).await; })*
        }
        mod inproc {
            $($(#[$doc])* #[tokio::test]
            async fn $body() { super::$body(super::Via::Inproc).await; })*
        }
        mod unix {
            $($(#[$doc])* #[tokio::test]
            async fn $body() { super::$body(super::Via::Unix).await; })*
        }
    };
}
pub(crate) use on_every_transport;

/// The transport a test body runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Via {
    Quic,
    Inproc,
    Unix,
}

/// A listener and what it is bound to.
pub(crate) struct World {
    pub(crate) runtime: Runtime,
    pub(crate) listener: Listener,
    /// The binding, held for as long as the place is bound.
    _bound: Box<dyn std::fmt::Debug>,
    place: Place,
    base: String,
}

/// Where a server can be bound again.
#[derive(Clone)]
pub(crate) enum Place {
    Quic(Identity, SocketAddr),
    Inproc(String),
    Unix(Arc<TempDir>),
}

impl World {
    pub(crate) async fn start(via: Via) -> Self {
        Self::with(via, RuntimeConfig::default()).await
    }

    pub(crate) async fn with(via: Via, config: RuntimeConfig) -> Self {
        let place = match via {
            Via::Quic => Place::Quic(Identity::generate().unwrap(), free_address()),
            Via::Inproc => Place::Inproc(unique()),
            Via::Unix => Place::Unix(Arc::new(tempfile::tempdir().unwrap())),
        };
        Self::at(place, config).await
    }

    /// Binds `place`, once more if it was bound before.
    pub(crate) async fn at(place: Place, config: RuntimeConfig) -> Self {
        let runtime = Runtime::new(config).unwrap();
        Self::of(runtime, place, |_| ()).await.0
    }

    /// Binds `place` with what `register` puts into the namespace, so that
    /// whoever dials again finds it there.
    pub(crate) async fn of<T>(
        runtime: Runtime,
        place: Place,
        register: impl FnOnce(&Listener) -> T,
    ) -> (Self, T) {
        let listener = runtime.listener();
        let registered = register(&listener);
        let (bound, place, base) = match place {
            Place::Quic(identity, addr) => {
                let binding = listener.bind_quic(addr, identity.clone()).await.unwrap();
                let addr = binding.local_addr();
                let base = format!("weida://{}@{addr}", identity.fingerprint().unwrap());
                (
                    Box::new(binding) as Box<dyn std::fmt::Debug>,
                    Place::Quic(identity, addr),
                    base,
                )
            }
            Place::Inproc(bus) => {
                let binding = listener.bind_inproc(&bus).unwrap();
                assert_eq!(binding.bus(), bus);
                let base = format!("weida+inproc://{bus}");
                (Box::new(binding) as _, Place::Inproc(bus), base)
            }
            Place::Unix(dir) => {
                let path = dir.path().join("w.sock");
                let binding = listener.bind_unix(&path).unwrap();
                assert_eq!(binding.path(), path);
                let base = unix_base(&path);
                (Box::new(binding) as _, Place::Unix(dir), base)
            }
        };
        let world = Self {
            runtime,
            listener,
            _bound: bound,
            place,
            base,
        };
        (world, registered)
    }

    pub(crate) fn url(&self, path: &str) -> String {
        format!("{}{path}", self.base)
    }

    /// Ends this server once what it sent is there; its place is free then.
    pub(crate) async fn drain(self) -> Place {
        self.runtime.drain(PATIENCE).await;
        self.place
    }

    /// Ends this server; its place is free then.
    pub(crate) async fn stop(self) -> Place {
        self.runtime.shutdown().await;
        self.place
    }
}

/// The address of a socket without an endpoint.
pub(crate) fn unix_base(path: &Path) -> String {
    let addr = UnixAddr {
        socket: path.to_str().unwrap().to_owned(),
        path: String::new(),
    };
    addr.to_string()
}

/// A name nothing else in this process uses.
pub(crate) fn unique() -> String {
    use std::sync::atomic::{AtomicU64, Ordering};
    static SERIAL: AtomicU64 = AtomicU64::new(0);
    format!("bus-{}", SERIAL.fetch_add(1, Ordering::Relaxed))
}

pub(crate) fn client() -> Runtime {
    Runtime::new(RuntimeConfig::default()).unwrap()
}

/// A client that dials again at once.
pub(crate) fn quick_redial() -> Runtime {
    let config = RuntimeConfig {
        reconnect: ReconnectPolicy {
            initial: Duration::from_millis(10),
            max: Duration::from_millis(50),
            ..ReconnectPolicy::default()
        },
        ..RuntimeConfig::default()
    };
    Runtime::new(config).unwrap()
}

/// On no terms that matter to a local transport; by the key in the address
/// over QUIC.
pub(crate) fn terms() -> Trust {
    Trust::by_address()
}

/// Fails the test instead of hanging it.
pub(crate) async fn soon<F: Future>(what: F) -> F::Output {
    tokio::time::timeout(PATIENCE, what)
        .await
        .expect("took too long")
}

/// Waits until `condition` holds.
pub(crate) async fn eventually(mut condition: impl FnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + PATIENCE;
    while !condition() {
        assert!(
            tokio::time::Instant::now() < deadline,
            "the condition never held"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Whether `future` is still waiting after a moment in which it could have run.
pub(crate) async fn stays_pending<F: Future>(future: F) -> bool {
    tokio::time::timeout(Duration::from_millis(200), future)
        .await
        .is_err()
}
