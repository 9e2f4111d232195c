//! The process-level container: where everything starts and ends.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::runtime::Handle;
use weida_core::Result;

use crate::config::RuntimeConfig;
use crate::drain::{self, Drained};
use crate::endpoint::{Dish, Paired, Pusher, Requester, Subscriber, Surveyor};
use crate::exec::{Exec, Reactor};
use crate::listener::Listener;
use crate::shared::{Life, Shared};
use crate::stream::Peer;
use crate::tls::ClientTls;
use crate::totals::{LiveConnection, TransportTotals};

/// A process-level container of executor, sockets, connections and counters.
///
/// Clones are the same runtime; a process may have several, which share
/// nothing. Every task, timer and lookup runs on the Tokio runtime it holds, so
/// the futures it hands out may be driven by any executor. `[weida 4]`
///
/// Dropping the last handle, endpoints included, closes everything abortively
/// like [`Runtime::shutdown`] without waiting: its ports stay taken for some 100 ms,
/// in which peers hear of it. To bind one again at once, wait for `shutdown` or for
/// [`Binding::close`](crate::Binding::close) first.
#[derive(Clone, Debug)]
pub struct Runtime {
    life: Arc<Life>,
}

impl Runtime {
    /// A runtime on the Tokio runtime of the calling thread.
    ///
    /// # Errors
    ///
    /// [`Error::Runtime`](crate::Error::Runtime) when there is none.
    pub fn new(config: RuntimeConfig) -> Result<Self> {
        Ok(Self::with_exec(Exec::ambient()?, config, None))
    }

    /// A runtime on the Tokio runtime `handle` names.
    pub fn with_handle(handle: Handle, config: RuntimeConfig) -> Self {
        Self::with_exec(Exec::from_handle(handle), config, None)
    }

    /// A runtime with a reactor of its own, of
    /// [`RuntimeConfig::worker_threads`] threads, which stops in the background
    /// with the last handle. `[weida RT-3]`
    ///
    /// # Errors
    ///
    /// [`Error::Runtime`](crate::Error::Runtime) for zero threads, or when the
    /// system refuses them.
    pub fn owned(config: RuntimeConfig) -> Result<Self> {
        let reactor = Reactor::new(config.worker_threads)?;
        Ok(Self::with_exec(reactor.exec(), config, Some(reactor)))
    }

    fn with_exec(exec: Exec, config: RuntimeConfig, reactor: Option<Reactor>) -> Self {
        Self {
            life: Life::new(Shared::new(exec, config), reactor),
        }
    }

    /// Outgoing transfers reset because their deadline passed.
    pub fn expired_transfers(&self) -> u64 {
        self.shared().expired()
    }

    /// Returns how many arrivals of lost connections were still waiting for room in their
    /// endpoint's queue when the runtime closed. Until then none is dropped: a lost connection
    /// counts against [`max_connections`](RuntimeConfig::max_connections) until its arrivals are
    /// queued. Numbered arrivals are not counted.
    pub fn given_up_arrivals(&self) -> u64 {
        self.shared().given_up.load(Ordering::Relaxed)
    }

    /// Bodies that an outbox took and gave up, over all endpoints, those that were
    /// dropped included: their last address was given up, or no peer was live
    /// when the endpoint was dropped or the runtime drained. `[weida OB-6]`
    pub fn abandoned_bodies(&self) -> u64 {
        self.shared().copies.given_up()
    }

    /// Repeated messages that were read and thrown away under bounded
    /// deduplication, over all connections. The application never sees one;
    /// without that guarantee it stays 0. `[weida GS-6]`
    pub fn suppressed_duplicates(&self) -> u64 {
        self.shared().suppressed()
    }

    /// Datagrams that arrived and belonged to no flow, or to none that was
    /// registered in time, over all connections. `[wire 15.2]`
    pub fn stray_datagrams(&self) -> u64 {
        self.shared().strays()
    }

    /// What all connections of this runtime counted, by who dialled: the ones
    /// that ended included, so that the sums only grow. Packets of handshakes
    /// that never became a connection are not in it. `[weida OBS-1]`
    pub fn transport_totals(&self) -> TransportTotals {
        self.shared().transport_totals()
    }

    /// Every live connection with whoever is at its other end, dialled and accepted ones.
    pub fn connections(&self) -> Vec<LiveConnection> {
        let (shared, now) = (self.shared(), self.shared().exec.now());
        let live = shared.connections().into_iter().filter(|it| it.is_live());
        live.map(|it| LiveConnection::of(&it, now)).collect()
    }

    /// An empty namespace of endpoint paths; nothing is bound yet.
    pub fn listener(&self) -> Listener {
        Listener::new(Arc::clone(&self.life))
    }

    /// A raw dialling peer, below the patterns.
    pub fn peer(&self, tls: impl Into<ClientTls>) -> Peer {
        Peer::new(Arc::clone(&self.life), tls.into())
    }

    /// A requester that dials on the terms of `tls`; a bare
    /// [`Trust`](crate::Trust) dials anonymously.
    pub fn requester(&self, tls: impl Into<ClientTls>) -> Requester {
        Requester::new(Arc::clone(&self.life), tls.into())
    }

    /// A pusher that dials on the terms of `tls`.
    pub fn pusher(&self, tls: impl Into<ClientTls>) -> Pusher {
        Pusher::new(Arc::clone(&self.life), tls.into())
    }

    /// A subscriber that dials on the terms of `tls`.
    ///
    /// Copies queue up to [`RuntimeConfig::endpoint_queue`]; one that stops
    /// reading loses messages at the publisher and slows nobody.
    pub fn subscriber(&self, tls: impl Into<ClientTls>) -> Subscriber {
        Subscriber::new(Arc::clone(&self.life), tls.into())
    }

    /// A dish that dials radios on the terms of `tls`.
    ///
    /// Segments queue up to [`RuntimeConfig::endpoint_queue`]; one that stops
    /// reading loses what is new, and slows nobody.
    pub fn dish(&self, tls: impl Into<ClientTls>) -> Dish {
        Dish::new(Arc::clone(&self.life), tls.into())
    }

    /// The dialling end of a pair, on the terms of `tls`; the other is
    /// [`Listener::pair`].
    pub fn pair(&self, tls: impl Into<ClientTls>) -> Paired {
        Paired::dialling(Arc::clone(&self.life), tls.into())
    }

    /// A surveyor that dials on the terms of `tls`. Unlike a requester it uses
    /// every respondent it dialled, for every survey.
    pub fn surveyor(&self, tls: impl Into<ClientTls>) -> Surveyor {
        Surveyor::new(Arc::clone(&self.life), tls.into())
    }

    /// Closes everything with SHUTDOWN and waits, at most
    /// [`RuntimeConfig::shutdown_timeout`] for the whole call, for the sockets
    /// to go idle.
    ///
    /// Abortive: what is in flight may never arrive. When it returns, every
    /// port is free again even if handles survive. `[weida DR-1, DR-7]`
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops this handle. What is not closed by then is
    /// closed with the last one, and nobody waits for its sockets.
    pub async fn shutdown(self) {
        let limit = self.shared().config.shutdown_timeout;
        drain::close(self.shared(), limit).await;
    }

    /// Stops admission, gives transfers already finished until `deadline` to
    /// reach the peer's transport, then closes as [`Runtime::shutdown`] does in
    /// what is left of it, at most [`RuntimeConfig::shutdown_timeout`] and at
    /// least 100 ms, so that peers hear of it.
    ///
    /// What was delivered is a count of transport receipts, never an
    /// acknowledgement; what is outstanding is a number, not an error.
    /// Unfinished transfers are the application's and not part of it. What waits
    /// in an outbox is written if its peer is live, and outstanding if not.
    /// `[weida DR-2, DR-3, DR-5, DR-8]`
    ///
    /// # Cancel safety
    ///
    /// As [`Runtime::shutdown`]. Admission has stopped for good, no receipt is
    /// waited for any more, and the counts are lost.
    pub async fn drain(self, deadline: Duration) -> Drained {
        drain::drain(self.shared(), deadline).await
    }

    /// The configuration this runtime was created with.
    pub fn config(&self) -> &RuntimeConfig {
        &self.shared().config
    }

    /// The executor this runtime drives its work on.
    pub fn exec(&self) -> &Exec {
        &self.shared().exec
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.life.shared
    }
}

#[cfg(test)]
mod tests;
