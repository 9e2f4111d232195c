//! The fabric as an adapter sees it that comes with some routes and serves them for as long as it lives. [gateway 7.4]

use std::collections::HashMap;
use std::fmt;
use std::ptr;
use std::sync::{Arc, Weak};

use weida_bridge::body::Streaming;
use weida_bridge::fabric::RouteFuture;
use weida_bridge::roster::Roster;
use weida_bridge::{
    Deliveries, Direction, DropCause, Envelope, Fabric, FabricError, FabricErrorKind, Ledger,
    Pressure, Reach, Refusal, RouteId, RouteService, TurnedAway,
};
use weida_core::Filter;

use super::GatewayFabric;
use super::table::{Entry, Table};

/// The routes that were in force, or about to be, when the adapter was made.
///
/// It keeps none of them: an adapter may live much longer than its neighbours' routes, and their paths have to be free when they are gone.
pub(super) struct Seam {
    fabric: Arc<GatewayFabric>,
    /// There while adapters are made, which is when they ask for their routes.
    table: Weak<Table>,
    /// A weak one keeps its address, so that no later route has the same.
    entries: HashMap<RouteId, Weak<Entry>>,
}

impl Seam {
    pub(super) fn of(fabric: &Arc<GatewayFabric>, table: &Arc<Table>) -> Arc<dyn Fabric> {
        let routes = table.all();
        let entries = routes.map(|(handle, entry)| (handle.id().clone(), Arc::downgrade(entry)));
        Arc::new(Self {
            fabric: Arc::clone(fabric),
            table: Arc::downgrade(table),
            entries: entries.collect(),
        })
    }

    fn table(&self) -> Result<Arc<Table>, FabricError> {
        let table = self.table.upgrade();
        table.ok_or_else(|| FabricErrorKind::UnknownRoute.into())
    }

    /// Whether the route in force is the one that the adapter was made for.
    fn is_in_force(&self, id: &RouteId) -> bool {
        let now = self.fabric.table.load();
        let both = self.entries.get(id).zip(now.route(id));
        both.is_some_and(|(mine, (_, entry))| ptr::eq(mine.as_ptr(), Arc::as_ptr(entry)))
    }
}

impl Fabric for Seam {
    fn ingress(&self, route: &RouteId) -> Result<RouteService, FabricError> {
        self.table()?.ingress(route)
    }

    fn deliveries(&self, route: &RouteId) -> Result<Deliveries, FabricError> {
        self.table()?.deliveries(route)
    }

    fn ledger(&self, route: &RouteId) -> Result<Arc<Ledger>, FabricError> {
        self.table()?.ledger(route)
    }

    fn streaming(&self, route: &RouteId) -> Option<Streaming> {
        self.table().ok()?.route(route)?.0.streaming().cloned()
    }

    fn bury(&self, envelope: Envelope, cause: DropCause) -> RouteFuture {
        self.fabric.bury(envelope, cause)
    }

    fn reach(&self, route: &RouteId, end: Direction, reach: Reach) {
        // The last word of an adapter says nothing of the one that the route has now.
        if self.is_in_force(route) {
            self.fabric.reach(route, end, reach);
        }
    }

    fn turned_away(&self, refused: &TurnedAway) {
        self.fabric.turned_away(refused);
    }

    fn roster(&self) -> Roster {
        self.fabric.roster()
    }

    fn pressure(&self) -> Pressure {
        self.fabric.pressure()
    }

    fn is_wanted(&self, route: &RouteId) -> bool {
        self.fabric.is_wanted(route)
    }

    fn want(&self, route: &RouteId, filters: &[Filter]) -> Result<(), Refusal> {
        self.fabric.want(route, filters)
    }
}

impl fmt::Debug for Seam {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Seam")
            .field("routes", &self.entries.len())
            .finish_non_exhaustive()
    }
}
