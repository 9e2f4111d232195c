//! The Unix socket binding of a listener.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use weida_core::{Error, Result};

use crate::dispatch::{ConnectionRegistry, EndpointTable};
use crate::guard::RuntimeGuard;
use crate::link::unix::{FlushRequest, GroupTable, SocketFile, UnixAcceptor};
use crate::shared::{BindingControl, RuntimeShared};

mod accept;

/// A Unix socket on which a listener accepts connections.
///
/// The binding serves until it is dropped or its runtime shuts down. The socket file is then
/// removed, unless it has been replaced. Established connections stay open.
pub struct UnixBinding {
    inner: Arc<UnixBindingInner>,
    path: PathBuf,
    _runtime: Arc<RuntimeGuard>,
}

impl UnixBinding {
    /// Starts serving `table` at `path`.
    pub(super) fn serve(
        runtime: &Arc<RuntimeGuard>,
        table: &Arc<EndpointTable>,
        path: &Path,
    ) -> Result<Self> {
        let shared = &runtime.shared;
        shared.check_open()?;
        let (listener, socket_file) =
            SocketFile::bind(path).map_err(|error| match error.kind() {
                io::ErrorKind::InvalidInput => Error::InvalidAddress(error.to_string()),
                _ => error.into(),
            })?;
        let path = socket_file.path().to_owned();
        let acceptor = UnixAcceptor::new(&shared.exec, listener)?;
        let max = shared.config.max_connections;
        let max_waiting = shared.config.max_handshakes.max(1);
        let (flush_requests, flush_receiver) = mpsc::channel(1);
        let inner = Arc::new(UnixBindingInner {
            shared: Arc::clone(shared),
            connections: Arc::clone(&runtime.connections),
            table: Arc::clone(table),
            groups: Arc::default(),
            connection_permits: Arc::new(Semaphore::new(max.min(Semaphore::MAX_PERMITS))),
            waiting_permits: Arc::new(Semaphore::new(max_waiting.min(Semaphore::MAX_PERMITS))),
            socket_file: Mutex::new(Some(socket_file)),
            stop: shared.stop.child_token(),
            flush_requests,
        });
        let weak: Weak<UnixBindingInner> = Arc::downgrade(&inner);
        shared.track_binding(weak);
        shared
            .tasks
            .spawn(accept::accept(Arc::clone(&inner), acceptor, flush_receiver));
        Ok(Self {
            inner,
            path,
            _runtime: Arc::clone(runtime),
        })
    }

    /// Returns the path of the socket file.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for UnixBinding {
    fn drop(&mut self) {
        self.inner.close_now();
    }
}

impl fmt::Debug for UnixBinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UnixBinding")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

struct UnixBindingInner {
    shared: Arc<RuntimeShared>,
    connections: Arc<ConnectionRegistry>,
    table: Arc<EndpointTable>,
    groups: Arc<GroupTable>,
    /// Limits the number of connected clients (socket groups) to `max_connections`.
    connection_permits: Arc<Semaphore>,
    /// Limits the peers waiting for a connection permit to `max_handshakes`. They cannot be left in
    /// the kernel's backlog, because the sockets of existing groups arrive through it too.
    waiting_permits: Arc<Semaphore>,
    socket_file: Mutex<Option<SocketFile>>,
    stop: CancellationToken,
    flush_requests: mpsc::Sender<FlushRequest>,
}

impl BindingControl for UnixBindingInner {
    fn close_now(&self) {
        self.stop.cancel();
        let socket_file = self.socket_file.lock().take();
        drop(socket_file);
    }
}
