//! Pool of dialed connections, keyed by authority, TLS configuration, expected key and path.
//!
//! Endpoints share a connection only if all parts of the key are equal. Using one connection per
//! path also keeps a stalled path from blocking others. A connection has only one receiver for
//! its path, so each further subscriber or consumer gets a connection in another [`Lane`].

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use weida_core::{Error, Fingerprint, PeerIdentity, Result, codes};

use crate::dial::{Connector, DialFailure, DialTarget};
use crate::dispatch::ServedConnection;
use crate::radio::TopicTable;
use crate::tls::ClientTls;

/// The dialed connections of one runtime.
///
/// There is one entry per target. It is removed when its connection closes or has been unused for
/// `idle_timeout`.
pub(crate) struct ConnectionPool {
    pub(crate) connector: Connector,
    entries: Mutex<Entries>,
    /// The targets for which a [`Lane`] exists.
    lanes: Mutex<HashSet<DialTarget>>,
}

/// The right to be the only endpoint that receives on the connections to a target.
pub(crate) struct Lane {
    pool: Arc<ConnectionPool>,
    target: DialTarget,
}

impl Drop for Lane {
    fn drop(&mut self) {
        self.pool.lanes.lock().remove(&self.target);
    }
}

type Entries = HashMap<DialTarget, Arc<PooledConnection>>;

/// Removes `pooled`, unless a newer connection has replaced it.
#[expect(
    clippy::mutable_key_type,
    reason = "a reloadable trust or identity source is hashed by its address"
)]
fn remove(entries: &mut Entries, target: &DialTarget, pooled: &Arc<PooledConnection>) {
    let existing = entries.get(target);
    if existing.is_some_and(|existing| Arc::ptr_eq(existing, pooled)) {
        entries.remove(target);
    }
}

/// One dialed connection.
struct PooledConnection {
    connection: ServedConnection,
    /// Radio segment numbers per topic, shared by all `Peer`s that use this connection.
    segment_topics: Arc<Mutex<TopicTable>>,
    tls_version: TlsVersion,
    /// Number of leases (`users`), and number of times that it has dropped to zero (`releases`).
    /// Both change only under the pool's lock.
    users: AtomicUsize,
    releases: AtomicUsize,
}

/// The trust version and local key with which a connection was dialed. A connection is not reused
/// after either has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TlsVersion {
    trust: u64,
    identity: Option<Fingerprint>,
}

impl TlsVersion {
    fn current(tls: &ClientTls) -> Self {
        let identity = tls.identity.as_ref();
        Self {
            trust: tls.trust.snapshot().version,
            // If the identity fails to load, the dial reports the error.
            identity: identity.and_then(|identity| identity.fingerprint().ok()),
        }
    }
}

impl ConnectionPool {
    pub(crate) fn new(connector: Connector) -> Arc<Self> {
        Arc::new(Self {
            connector,
            entries: Mutex::default(),
            lanes: Mutex::default(),
        })
    }

    /// Moves `target` to its lowest free lane, which may still have an unused connection.
    pub(crate) fn reserve_lane(self: &Arc<Self>, target: &mut DialTarget) -> Lane {
        let mut lanes = self.lanes.lock();
        while lanes.contains(target) {
            target.lane += 1;
        }
        lanes.insert(target.clone());
        Lane {
            pool: Arc::clone(self),
            target: target.clone(),
        }
    }

    /// Leases the connection for `target`, dialing one if necessary.
    ///
    /// If `previous_key` is set, the peer must present that key. The lock is not held while
    /// dialing; if two dials race, the loser closes its connection.
    ///
    /// # Errors
    ///
    /// Returns the dial error, or [`Error::Untrusted`] if another open connection with the same
    /// authority and TLS configuration has a different key.
    pub(crate) async fn lease(
        self: &Arc<Self>,
        target: &DialTarget,
        previous_key: Option<Fingerprint>,
    ) -> Result<Lease, DialFailure> {
        let dial = || self.connector.dial(target, previous_key);
        self.lease_with(target, previous_key, dial).await
    }

    /// Like [`lease`](Self::lease), but gets a new connection from `dial`.
    pub(crate) async fn lease_with<F: Future<Output = Result<ServedConnection, DialFailure>>>(
        self: &Arc<Self>,
        target: &DialTarget,
        previous_key: Option<Fingerprint>,
        dial: impl FnOnce() -> F,
    ) -> Result<Lease, DialFailure> {
        let tls_version = TlsVersion::current(&target.tls);
        if let Some(lease) = self.reuse(target, tls_version, previous_key) {
            return Ok(lease);
        }
        let connection = dial().await?;
        let peer = connection.peer();
        let mut entries = self.entries.lock();
        if let Some(winner) = entries.get(target)
            && winner.connection.is_live()
            && winner.tls_version == tls_version
            && winner.connection.peer() == peer
        {
            let lease = Lease::new(self, target, winner);
            drop(entries);
            connection.close(codes::SHUTDOWN, "duplicate connection");
            return Ok(lease);
        }
        let key_mismatch = entries.iter().any(|(existing, entry)| {
            existing.is_same_peer(target)
                && entry.connection.is_live()
                && entry.connection.peer() != peer
        });
        if key_mismatch {
            drop(entries);
            let reason = "already connected to a different peer at this address";
            connection.close(codes::SHUTDOWN, reason);
            let error = match peer.as_ref().and_then(PeerIdentity::key) {
                Some(fingerprint) => Error::Untrusted(fingerprint),
                None => Error::Tls(reason.into()),
            };
            return Err(error.into());
        }
        let max_topics = connection.limits().max_sequence_scopes;
        let pooled = Arc::new(PooledConnection {
            segment_topics: Arc::new(Mutex::new(TopicTable::new(max_topics))),
            connection,
            tls_version,
            users: AtomicUsize::new(0),
            releases: AtomicUsize::new(0),
        });
        let lease = Lease::new(self, target, &pooled);
        // A replaced connection stays open until its last lease is dropped.
        entries.insert(target.clone(), pooled);
        Ok(lease)
    }

    /// Leases an existing open connection for `target`, if there is one.
    fn reuse(
        self: &Arc<Self>,
        target: &DialTarget,
        tls_version: TlsVersion,
        previous_key: Option<Fingerprint>,
    ) -> Option<Lease> {
        let entries = self.entries.lock();
        let existing = entries.get(target)?;
        let peer = existing
            .connection
            .peer()
            .as_ref()
            .and_then(PeerIdentity::key);
        let reusable = existing.connection.is_live()
            && existing.tls_version == tls_version
            && (previous_key.is_none() || previous_key == peer);
        reusable.then(|| Lease::new(self, target, existing))
    }

    /// Releases a lease. Releasing the last one starts the idle timer.
    fn release(self: &Arc<Self>, target: &DialTarget, pooled: &Arc<PooledConnection>) {
        let mut entries = self.entries.lock();
        if pooled.users.fetch_sub(1, Ordering::Relaxed) > 1 {
            return;
        }
        let release = pooled.releases.fetch_add(1, Ordering::Relaxed) + 1;
        if !pooled.connection.is_live() {
            remove(&mut entries, target, pooled);
            return;
        }
        drop(entries);
        let linger = Self::linger(
            Arc::clone(self),
            target.clone(),
            Arc::clone(pooled),
            release,
        );
        self.connector.shared().tasks.spawn(linger);
    }

    /// Closes a connection once it has been unused for `idle_timeout`.
    async fn linger(
        self: Arc<Self>,
        target: DialTarget,
        pooled: Arc<PooledConnection>,
        release: usize,
    ) {
        let shared = self.connector.shared();
        let idle = shared.config.limits.idle_timeout;
        let connection = &pooled.connection;
        let mut last_activity = connection.activity_counter();
        loop {
            tokio::select! {
                biased;
                _ = connection.closed() => {}
                () = shared.exec.sleep(idle) => {}
            }
            let activity = connection.activity_counter();
            let mut entries = self.entries.lock();
            if pooled.users.load(Ordering::Relaxed) > 0
                || pooled.releases.load(Ordering::Relaxed) != release
            {
                return;
            }
            if connection.is_live() && (activity != last_activity || connection.is_in_use()) {
                // A transfer that outlives its endpoint keeps the connection in use, even if it is
                // stalled.
                last_activity = activity;
                continue;
            }
            remove(&mut entries, &target, &pooled);
            drop(entries);
            connection.close(codes::SHUTDOWN, "unused");
            return;
        }
    }
}

/// A reference-counted use of a pooled connection.
pub(crate) struct Lease {
    pool: Arc<ConnectionPool>,
    target: DialTarget,
    pooled: Arc<PooledConnection>,
}

impl Lease {
    /// Creates a lease. The caller must hold the pool's lock.
    fn new(
        pool: &Arc<ConnectionPool>,
        target: &DialTarget,
        pooled: &Arc<PooledConnection>,
    ) -> Self {
        pooled.users.fetch_add(1, Ordering::Relaxed);
        Self {
            pool: Arc::clone(pool),
            target: target.clone(),
            pooled: Arc::clone(pooled),
        }
    }

    pub(crate) fn connection(&self) -> &ServedConnection {
        &self.pooled.connection
    }

    pub(crate) fn segment_topics(&self) -> &Arc<Mutex<TopicTable>> {
        &self.pooled.segment_topics
    }

    pub(crate) fn target(&self) -> &DialTarget {
        &self.target
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.pool.release(&self.target, &self.pooled);
    }
}
