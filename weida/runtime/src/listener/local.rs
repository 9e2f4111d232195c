//! The in-process binding of a listener.

use std::fmt;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use weida_core::{CloseReason, Error, InprocAddr, LossCause, Result, codes};

use super::limiter::ConnectionLimiter;
use crate::connection::PeerAuth;
use crate::dispatch::{ConnectionRegistry, EndpointTable};
use crate::guard::RuntimeGuard;
use crate::link::Link;
use crate::link::inproc::{self, BusListener, BusRegistration, InprocLink, LinkLimits};
use crate::shared::{BindingControl, RuntimeShared};

/// An in-process binding, identified by the `BUS` name in `weida+inproc://BUS/PATH`. It has no
/// socket and uses no TLS.
///
/// Dropping it releases the name. New connection attempts are then refused, and reconnecting peers
/// wait until the name is bound again. Established connections stay open.
pub struct LocalBinding {
    inner: Arc<InprocListener>,
    bus: Arc<str>,
    _runtime: Arc<RuntimeGuard>,
}

impl LocalBinding {
    /// Starts serving `table` under the in-process name `bus`.
    pub(super) fn serve(
        runtime: &Arc<RuntimeGuard>,
        table: &Arc<EndpointTable>,
        bus: &str,
    ) -> Result<Self> {
        let shared = &runtime.shared;
        shared.check_open()?;
        // The name must be usable in an address.
        InprocAddr::parse(&format!("weida+inproc://{bus}/"))
            .ok()
            .filter(|addr| addr.bus == bus)
            .ok_or_else(|| Error::InvalidAddress(format!("invalid bus name: {bus:?}")))?;
        let inner = Arc::new(InprocListener {
            shared: Arc::clone(shared),
            connections: Arc::clone(&runtime.connections),
            table: Arc::clone(table),
            limiter: Arc::default(),
            name: Mutex::new(None),
        });
        let name = inproc::register(bus, inner.clone())?;
        *inner.name.lock() = Some(name);
        let weak: Weak<InprocListener> = Arc::downgrade(&inner);
        shared.track_binding(weak);
        Ok(Self {
            inner,
            bus: bus.into(),
            _runtime: Arc::clone(runtime),
        })
    }

    /// Returns the `BUS` name in this binding's address, `weida+inproc://BUS/PATH`.
    pub fn bus(&self) -> &str {
        &self.bus
    }
}

impl Drop for LocalBinding {
    fn drop(&mut self) {
        self.inner.close_now();
    }
}

impl fmt::Debug for LocalBinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalBinding")
            .field("bus", &self.bus)
            .finish_non_exhaustive()
    }
}

struct InprocListener {
    shared: Arc<RuntimeShared>,
    connections: Arc<ConnectionRegistry>,
    table: Arc<EndpointTable>,
    limiter: Arc<ConnectionLimiter>,
    /// The name registration. `None` after the binding is closed.
    name: Mutex<Option<BusRegistration>>,
}

impl BusListener for InprocListener {
    fn admit(&self, end: InprocLink) -> Result<()> {
        if self.shared.is_draining() {
            let reason = CloseReason::new(codes::SHUTDOWN, b"draining");
            return Err(Error::ConnectionLost(LossCause::PeerClosed(Some(reason))));
        }
        let max = self.shared.config.max_connections;
        let Some(permit) = self.limiter.admit_connection(max) else {
            let reason = format!("more than {max} connections");
            let reason = CloseReason::new(codes::LIMIT_EXCEEDED, reason.as_bytes());
            return Err(Error::LimitExceeded(Some(reason)));
        };

        let table = Arc::clone(&self.table);
        let connection = self
            .connections
            .start(Link::Inproc(end), PeerAuth::ANONYMOUS, table);
        self.shared.tasks.spawn(async move {
            connection.wait_until_delivered().await;
            drop(permit);
        });
        Ok(())
    }

    fn link_limits(&self) -> LinkLimits {
        LinkLimits::from_limits(&self.shared.config.limits)
    }
}

impl BindingControl for InprocListener {
    fn close_now(&self) {
        let name = self.name.lock().take();
        drop(name);
    }
}
