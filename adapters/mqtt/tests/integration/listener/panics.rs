//! A panic in a connection task closes only that connection and releases its resources.

use std::sync::Arc;

use weida_engine::{Rejection, RouteId, RouteTable, RouteTableError, SinkHandle, SourceHandle};
use weida_mqtt::codec::{QoS, ReasonCode};
use weida_mqtt::metrics::CloseCause;
use weida_testkit::wait_for;

use crate::listener::common::{TestServer, allow, config};

/// A route table that panics in the task of a client whose publish is rejected.
#[derive(Debug)]
struct PanickingRouteTable;

impl RouteTable for PanickingRouteTable {
    fn source(&self, _: &RouteId) -> Result<SourceHandle, RouteTableError> {
        Err(RouteTableError::UnknownRoute)
    }

    fn sink(&self, _: &RouteId) -> Result<SinkHandle, RouteTableError> {
        Err(RouteTableError::UnknownRoute)
    }

    fn record_rejection(&self, _: &Rejection) {
        panic!("intentional panic");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn panicking_connection_releases_its_session() {
    let mut config = config();
    config.acl = vec![allow("anonymous", &["left/#"], &["#"])];
    let server = TestServer::with_route_table(config, Arc::new(PanickingRouteTable)).await;
    let mut other = server.client("other").await;
    let mut victim = server.client("victim").await;
    victim.subscribe("left/#", QoS::AtLeastOnce).await;
    assert_eq!(
        other.publish_acked("left/here", b"x").await,
        ReasonCode::Success,
        "the subscription exists"
    );
    victim.publish("faulty/x", b"panic", QoS::AtLeastOnce).await;
    wait_for("the session ends", || server.metrics.sessions.get() == 1).await;
    let closed = || server.metrics.closed(CloseCause::Internal).get();
    wait_for("the close is counted", || closed() == 1).await;
    wait_for("nothing is in flight", || {
        server.metrics.inflight.get() == 0
    })
    .await;
    let queued = || server.metrics.queue_messages.get();
    wait_for("the queue is released", || queued() == 0).await;
    assert_eq!(
        other.publish_acked("left/here", b"x").await,
        ReasonCode::NoMatchingSubscribers,
        "the subscription was removed"
    );
    let mut reconnected = server.client("victim").await;
    reconnected.ping().await;
    other.ping().await;
}
