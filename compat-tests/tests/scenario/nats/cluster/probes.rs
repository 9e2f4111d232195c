//! Clients that check a shard's session takeover, retained messages and isolation.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::acceptance::RECOVERY_TIMEOUT;
use super::connection::{Connection, Login, Packet};
use super::deployment::Deployment;
use super::ledger::{Invariant, parse};
use super::load::{Recorder, id_on_shard};
use super::plan::Plan;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the shards may take to reconnect and compare their retained messages after a fault.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(10);
const TAKEOVER_INTERVAL: Duration = Duration::from_millis(800);

/// Returns a task that keeps moving one session of `shard` from gateway to gateway.
///
/// After each CONNACK it publishes on the previous connection, which must close without a PUBACK.
/// The session subscribes to that topic, so a PUBACK would claim that the message is stored in it.
/// The connections bypass the balancer, which would close those of a failed gateway.
pub(super) fn contest_session(
    deployment: &Deployment,
    shard: usize,
    shards: usize,
    recorder: Recorder,
) -> impl Future<Output = ()> + use<> {
    let login = |server| Login {
        id: id_on_shard("contested", shard, shards),
        source: deployment.balancer.host.address,
        server,
        is_direct: true,
        is_v5: shard.is_multiple_of(2),
        is_clean: false,
    };
    let logins = Vec::from_iter(
        deployment
            .gateways
            .iter()
            .map(|gateway| login(gateway.mqtt_address())),
    );
    let topic = format!("contested/{shard}");
    async move {
        let (mut previous, mut replaced) = (None, JoinSet::new());
        let mut is_established = false;
        for login in logins.iter().cycle() {
            sleep(TAKEOVER_INTERVAL).await;
            while let Some(result) = replaced.try_join_next() {
                result.unwrap();
            }
            if !recorder.lock().is_publishing {
                continue;
            }
            let Ok(Ok(mut connection)) = timeout(ATTEMPT_TIMEOUT, Connection::open(login)).await
            else {
                continue;
            };
            if is_established && !connection.has_session {
                recorder.violate(
                    Invariant::SessionPresent,
                    &format!("{} has lost its session", login.id),
                );
            }
            if let Some((old, server)) = previous.take() {
                recorder.lock().replaced_connections += 1;
                replaced.spawn(expect_closed(old, server, topic.clone(), recorder.clone()));
            }
            if !is_established || !connection.has_session {
                let subscribe = async {
                    connection.subscribe(std::slice::from_ref(&topic)).await?;
                    while !matches!(connection.receive().await?, Packet::SubAck) {}
                    io::Result::Ok(())
                };
                is_established = matches!(timeout(ATTEMPT_TIMEOUT, subscribe).await, Ok(Ok(())));
            }
            previous = is_established.then_some((connection, login.server));
        }
    }
}

async fn expect_closed(mut old: Connection, server: SocketAddr, topic: String, recorder: Recorder) {
    let publish = async {
        old.publish(&topic, 1, 0, "stale").await?;
        while !matches!(old.receive().await?, Packet::PubAck { .. }) {}
        io::Result::Ok(())
    };
    let result = timeout(RECOVERY_TIMEOUT, publish).await;
    recorder.lock().replaced_connections -= 1;
    let problem = match result {
        Ok(Err(_)) => return recorder.lock().takeovers += 1,
        Ok(Ok(())) => "got a PUBACK",
        Err(_) => "stayed open",
    };
    let text = format!("{topic}: the replaced connection through {server} {problem}");
    recorder.violate(Invariant::OneOwner, &text);
}

/// Returns a task that measures the stalls of a clean session on `shard` that stays connected.
///
/// It keeps subscribing to new filters, and retaining messages to which such sessions on all shards
/// subscribe. A request counts only if it is answered, because a fault of the client's own gateway
/// or shard ends its connection.
pub(super) fn measure_stalls(
    deployment: &Deployment,
    shard: usize,
    plan: &Plan,
    recorder: Recorder,
) -> impl Future<Output = ()> + use<> {
    let login = Login {
        id: id_on_shard("bystander", shard, plan.shards),
        source: deployment.balancer.host.address,
        server: deployment.balancer.mqtt_address(),
        is_direct: false,
        is_v5: true,
        is_clean: true,
    };
    let (pace, patience) = (plan.pace, 2 * plan.lease);
    async move {
        loop {
            sleep(TAKEOVER_INTERVAL).await;
            let Ok(Ok(mut connection)) = timeout(ATTEMPT_TIMEOUT, Connection::open(&login)).await
            else {
                continue;
            };
            // A new session keeps the number of filters small.
            for number in 0..1000 {
                let request = async {
                    match number {
                        0 => connection.subscribe(&["bystanders/#".to_owned()]).await?,
                        _ if number % 2 == 0 => {
                            connection.subscribe(&[format!("new/{number}")]).await?
                        }
                        _ => {
                            connection
                                .publish(&format!("bystanders/{shard}"), 2, 1, "x")
                                .await?
                        }
                    }
                    while matches!(connection.receive().await?, Packet::Publish { .. }) {}
                    io::Result::Ok(())
                };
                let start = recorder.now();
                let Ok(Ok(())) = timeout(patience, request).await else {
                    break;
                };
                recorder.lock().stalls.push((start, recorder.now()));
                sleep(pace).await;
            }
        }
    }
}

/// Subscribes with a new client of `shard`, and checks the retained messages that it receives.
pub(super) async fn check_retained(
    deployment: &Deployment,
    shard: usize,
    shards: usize,
    recorder: &Recorder,
) {
    let (start, expected) = (Instant::now(), recorder.lock().ledger.retained());
    for attempt in 0.. {
        let login = Login {
            id: id_on_shard(&format!("newcomer-{attempt}"), shard, shards),
            source: deployment.balancer.host.address,
            server: deployment.balancer.mqtt_address(),
            is_direct: false,
            is_v5: true,
            is_clean: true,
        };
        let mut seen = BTreeMap::new();
        let receive = async {
            let mut connection = Connection::open(&login).await?;
            connection.subscribe(&["plant/state/#".to_owned()]).await?;
            while !expected.keys().all(|source| seen.contains_key(source)) {
                if let Packet::Publish {
                    payload,
                    is_retained: true,
                    ..
                } = connection.receive().await?
                {
                    seen.extend([parse(&payload)]);
                }
            }
            io::Result::Ok(())
        };
        // A missing value may be due to a handover.
        let is_complete = matches!(timeout(5 * ATTEMPT_TIMEOUT, receive).await, Ok(Ok(())));
        let is_current = (expected.iter()).all(|(source, number)| seen.get(source) >= Some(number));
        let limit = if is_complete {
            CONVERGENCE_TIMEOUT
        } else {
            RECOVERY_TIMEOUT
        };
        if is_current || start.elapsed() > limit {
            return recorder
                .lock()
                .ledger
                .check_retained(shard, &expected, &seen);
        }
        sleep(TAKEOVER_INTERVAL).await;
    }
}
