//! A fault of ours in one connection's task costs that connection and leaves nothing behind. [gateway 14]

use std::sync::Arc;

use weida_bridge::{Fabric, FabricError, RouteId, SinkHandle, SourceHandle, TurnedAway};
use weida_mqtt::codec::{QoS, ReasonCode};
use weida_mqtt::metrics::Closed;

use crate::common::{World, allow, config, eventually};

/// A fabric that panics in the task of a client whose publish is refused.
#[derive(Debug)]
struct Faulty;

impl Fabric for Faulty {
    fn source(&self, _: &RouteId) -> Result<SourceHandle, FabricError> {
        Err(FabricError::UnknownRoute)
    }

    fn sink(&self, _: &RouteId) -> Result<SinkHandle, FabricError> {
        Err(FabricError::UnknownRoute)
    }

    fn turned_away(&self, _: &TurnedAway) {
        panic!("intentional panic");
    }
}

/// The task of a session panics: its filters leave the router, its gauges fall, its ClientID is free, and the others go on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panicking_session_leaves_no_filter_behind() {
    let mut config = config();
    config.grants = vec![allow("anonymous", &["left/#"], &["#"])];
    let world = World::over(config, Arc::new(Faulty)).await;
    let mut other = world.client("other").await;
    let mut victim = world.client("victim").await;
    victim.subscribe("left/#", QoS::AtLeastOnce).await;
    assert_eq!(
        other.publish_acked("left/here", b"x").await,
        ReasonCode::Success,
        "the subscription exists"
    );
    victim.publish("faulty/x", b"panic", QoS::AtLeastOnce).await;
    eventually("the session ends", || world.metrics.sessions.get() == 1).await;
    assert_eq!(world.metrics.closed(Closed::Internal).get(), 1);
    assert_eq!(world.metrics.inflight.get(), 0);
    assert_eq!(world.metrics.queue_messages.get(), 0);
    assert_eq!(
        other.publish_acked("left/here", b"x").await,
        ReasonCode::NoMatchingSubscribers,
        "the subscription was removed"
    );
    let mut again = world.client("victim").await;
    again.ping().await;
    other.ping().await;
}
