//! A route's next configuration, as the gateway makes it for a reload.

use std::sync::Arc;

use weida_bridge::engine::{Ends, RouteSettings};
use weida_bridge::{
    ComponentContext, Fabric, FabricError, MemoryFabric, RouteId, SinkHandle, SourceHandle,
};

#[derive(Debug)]
struct Reloaded(Ends);

impl Fabric for Reloaded {
    fn source(&self, _: &RouteId) -> Result<SourceHandle, FabricError> {
        Ok(self.0.source())
    }

    fn sink(&self, _: &RouteId) -> Result<SinkHandle, FabricError> {
        self.0.sink().ok_or(FabricError::SinkTaken)
    }
}

/// Activates new settings for `route`, and returns the context for the next adapter.
pub(crate) fn reload(fabric: &MemoryFabric, route: &str) -> ComponentContext {
    let ends = fabric.route(route).prepare(RouteSettings::default());
    ends.activate();
    ComponentContext::new(Arc::new(Reloaded(ends)))
}
