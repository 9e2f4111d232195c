//! Simulates a configuration reload of one route.

use std::sync::Arc;

use weida_engine::engine::{RouteEnds, RouteSettings};
use weida_engine::{
    ComponentContext, MemoryRouteTable, RouteId, RouteTable, RouteTableError, SinkHandle,
    SourceHandle,
};

#[derive(Debug)]
struct ReloadedRoute(RouteEnds);

impl RouteTable for ReloadedRoute {
    fn source(&self, _: &RouteId) -> Result<SourceHandle, RouteTableError> {
        Ok(self.0.source())
    }

    fn sink(&self, _: &RouteId) -> Result<SinkHandle, RouteTableError> {
        self.0.sink().ok_or(RouteTableError::SinkTaken)
    }
}

/// Activates new settings for `route`, and returns the context for the next adapter.
pub(crate) fn reload(route_table: &MemoryRouteTable, route: &str) -> ComponentContext {
    let ends = route_table.route(route).prepare(RouteSettings::default());
    ends.activate();
    ComponentContext::new(Arc::new(ReloadedRoute(ends)))
}
