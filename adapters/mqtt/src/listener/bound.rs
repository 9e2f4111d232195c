//! Binds a listener's address, and serves its connections.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tracing::{field, info, info_span};
use weida_engine::ComponentContext;
use weida_engine::adapter::{ComponentError, InheritedSocket, MaybeBound};
use weida_net::accept::{Accept as _, AcceptLimits, AcceptLoop};

use super::acceptor::Acceptor;
use super::context::{ListenerState, ServerContext};
use super::handshake::serve_connection;
use crate::config::{Bind, Listener};
use crate::error::RunError;

/// A socket that is not being served yet.
#[derive(Debug)]
pub(crate) struct BoundSocket {
    acceptor: MaybeBound<Acceptor>,
    /// The bound address, including a port that the system chose.
    pub(crate) addr: Bind,
}

impl BoundSocket {
    /// Binds the listener's address, unless the service manager has passed a socket for it. At
    /// startup, a listener that has run before may get its address later.
    pub(crate) fn new(
        server: &ServerContext,
        inherited: Option<InheritedSocket>,
        cx: &ComponentContext,
    ) -> Result<Self, ComponentError> {
        let config = &server.config;
        let error = match open(config, inherited) {
            Ok((acceptor, addr)) => {
                // A fleet can connect while the stored sessions are restored.
                acceptor.limit_backlog(&server.admission.socket_limits());
                let acceptor = MaybeBound::Bound(acceptor);
                return Ok(Self { acceptor, addr });
            }
            Err(error) => error,
        };
        let name = &config.name;
        let bind = &config.bind;
        let message = format!("listener {name:?} cannot bind {bind}: {error}");
        let error = ComponentError::bind_failed(name, message, error.kind());
        match cx.retry_bind(name, &error.to_reason()) {
            Some(retry) => Ok(Self {
                acceptor: MaybeBound::Waiting(retry),
                addr: bind.clone(),
            }),
            None => Err(error),
        }
    }
}

fn open(config: &Listener, inherited: Option<InheritedSocket>) -> io::Result<(Acceptor, Bind)> {
    let acceptor = match inherited {
        Some(socket) => Acceptor::inherited(socket)?,
        None => Acceptor::open(&config.bind)?,
    };
    let addr = acceptor.local_addr()?;
    info!(listener = &*config.name, addr = %addr, "listening");
    Ok((acceptor, addr))
}

/// A listener at one bound address.
#[derive(Debug)]
pub(crate) struct BoundListener {
    state: Arc<ListenerState>,
    socket: BoundSocket,
    /// Cancelled when a reload removes this address.
    closing: CancellationToken,
}

impl BoundListener {
    pub(crate) const fn new(
        state: Arc<ListenerState>,
        socket: BoundSocket,
        closing: CancellationToken,
    ) -> Self {
        Self {
            state,
            socket,
            closing,
        }
    }

    /// Accepts connections until `stop` is cancelled, waits up to `drain` for them to end, and
    /// aborts the rest. Returns the number aborted.
    ///
    /// If a reload removes the address, it stops accepting and returns once the existing
    /// connections have ended.
    pub(crate) async fn run(
        self,
        stop: CancellationToken,
        drain: Duration,
    ) -> Result<usize, RunError> {
        let state = self.state;
        let name = state.current().config.name.clone();
        let bind = || open(&state.current().config, None).map(|(acceptor, _)| acceptor);
        let acceptor = tokio::select! {
            biased;
            acceptor = self.socket.acceptor.socket(bind) => acceptor,
            () = stop.cancelled() => return Ok(0),
            () = self.closing.cancelled() => return Ok(0),
        };
        // A reload replaces the context. Holding it while waiting would keep its routes alive.
        let limits = || {
            let server = state.current();
            AcceptLimits::new(&server.admission, server.config.max_sessions())
        };
        let serve = |(stream, remote)| {
            let server = state.current();
            server.metrics.accepted.add(1);
            let span = info_span!("connection", listener = %server.name, addr = field::Empty);
            serve_connection(server, stream, remote, stop.clone(), span)
        };
        let accept_loop = AcceptLoop {
            name: &name,
            stop: &stop,
            closing: &self.closing,
            drain,
        };
        let result = accept_loop.run(acceptor, limits, serve).await;
        result.map_err(|source| RunError::Accept {
            listener: name,
            source,
        })
    }
}
