//! One in-process binding of a listener: a bus name and nothing else.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use weida_core::{CloseReason, Error, InprocAddr, LossCause, Result, codes};

use super::places::Places;
use super::table::Table;
use super::{Bound, Idle};
use crate::connection::{Connection, Link, Proved};
use crate::local::inproc::{self, Allowance, Bus, End, Registered};
use crate::shared::{Life, Shared};

/// One in-process binding: a bus name, with no socket, no TLS and no
/// credentials.
///
/// Dropping it frees the name: a dial of it then fails as to a closed port, and
/// a lost address waits for the name to be bound again. Connections that are up
/// stay until either side ends them. `[weida RD-6]`
pub struct LocalBinding {
    inner: Arc<BusInner>,
    bus: Arc<str>,
    _life: Arc<Life>,
}

impl LocalBinding {
    /// Starts answering for `table` on `bus`.
    pub(super) fn serve(life: &Arc<Life>, table: &Arc<Table>, bus: &str) -> Result<Self> {
        let shared = &life.shared;
        shared.config.check_guarantees()?;
        if shared.is_draining() {
            return Err(Error::ConnectionLost(LossCause::LocallyClosed));
        }
        // A name is what an address can say, so that it can be dialled.
        InprocAddr::parse(&format!("weida+inproc://{bus}/"))
            .ok()
            .filter(|addr| addr.bus == bus)
            .ok_or_else(|| Error::InvalidAddress(format!("invalid bus name: {bus:?}")))?;
        let inner = Arc::new(BusInner {
            shared: Arc::clone(shared),
            table: Arc::clone(table),
            places: Arc::default(),
            name: Mutex::new(None),
        });
        let name = inproc::register(bus, inner.clone())?;
        *inner.name.lock().unwrap_or_else(PoisonError::into_inner) = Some(name);
        let bound: Weak<BusInner> = Arc::downgrade(&inner);
        shared.track_binding(bound);
        Ok(Self {
            inner,
            bus: bus.into(),
            _life: Arc::clone(life),
        })
    }

    /// The bus this binding answers on.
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

struct BusInner {
    shared: Arc<Shared>,
    table: Arc<Table>,
    places: Arc<Places>,
    /// Held while the name is ours.
    name: Mutex<Option<Registered>>,
}

impl Bus for BusInner {
    fn admit(&self, end: End) -> Result<()> {
        if self.shared.is_draining() {
            let reason = CloseReason::new(codes::SHUTDOWN, b"draining");
            return Err(Error::ConnectionLost(LossCause::PeerClosed(Some(reason))));
        }
        let max = self.shared.config.max_connections;
        let Some(place) = self.places.enter(max) else {
            let reason = format!("more than {max} connections");
            let reason = CloseReason::new(codes::LIMIT_EXCEEDED, reason.as_bytes());
            return Err(Error::LimitExceeded(Some(reason)));
        };
        // Nobody is proved. [weida S8-3]
        let nobody = Proved {
            peer: None,
            chain: None,
        };
        let table = Arc::clone(&self.table);
        let connection = Connection::start(&self.shared, Link::Inproc(end), nobody, table);
        self.shared.tasks.spawn(async move {
            connection.served().await;
            drop(place);
        });
        Ok(())
    }

    fn allowance(&self) -> Allowance {
        Allowance::of(&self.shared.config.limits)
    }
}

impl Bound for BusInner {
    fn close_now(&self) {
        let name = self
            .name
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        drop(name);
    }

    fn came_in(&self) -> Idle<'_> {
        Box::pin(std::future::ready(()))
    }

    fn wait_idle(&self) -> Idle<'_> {
        Box::pin(std::future::ready(()))
    }

    fn free(&self) {
        self.close_now();
    }
}
