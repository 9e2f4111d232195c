//! One connection of a session: where it comes from, what it may, and how it is told to end.

use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::{ArcSwap, Guard};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_bridge::SessionRef;
use weida_bridge::roster::Activity;

use super::{Executor, Life, Publisher, Session};
use crate::acl::Access;
use crate::auth::{Accepted, Caller};

/// What lives as long as one connection and others may look at.
#[derive(Debug)]
pub(crate) struct Attachment {
    session: Arc<Session>,
    link: Link,
    /// At first that of the link; a reload may give another one.
    access: ArcSwap<Access>,
    ending: OnceLock<Ending>,
    released: CancellationToken,
    /// Told by its driver, for operators.
    pub(crate) activity: Activity,
    pub(crate) in_flight: AtomicUsize,
}

/// What is known of a connection before it has a session.
#[derive(Debug, Clone)]
pub(crate) struct Link {
    /// Who logged in.
    pub(crate) login: Arc<Accepted>,
    pub(crate) access: Arc<Access>,
    pub(crate) shown: Arc<SessionRef>,
    pub(crate) caller: Caller,
    /// The listener, which publishes the will.
    pub(crate) executor: Weak<dyn Executor>,
}

/// Why somebody else ends a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// The same principal connected with the same ClientID: 0x8E.
    TakenOver,
    /// An operator ends it, with its session when that is `purged`: 0x98.
    Killed { purged: bool },
    /// The gateway stops: 0x8B.
    Shutdown,
    /// Its queue is full and the policy says so: 0x97.
    QueueFull,
}

impl Attachment {
    /// Attaches a connection; whatever the session is asked about its client from now on, this one answers.
    pub(crate) fn new(session: Arc<Session>, link: &Link) -> Arc<Self> {
        let this = Arc::new(Self {
            session,
            link: link.clone(),
            access: ArcSwap::new(Arc::clone(&link.access)),
            ending: OnceLock::new(),
            released: CancellationToken::new(),
            activity: Activity::new(Instant::now()),
            in_flight: AtomicUsize::new(0),
        });
        this.session.attach(&this);
        this
    }

    pub(crate) fn session(&self) -> &Arc<Session> {
        &self.session
    }

    /// What this connection may do.
    pub(crate) fn access(&self) -> Guard<Arc<Access>> {
        self.access.load()
    }

    /// As [`access`](Self::access), to keep.
    pub(super) fn rights(&self) -> Arc<Access> {
        self.access.load_full()
    }

    /// Says what this connection may do from now on.
    pub(crate) fn allow(self: &Arc<Self>, access: Access) {
        self.access.store(Arc::new(access));
        self.session.attach(self);
    }

    /// Who logged in.
    pub(crate) fn login(&self) -> &Accepted {
        &self.link.login
    }

    pub(crate) fn shown(&self) -> &Arc<SessionRef> {
        &self.link.shown
    }

    /// Where it comes from.
    pub(crate) fn caller(&self) -> Caller {
        self.link.caller
    }

    /// The session as this connection leaves it or goes on with it.
    pub(super) fn life(&self, expiry_secs: u32, left: Option<(Instant, u64)>) -> Life<'_> {
        let key = self.session.key();
        Life {
            group: &key.listener,
            client_id: &key.foreign_id,
            login: &self.link.login,
            expiry_secs,
            left,
        }
    }

    /// The client as the publisher of something.
    pub(crate) fn publisher(&self) -> Publisher<'_> {
        Publisher {
            login: &self.link.login,
            client_id: &self.session.key().foreign_id,
            listener: &self.link.shown.listener,
        }
    }

    pub(super) fn executor(&self) -> Option<Arc<dyn Executor>> {
        self.link.executor.upgrade()
    }

    /// Ends the connection; the first reason stands.
    pub(crate) fn end(&self, ending: Ending) {
        let _: Result<(), Ending> = self.ending.set(ending); // a later reason changes nothing
        self.session.waker().wake();
    }

    pub(crate) fn ending(&self) -> Option<Ending> {
        self.ending.get().copied()
    }

    /// Cancelled once the connection has let go of the session.
    pub(crate) fn released(&self) -> &CancellationToken {
        &self.released
    }
}
