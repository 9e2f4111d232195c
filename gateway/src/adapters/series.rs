//! How many series `/metrics` has with a configuration. All of them are there from the start, so the file alone says it. [gateway 6]

use std::sync::Arc;

use weida_bridge::engine::{Ends, RouteSettings};
use weida_bridge::{Engine, Fabric, FabricError, GatewayId, RouteId, SinkHandle, SourceHandle};
use weida_core::Fingerprint;

use super::plans;
use crate::config::Config;
use crate::grants::Refusals;
use crate::logins::AllLogins;
use crate::route::RouteHandle;
use crate::state::State;
use crate::{metrics, mqtt};

/// What the weida runtime says of itself: there is none to ask yet.
const OF_RUNTIME: usize = 115;

/// Counts them, without opening anything. What the system adds for the process is among them.
#[must_use]
pub fn series(config: &Config) -> usize {
    let routes = config.routes.iter();
    let routes = routes.map(|it| RouteHandle::detached(it.clone(), GatewayId([0; 8]), None));
    let refusals = config.weida_listeners();
    let refusals = refusals.map(|(name, _)| Arc::new(Refusals::new(Arc::clone(name))));
    let state = State::new(
        Arc::clone(&config.gateway.name),
        Fingerprint::of_spki(&[]),
        routes.collect(),
        refusals.collect(),
    );
    let mqtt = mqtt::first_samples(config);
    state.add_adapter(move || mqtt.clone());
    let nobody = Arc::new(Nobody) as Arc<dyn Fabric>;
    for plan in plans(config, &AllLogins::default(), None, [0; 8].into()) {
        // What is no good has been said.
        if let Ok(made) = (plan.make)(Arc::clone(&nobody)) {
            state.add_adapter(move || (made.samples)());
        }
    }
    let page = metrics::render(&state).unwrap_or_default();
    page.lines().filter(|line| !line.starts_with('#')).count() + OF_RUNTIME
}

/// Routes that lead nowhere, for adapters that are only asked what they count.
#[derive(Debug)]
struct Nobody;

impl Nobody {
    fn ends(route: &RouteId) -> Ends {
        Engine::new(route.clone(), None).prepare(RouteSettings::default())
    }
}

impl Fabric for Nobody {
    fn source(&self, route: &RouteId) -> Result<SourceHandle, FabricError> {
        Ok(Self::ends(route).source())
    }

    fn sink(&self, route: &RouteId) -> Result<SinkHandle, FabricError> {
        Self::ends(route).sink().ok_or(FabricError::SinkTaken)
    }
}
