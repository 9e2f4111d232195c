//! Resolves host names and tries the resulting addresses in order.

use std::fmt;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Semaphore;
use weida_core::{DEFAULT_PORT, Error, Result};

use crate::exec::Exec;

/// Maximum number of concurrent system DNS lookups per process. Further lookups fail with
/// [`Error::Full`].
///
/// Each lookup blocks a thread and cannot be cancelled, so an unresponsive name server could
/// otherwise exhaust the thread pool.
pub const MAX_OUTSTANDING_LOOKUPS: usize = 64;

static LOOKUPS: Semaphore = Semaphore::const_new(MAX_OUTSTANDING_LOOKUPS);

/// The future a [`Resolver`] returns.
pub type Resolved<'a> = Pin<Box<dyn Future<Output = Result<Vec<SocketAddr>>> + Send + 'a>>;

/// Resolves host names to socket addresses.
///
/// Implement this to resolve `weida://` hosts from SRV records, a service registry or a table. The
/// default is [`SystemResolver`]. IP literals are never passed to a resolver.
///
/// - Addresses are dialed in the order returned.
/// - `port` is the port in the URL. `None` means that the host names a set of nodes and the
///   resolver chooses their ports ([`DEFAULT_PORT`](crate::DEFAULT_PORT) for the system resolver).
/// - At most `max_addresses` addresses are used.
/// - Return an error rather than an empty list.
///
/// A timeout drops the returned future but does not stop work started elsewhere, so a resolver that
/// blocks threads should limit their number.
pub trait Resolver: fmt::Debug + Send + Sync + 'static {
    /// Resolves `name` to the addresses to dial, in order. Use `exec` for work that needs a Tokio
    /// runtime.
    ///
    /// # Errors
    ///
    /// Returns an error if the name cannot be resolved.
    fn resolve<'a>(
        &'a self,
        exec: &'a Exec,
        name: &'a str,
        port: Option<u16>,
        max_addresses: usize,
    ) -> Resolved<'a>;
}

/// Whether an address without a port may resolve to a set of nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Discovery {
    /// Every resolved address is a candidate, with [`DEFAULT_PORT`](crate::DEFAULT_PORT) as the
    /// default port.
    #[default]
    Aware,
    /// An address without a port fails with [`Error::InvalidAddress`].
    Single,
}

/// The operating system's resolver, which uses A and AAAA records.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemResolver;

impl Resolver for SystemResolver {
    fn resolve<'a>(
        &'a self,
        exec: &'a Exec,
        name: &'a str,
        port: Option<u16>,
        max_addresses: usize,
    ) -> Resolved<'a> {
        let port = port.unwrap_or(DEFAULT_PORT);
        let name = name.to_owned();
        run_lookup(&LOOKUPS, exec, move || {
            let found = (name.as_str(), port).to_socket_addrs()?;
            Ok(found.take(max_addresses).collect())
        })
    }
}

/// A shared handle to a resolver. Defaults to [`SystemResolver`].
///
/// Two handles are equal if one is a clone of the other or both are the default.
#[derive(Clone, Debug, Default)]
pub struct SharedResolver(Option<Arc<dyn Resolver>>);

impl SharedResolver {
    /// Wraps a resolver.
    pub fn new(resolver: impl Resolver) -> Self {
        Self(Some(Arc::new(resolver)))
    }

    /// Resolves `name` with the wrapped resolver.
    ///
    /// # Errors
    ///
    /// Same as [`Resolver::resolve`].
    pub fn resolve<'a>(
        &'a self,
        exec: &'a Exec,
        name: &'a str,
        port: Option<u16>,
        max_addresses: usize,
    ) -> Resolved<'a> {
        match &self.0 {
            Some(resolver) => resolver.resolve(exec, name, port, max_addresses),
            None => SystemResolver.resolve(exec, name, port, max_addresses),
        }
    }
}

impl PartialEq for SharedResolver {
    fn eq(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (None, None) => true,
            (Some(left), Some(right)) => Arc::ptr_eq(left, right),
            (None, Some(_)) | (Some(_), None) => false,
        }
    }
}

impl Eq for SharedResolver {}

/// Runs `lookup` on a blocking thread, or fails if there is no permit. The permit is held until the
/// lookup ends, even if the caller stops waiting.
fn run_lookup(
    permits: &'static Semaphore,
    exec: &Exec,
    lookup: impl FnOnce() -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> Resolved<'static> {
    let running = permits.try_acquire().ok().map(|permit| {
        exec.blocking(move || {
            let _permit = permit;
            lookup()
        })
    });
    Box::pin(async move {
        let running = running.ok_or(Error::Full)?;
        match running.await {
            Some(found) => Ok(found?),
            None => Err(Error::Runtime(
                "the runtime stopped during a DNS lookup".into(),
            )),
        }
    })
}

/// Settings for resolving a host to candidate addresses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lookup<'a> {
    pub(crate) resolver: &'a SharedResolver,
    /// Whether a missing port is allowed.
    pub(crate) discovery: Discovery,
    /// Maximum number of candidates.
    pub(crate) max_addresses: usize,
}

impl Lookup<'_> {
    /// Returns the addresses to dial for `host`, in order. The list is never empty.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidAddress`] if the port is missing under [`Discovery::Single`].
    /// - [`Error::Full`] if too many lookups are in progress.
    /// - [`Error::Io`] if the name does not resolve, or a custom resolver's error.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. A running lookup keeps its permit until it ends.
    pub(crate) async fn candidates(
        &self,
        exec: &Exec,
        host: &str,
        port: Option<u16>,
    ) -> Result<Vec<SocketAddr>> {
        if port.is_none() && self.discovery == Discovery::Single {
            return Err(Error::InvalidAddress(format!(
                "{host:?} has no port, which Discovery::Single requires"
            )));
        }
        if let Some(literal) = ip_literal(host) {
            let port = port.unwrap_or(DEFAULT_PORT);
            return Ok(vec![SocketAddr::new(literal, port)]);
        }
        let mut found = self
            .resolver
            .resolve(exec, host, port, self.max_addresses)
            .await?;
        // A custom resolver may ignore the limit.
        found.truncate(self.max_addresses);
        if found.is_empty() {
            let message = format!("{host:?} did not resolve to any address");
            return Err(io::Error::new(io::ErrorKind::NotFound, message).into());
        }
        Ok(found)
    }
}

/// Parses `host` as an IP address, allowing brackets around IPv6 literals.
fn ip_literal(host: &str) -> Option<IpAddr> {
    let bare = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(host);
    bare.parse().ok()
}

/// Calls `dial` on each candidate until one succeeds. The next attempt starts after `attempt_delay`
/// or a failure, and the earlier ones continue (RFC 8305 §5).
///
/// # Errors
///
/// Returns [`Error::Untrusted`] immediately from any candidate, and otherwise the last error.
///
/// # Cancel safety
///
/// This function is cancel safe if the futures of `dial` are.
pub(crate) async fn race_addresses<T, D, F>(
    exec: &Exec,
    candidates: &[SocketAddr],
    attempt_delay: Duration,
    mut dial: D,
) -> Result<T>
where
    D: FnMut(SocketAddr) -> F,
    F: Future<Output = Result<T>>,
{
    let mut remaining = candidates.iter();
    let mut attempts = FuturesUnordered::new();
    let mut last_error = Error::NotConnected;
    loop {
        attempts.extend(remaining.next().copied().map(&mut dial));
        tokio::select! {
            biased;
            result = attempts.next() => match result {
                Some(Ok(connected)) => return Ok(connected),
                Some(Err(error @ Error::Untrusted(_))) => return Err(error),
                Some(Err(error)) => last_error = error,
                None => return Err(last_error),
            },
            () = exec.sleep(attempt_delay), if remaining.len() > 0 => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;
    use tokio::runtime::Handle;

    fn exec() -> Exec {
        Exec::from_handle(Handle::current())
    }

    fn addr(last: u8) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, last], 7443))
    }

    /// Recorded resolver calls: name, port and limit.
    type Calls = Arc<parking_lot::Mutex<Vec<(String, Option<u16>, usize)>>>;

    /// A resolver that returns fixed addresses and records its calls.
    #[derive(Debug)]
    struct FixedResolver {
        addresses: Vec<SocketAddr>,
        calls: Calls,
    }

    impl Resolver for FixedResolver {
        fn resolve<'a>(
            &'a self,
            _exec: &'a Exec,
            name: &'a str,
            port: Option<u16>,
            max_addresses: usize,
        ) -> Resolved<'a> {
            self.calls
                .lock()
                .push((name.to_owned(), port, max_addresses));
            Box::pin(async { Ok(self.addresses.clone()) })
        }
    }

    fn fixed_resolver(addresses: Vec<SocketAddr>) -> (SharedResolver, Calls) {
        let calls = Calls::default();
        let resolver = SharedResolver::new(FixedResolver {
            addresses,
            calls: Arc::clone(&calls),
        });
        (resolver, calls)
    }

    #[tokio::test]
    async fn ip_literals_bypass_the_resolver() {
        let (resolver, calls) = fixed_resolver(vec![addr(9)]);
        let lookup = Lookup {
            resolver: &resolver,
            discovery: Discovery::Aware,
            max_addresses: 8,
        };
        for (host, port, expected) in [
            ("127.0.0.1", Some(9), "127.0.0.1:9"),
            ("[::1]", Some(9), "[::1]:9"),
            ("::1", None, "[::1]:7443"),
        ] {
            let found = lookup.candidates(&exec(), host, port).await.unwrap();
            assert_eq!(found, [expected.parse().unwrap()]);
        }
        assert!(calls.lock().is_empty());
    }

    #[tokio::test]
    async fn lookups_beyond_the_limit_fail_until_one_ends() {
        static PERMITS: Semaphore = Semaphore::const_new(2);
        let (release, blocker) = mpsc::channel::<()>();
        let blocker = Arc::new(parking_lot::Mutex::new(blocker));
        let stuck = || {
            let blocker = Arc::clone(&blocker);
            run_lookup(&PERMITS, &exec(), move || {
                let _ended: Result<(), _> = blocker.lock().recv();
                Ok(vec![addr(1)])
            })
        };
        let first = stuck();
        // Dropping the future does not stop the lookup thread.
        drop(stuck());
        let third = run_lookup(&PERMITS, &exec(), || Ok(vec![addr(3)])).await;
        assert!(matches!(third, Err(Error::Full)));

        release.send(()).unwrap();
        release.send(()).unwrap();
        assert_eq!(first.await.unwrap(), [addr(1)]);
        drop(PERMITS.acquire_many(2).await);
        let fourth = run_lookup(&PERMITS, &exec(), || Ok(vec![addr(4)])).await;
        assert_eq!(fourth.unwrap(), [addr(4)]);
    }

    #[tokio::test]
    async fn single_discovery_refuses_a_missing_port() {
        let (resolver, _) = fixed_resolver(vec![addr(1)]);
        let mut lookup = Lookup {
            resolver: &resolver,
            discovery: Discovery::Aware,
            max_addresses: 8,
        };
        assert!(lookup.candidates(&exec(), "nodes", None).await.is_ok());
        lookup.discovery = Discovery::Single;
        let one = lookup.candidates(&exec(), "nodes", Some(1)).await;
        assert!(one.is_ok());
        let set = lookup.candidates(&exec(), "nodes", None).await;
        assert!(matches!(set, Err(Error::InvalidAddress(_))));
    }

    #[tokio::test]
    async fn custom_resolver_result_is_truncated_to_the_limit() {
        let (resolver, calls) = fixed_resolver((1..=9).map(addr).collect());
        let lookup = Lookup {
            resolver: &resolver,
            discovery: Discovery::Aware,
            max_addresses: 3,
        };
        let found = lookup.candidates(&exec(), "queue", None).await.unwrap();
        assert_eq!(found, [addr(1), addr(2), addr(3)]);
        assert_eq!(*calls.lock(), [("queue".to_owned(), None, 3)]);

        let (nothing, _) = fixed_resolver(Vec::new());
        let lookup = Lookup {
            resolver: &nothing,
            ..lookup
        };
        assert!(lookup.candidates(&exec(), "queue", None).await.is_err());
    }

    #[tokio::test]
    async fn system_resolver_uses_the_default_port() {
        let found = SystemResolver.resolve(&exec(), "localhost", None, 8).await;
        let found = found.unwrap();
        assert!(!found.is_empty());
        assert!(
            found
                .iter()
                .all(|addr| addr.ip().is_loopback() && addr.port() == 7443)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_address_costs_one_attempt_timeout() {
        let exec = exec();
        let both = [addr(1), addr(2)];
        let started = tokio::time::Instant::now();
        let timeout = Duration::from_millis(250);
        let reached = race_addresses(&exec, &both, timeout, |to| async move {
            if to == addr(1) {
                std::future::pending::<()>().await;
            }
            Ok(to)
        });
        assert_eq!(reached.await.unwrap(), addr(2));
        assert_eq!(started.elapsed(), timeout);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_address_wins_against_later_silent_ones() {
        let exec = exec();
        let both = [addr(1), addr(2)];
        let timeout = Duration::from_millis(250);
        let reached = race_addresses(&exec, &both, timeout, |to| async move {
            if to == addr(2) {
                std::future::pending::<()>().await;
            }
            tokio::time::sleep(timeout * 20).await;
            Ok(to)
        });
        assert_eq!(reached.await.unwrap(), addr(1));
    }

    #[tokio::test]
    async fn next_address_is_tried_unless_the_key_is_untrusted() {
        let timeout = Duration::from_millis(250);
        let exec = exec();
        let both = [addr(1), addr(2)];
        let reached = race_addresses(&exec, &both, timeout, |to| async move {
            if to == addr(1) {
                return Err(Error::Tls("refused".into()));
            }
            Ok(to)
        });
        assert_eq!(reached.await.unwrap(), addr(2));

        let untrusted = weida_core::Fingerprint::from_bytes([7; 32]);
        let refused = race_addresses(&exec, &both, timeout, |to| async move {
            if to == addr(1) {
                return Err(Error::Untrusted(untrusted));
            }
            Ok(to)
        });
        assert!(matches!(refused.await, Err(Error::Untrusted(fp)) if fp == untrusted));
    }
}
