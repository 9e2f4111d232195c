//! Whom the file of `init` lets in without a login, and how far they get.

use std::net::SocketAddr;
use std::path::Path;

use super::file::Plan;

/// A line for each listener, and how to close them.
pub(super) fn warning(plan: &Plan, file: &Path) -> String {
    let line = |at: SocketAddr, how: &str, may: &str| {
        format!(
            "no login is required at {at} ({how}): {} can {may}\n",
            who_reaches(plan, at)
        )
    };
    let peers = line(plan.weida, "weida, any key", peers_may(plan));
    let clients = plan
        .serve_mqtt
        .map(|at| line(at, "MQTT", clients_may(plan)));
    format!(
        "{peers}{}to restrict access, edit each [[grant]] in {}",
        clients.unwrap_or_default(),
        file.display()
    )
}

pub(super) const fn peers_may(plan: &Plan) -> &'static str {
    match plan.brokers.is_empty() {
        true => AT_THE_GATEWAY,
        false => AT_THE_BROKERS,
    }
}

pub(super) const fn clients_may(plan: &Plan) -> &'static str {
    match plan.weida_only {
        true => AT_THE_GATEWAY,
        false => peers_may(plan),
    }
}

fn who_reaches(plan: &Plan, at: SocketAddr) -> String {
    let outside = match at.ip().is_loopback() {
        true => "anyone on this machine",
        false => "anyone who can reach this machine",
    };
    match plan.container.as_ref().filter(|it| it.is_apart()) {
        Some(it) => format!("{outside} and any container on network {}", it.network),
        None => outside.to_owned(),
    }
}

const AT_THE_GATEWAY: &str = "subscribe and publish on the gateway";
const AT_THE_BROKERS: &str = "subscribe and publish on your brokers with the gateway's permissions";
