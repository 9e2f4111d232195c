//! The ZeroMQ context, which holds the `inproc` namespace, the ZAP handler and the tasks of a group
//! of sockets.

use std::collections::HashMap;
use std::fmt;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use smart_default::SmartDefault;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use crate::engine::{EndpointPhase, SharedSocket, deadline_after};
use crate::error::Error;
use crate::zap::ZapHandler;

/// Settings of a context.
#[derive(Debug, Clone, Copy, PartialEq, Eq, SmartDefault)]
#[non_exhaustive]
pub struct ContextOptions {
    /// Maximum number of open sockets (`ZMQ_MAX_SOCKETS`). Default 1023.
    #[default(1023)]
    pub max_sockets: usize,
    /// Whether the shutdown of a tokio runtime waits while its sockets send their queued messages,
    /// for at most their `linger` (`ZMQ_BLOCKY`). Default true.
    #[default(true)]
    pub linger_on_exit: bool,
}

impl ContextOptions {
    /// Returns the default options.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets [`max_sockets`](#structfield.max_sockets).
    #[must_use]
    pub const fn max_sockets(mut self, value: usize) -> Self {
        self.max_sockets = value;
        self
    }

    /// Sets [`linger_on_exit`](#structfield.linger_on_exit).
    #[must_use]
    pub const fn linger_on_exit(mut self, value: bool) -> Self {
        self.linger_on_exit = value;
        self
    }
}

/// A group of sockets that share an `inproc` namespace.
///
/// Cloning is cheap. Separate contexts in one process have separate namespaces.
#[derive(Clone, Default)]
pub struct Context {
    pub(crate) inner: Arc<ContextInner>,
}

impl Context {
    /// Creates a context with default options.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a context with the given options.
    #[must_use]
    pub fn with_options(options: ContextOptions) -> Self {
        Self {
            inner: Arc::new(ContextInner {
                options,
                ..ContextInner::default()
            }),
        }
    }

    /// Sets the ZAP handler that authenticates peers. Call this before binding sockets that need
    /// it.
    ///
    /// ```no_run
    /// # async fn f(context: weida_zmq::Context, client_key: weida_zmq::CurveKey)
    /// # -> Result<(), weida_zmq::Error> {
    /// use weida_zmq::zmtp::Credentials;
    /// use weida_zmq::{ZapReply, ZapRequest};
    ///
    /// context.set_zap_handler(move |request: ZapRequest| match &request.credentials {
    ///     Credentials::Curve(key) if *key == client_key => ZapReply::accept("ann"),
    ///     _ => ZapReply::Deny,
    /// });
    /// # Ok(()) }
    /// ```
    pub fn set_zap_handler(&self, handler: impl ZapHandler) {
        *self.inner.zap.lock() = Some(Arc::new(handler));
    }

    /// Returns the number of open sockets.
    #[must_use]
    pub fn sockets(&self) -> usize {
        self.inner.open.load(Ordering::Relaxed)
    }

    /// Closes all sockets. Pending calls return [`Error::Terminated`], and queued messages are sent
    /// until `timeout` elapses.
    ///
    /// Returns the number of connection tasks that had to be aborted.
    ///
    /// ```no_run
    /// # async fn f(context: weida_zmq::Context, push: weida_zmq::PushSocket)
    /// # -> Result<(), weida_zmq::Error> {
    /// push.send("last job").await?;
    /// context.shutdown(std::time::Duration::from_secs(5)).await;
    /// # Ok(()) }
    /// ```
    pub async fn shutdown(&self, timeout: Duration) -> usize {
        let deadline = deadline_after(timeout);
        self.inner.closed.store(true, Ordering::Relaxed);
        let sockets: Vec<_> = self.inner.sockets.lock().drain(..).collect();
        for socket in sockets.iter().filter_map(Weak::upgrade) {
            socket.begin_close(deadline);
        }
        // Take the set, so that the lock is not held while waiting. No new tasks are spawned.
        let mut tasks = std::mem::take(&mut *self.inner.tasks.lock());
        let drained = async { while tasks.join_next().await.is_some() {} };
        let in_time = tokio::time::timeout(timeout, drained).await.is_ok();
        let aborted = if in_time { 0 } else { tasks.len() };
        tasks.abort_all();
        // Wait for the aborted tasks. Otherwise an old listener could delete the socket file of the
        // next listener on the same path.
        while tasks.join_next().await.is_some() {}
        aborted
    }
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("sockets", &self.sockets())
            .finish_non_exhaustive()
    }
}

#[derive(Default)]
pub(crate) struct ContextInner {
    options: ContextOptions,
    open: AtomicUsize,
    closed: AtomicBool,
    sockets: Mutex<Vec<Weak<SharedSocket>>>,
    tasks: Mutex<JoinSet<()>>,
    zap: Mutex<Option<Arc<dyn ZapHandler>>>,
    pub(crate) inproc: Mutex<HashMap<String, Binding>>,
    pub(crate) inproc_changed: Notify,
}

impl fmt::Debug for ContextInner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ContextInner")
    }
}

impl ContextInner {
    pub(crate) fn zap_handler(&self) -> Option<Arc<dyn ZapHandler>> {
        self.zap.lock().clone()
    }

    /// Returns whether a task that is dropped before it has finished should continue. This is false
    /// for the tasks that `Context::shutdown` aborts.
    pub(crate) fn lingers_on_exit(&self) -> bool {
        self.options.linger_on_exit && !self.closed.load(Ordering::Relaxed)
    }

    /// Spawns a socket's task. The task must exit when its socket closes.
    pub(crate) fn spawn(
        &self,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), Error> {
        if self.closed.load(Ordering::Relaxed) {
            return Err(Error::Terminated);
        }
        if tokio::runtime::Handle::try_current().is_err() {
            return Err(Error::NoRuntime);
        }
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
        Ok(())
    }

    pub(crate) fn acquire_socket_slot(&self) -> Result<(), Error> {
        if self.closed.load(Ordering::Relaxed) {
            return Err(Error::Terminated);
        }
        let max = self.options.max_sockets;
        let increment = |open: usize| (open < max).then_some(open + 1);
        match self
            .open
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, increment)
        {
            Ok(_) => Ok(()),
            Err(_) => Err(Error::TooManySockets { max }),
        }
    }

    pub(crate) fn register(&self, socket: &Arc<SharedSocket>) {
        let mut sockets = self.sockets.lock();
        sockets.retain(|socket| socket.strong_count() > 0);
        sockets.push(Arc::downgrade(socket));
    }

    pub(crate) fn release_socket_slot(&self) {
        self.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The socket that is bound to an `inproc` name.
#[derive(Debug, Clone)]
pub(crate) struct Binding {
    pub(super) shared: Weak<SharedSocket>,
    pub(super) phase: watch::Receiver<EndpointPhase>,
}

impl Binding {
    pub(super) fn is_live(&self) -> bool {
        self.shared.strong_count() > 0 && matches!(*self.phase.borrow(), EndpointPhase::Open)
    }
}
