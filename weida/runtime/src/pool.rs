//! Dialled connections, one per (authority, terms, expected key, path).
//!
//! All parts of the key matter: different trust, identity, expected key or path
//! never share a connection; two endpoints configured alike do. One connection
//! per path is also what keeps a stalled path from stalling another.
//! `[weida 6.1, CN-2, S8-8]`

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use weida_core::{Error, Fingerprint, PeerIdentity, Result, codes};

use crate::connection::Connection;
use crate::dial::{self, Target, Undialled};
use crate::shared::Shared;
use crate::tls::ClientTls;

/// The live dialled connections of one runtime.
///
/// Bounded by what the application dials: one entry per target, removed when
/// its connection is gone or unused for `idle_timeout`.
#[derive(Default)]
pub(crate) struct Pool {
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries(HashMap<Target, Arc<Pooled>>);

impl Entries {
    /// Takes `pooled` out, unless a later connection has its place.
    fn forget(&mut self, target: &Target, pooled: &Arc<Pooled>) {
        let known = self.0.get(target);
        if known.is_some_and(|known| Arc::ptr_eq(known, pooled)) {
            self.0.remove(target);
        }
    }
}

/// One dialled connection.
#[derive(Debug)]
struct Pooled {
    connection: Connection,
    held: Held,
    /// Slots holding a lease, and how often the last one returned its own.
    /// Changed under the pool's lock.
    users: AtomicUsize,
    releases: AtomicUsize,
}

/// What the sources of a dial's terms held when it began. Whoever dials later is
/// not to join a connection that was judged by a trust withdrawn since, or that
/// proved a key replaced since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Held {
    trust: u64,
    identity: Option<Fingerprint>,
}

impl Held {
    fn now(tls: &ClientTls) -> Self {
        let identity = tls.identity.as_ref();
        Self {
            trust: tls.trust.snapshot().version,
            // One that cannot be read fails the dial, with its reason.
            identity: identity.and_then(|identity| identity.fingerprint().ok()),
        }
    }
}

impl Pool {
    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A lease on the connection for `target`, dialling if there is none.
    ///
    /// With `proved_before` the peer must prove exactly that key. The lock is not held across the dial: two racing dials cost
    /// one extra handshake, and the loser closes its own. `[weida CN-4]`
    ///
    /// # Errors
    ///
    /// The dial's; [`Error::Untrusted`] when another live connection of the
    /// same authority and terms proved another key. `[weida CN-3, S8-10]`
    pub(crate) async fn lease(
        shared: &Arc<Shared>,
        target: &Target,
        proved_before: Option<Fingerprint>,
    ) -> Result<Lease, Undialled> {
        let held = Held::now(&target.tls);
        if let Some(lease) = Self::join(shared, target, held, proved_before) {
            return Ok(lease);
        }
        let connection = dial::dial(shared, target, proved_before).await?;
        let proved = connection.peer();
        let mut entries = shared.pool.lock();
        if let Some(winner) = entries.0.get(target)
            && winner.connection.is_live()
            && winner.held == held
            && winner.connection.peer() == proved
        {
            let lease = Lease::new(shared, target, winner);
            drop(entries);
            connection.close(codes::SHUTDOWN, "duplicate connection");
            return Ok(lease);
        }
        let stranger = entries.0.iter().any(|(known, entry)| {
            known.is_same_peer(target)
                && entry.connection.is_live()
                && entry.connection.peer() != proved
        });
        if stranger {
            drop(entries);
            connection.close(
                codes::SHUTDOWN,
                "already connected to a different peer at this address",
            );
            let error = match proved.as_ref().and_then(PeerIdentity::key) {
                Some(fingerprint) => Error::Untrusted(fingerprint),
                None => Error::Tls("already connected to a different peer at this address".into()),
            };
            return Err(error.into());
        }
        let pooled = Arc::new(Pooled {
            connection,
            held,
            users: AtomicUsize::new(0),
            releases: AtomicUsize::new(0),
        });
        let lease = Lease::new(shared, target, &pooled);
        // One that was there keeps its users, and goes with the last of them.
        entries.0.insert(target.clone(), pooled);
        Ok(lease)
    }

    /// Joins a live connection for `target`, if there is one.
    fn join(
        shared: &Arc<Shared>,
        target: &Target,
        held: Held,
        proved_before: Option<Fingerprint>,
    ) -> Option<Lease> {
        let entries = shared.pool.lock();
        let known = entries.0.get(target)?;
        let proved = known.connection.peer().as_ref().and_then(PeerIdentity::key);
        let fits = known.connection.is_live()
            && known.held == held
            && (proved_before.is_none() || proved_before == proved);
        fits.then(|| Lease::new(shared, target, known))
    }

    /// Returns a lease; the last one starts the linger. `[weida CN-5]`
    fn release(shared: &Arc<Shared>, target: &Target, pooled: &Arc<Pooled>) {
        let mut entries = shared.pool.lock();
        if pooled.users.fetch_sub(1, Ordering::Relaxed) > 1 {
            return;
        }
        let release = pooled.releases.fetch_add(1, Ordering::Relaxed) + 1;
        if !pooled.connection.is_live() {
            entries.forget(target, pooled);
            return;
        }
        drop(entries);
        let linger = Self::linger(
            Arc::clone(shared),
            target.clone(),
            Arc::clone(pooled),
            release,
        );
        shared.tasks.spawn(linger);
    }

    /// Closes a connection once nothing has used it for `idle_timeout`.
    async fn linger(shared: Arc<Shared>, target: Target, pooled: Arc<Pooled>, release: usize) {
        let idle = shared.config.limits.idle_timeout;
        let connection = &pooled.connection;
        let mut seen = connection.activity();
        loop {
            tokio::select! {
                biased;
                _ = connection.closed() => {}
                () = shared.exec.sleep(idle) => {}
            }
            let now = connection.activity();
            let mut entries = shared.pool.lock();
            if pooled.users.load(Ordering::Relaxed) > 0
                || pooled.releases.load(Ordering::Relaxed) != release
            {
                return;
            }
            if connection.is_live() && (now != seen || connection.is_in_use()) {
                // A transfer outlived its endpoint: that is use, also while its
                // other end takes its time.
                seen = now;
                continue;
            }
            entries.forget(&target, &pooled);
            drop(entries);
            connection.close(codes::SHUTDOWN, "unused");
            return;
        }
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool")
            .field("entries", &self.lock().0.len())
            .finish()
    }
}

/// One slot's use of a pooled connection.
#[derive(Debug)]
pub(crate) struct Lease {
    shared: Arc<Shared>,
    target: Target,
    pooled: Arc<Pooled>,
}

impl Lease {
    /// A further use of `pooled`; the caller holds the pool's lock.
    fn new(shared: &Arc<Shared>, target: &Target, pooled: &Arc<Pooled>) -> Self {
        pooled.users.fetch_add(1, Ordering::Relaxed);
        Self {
            shared: Arc::clone(shared),
            target: target.clone(),
            pooled: Arc::clone(pooled),
        }
    }

    pub(crate) fn connection(&self) -> &Connection {
        &self.pooled.connection
    }

    pub(crate) fn target(&self) -> &Target {
        &self.target
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        Pool::release(&self.shared, &self.target, &self.pooled);
    }
}
