//! Incident drills. For each incident, the first screen of `status` names the cause and the remedy,
//! a real Prometheus fires the shipped alert, and both clear after the repair.
//!
//! The drills mostly wait, so they run at once, each with its own gateway. The full disk needs root
//! or unprivileged user namespaces.

mod brokers;
mod drill;
mod local;

use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, join_all};

use self::drill::{Drill, Servers};

type Incident = fn(Drill<'_>) -> LocalBoxFuture<'_, ()>;

macro_rules! incidents {
    ($($incident:path),+ $(,)?) => {
        &[$((stringify!($incident), |drill| $incident(drill).boxed_local())),+]
    };
}

const INCIDENTS: &[(&str, Incident)] = incidents![
    local::lost_site,
    local::no_incident,
    local::full_disk,
    local::taken_port,
    local::slow_subscriber,
    local::stalled_subscriber,
    local::shared_id_at_the_listener,
    local::zmq_clients,
    local::weida_limit,
    brokers::wrong_password,
    brokers::dns_failure,
    brokers::expired_certificate,
    brokers::expiring_client_certificate,
    brokers::no_permission_to_publish,
    brokers::no_permission_to_subscribe,
    brokers::deleted_queue,
    brokers::deleted_stream,
    brokers::loss_at_the_source,
    brokers::slow_destination,
    brokers::shared_id_at_a_broker,
];

#[tokio::test(flavor = "multi_thread")]
async fn incidents_are_explained_paged_and_cleared() {
    let servers = Servers::start(INCIDENTS.iter().map(|(name, _)| *name)).await;
    let drills = INCIDENTS.iter().map(|(name, incident)| {
        let drill = std::panic::AssertUnwindSafe(incident(servers.drill(name)));
        drill
            .catch_unwind()
            .map(|result| result.is_err().then_some(*name))
    });
    let failed = Vec::from_iter(join_all(drills).await.into_iter().flatten());
    assert_eq!(failed, [""; 0]);
}
