//! The in-process binding of a listener.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use weida_core::{CloseReason, Error, InprocAddr, LossCause, Result, codes};

use super::limiter::ConnectionLimiter;
use super::table::EndpointTable;
use super::{BindingControl, BoxedWait};
use crate::connection::{Connection, Link, PeerAuth};
use crate::local::inproc::{self, BusListener, BusRegistration, InprocLink, LinkLimits};
use crate::shared::{RuntimeGuard, RuntimeShared};

/// An in-process binding, identified by a bus name. It has no socket and uses no TLS.
///
/// Dropping it releases the name. New connection attempts are then refused, and reconnecting peers
/// wait until the name is bound again. Established connections stay open.
pub struct LocalBinding {
    inner: Arc<InprocListener>,
    bus: Arc<str>,
    _runtime: Arc<RuntimeGuard>,
}

impl LocalBinding {
    /// Starts serving `table` on `bus`.
    pub(super) fn serve(
        runtime: &Arc<RuntimeGuard>,
        table: &Arc<EndpointTable>,
        bus: &str,
    ) -> Result<Self> {
        let shared = &runtime.shared;
        shared.config.check_guarantees()?;
        if shared.is_draining() {
            return Err(Error::ConnectionLost(LossCause::LocallyClosed));
        }
        // The name must be usable in an address.
        InprocAddr::parse(&format!("weida+inproc://{bus}/"))
            .ok()
            .filter(|addr| addr.bus == bus)
            .ok_or_else(|| Error::InvalidAddress(format!("invalid bus name: {bus:?}")))?;
        let inner = Arc::new(InprocListener {
            shared: Arc::clone(shared),
            table: Arc::clone(table),
            limiter: Arc::default(),
            name: Mutex::new(None),
        });
        let name = inproc::register(bus, inner.clone())?;
        *inner.name.lock().unwrap_or_else(PoisonError::into_inner) = Some(name);
        let weak: Weak<InprocListener> = Arc::downgrade(&inner);
        shared.track_binding(weak);
        Ok(Self {
            inner,
            bus: bus.into(),
            _runtime: Arc::clone(runtime),
        })
    }

    /// Returns the bus name.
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
        // In-process peers are anonymous.
        let anonymous = PeerAuth {
            peer: None,
            chain: None,
        };
        let table = Arc::clone(&self.table);
        let connection = Connection::start(&self.shared, Link::Inproc(end), anonymous, table);
        self.shared.tasks.spawn(async move {
            connection.fully_delivered().await;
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
        let name = self
            .name
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        drop(name);
    }

    fn handshakes_done(&self) -> BoxedWait<'_> {
        Box::pin(std::future::ready(()))
    }

    fn wait_idle(&self) -> BoxedWait<'_> {
        Box::pin(std::future::ready(()))
    }

    fn release_address(&self) {
        self.close_now();
    }
}
