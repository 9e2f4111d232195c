//! Clients that check session takeover and retained messages.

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
use super::load::Recorder;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const TAKEOVER_INTERVAL: Duration = Duration::from_millis(800);

/// Returns a task that keeps taking over one session, at each gateway in turn.
///
/// After each CONNACK it publishes on the previous connection, which must close without a PUBACK.
/// The session subscribes to that topic, so a PUBACK would claim that the message is stored in it.
/// The connections bypass the balancer, which would close those of a failed gateway.
pub(super) fn contest_session(
    deployment: &Deployment,
    recorder: Recorder,
) -> impl Future<Output = ()> + use<> {
    let mut logins = Vec::new();
    for is_v5 in [true, false] {
        for gateway in &deployment.gateways {
            logins.push(Login {
                id: "contested".to_owned(),
                source: deployment.balancer.host.address,
                server: gateway.mqtt_address(),
                is_direct: true,
                is_v5,
                is_clean: false,
            });
        }
    }
    let topic = "contested".to_owned();
    async move {
        let mut previous = None;
        let mut replaced = JoinSet::new();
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

/// Subscribes with a new client, and checks the retained messages that it receives.
pub(super) async fn check_retained(deployment: &Deployment, recorder: &Recorder) {
    let start = Instant::now();
    let expected = recorder.lock().ledger.retained();
    for attempt in 0.. {
        let login = Login {
            id: format!("newcomer-{attempt}"),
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
        if is_complete || start.elapsed() > RECOVERY_TIMEOUT {
            return recorder.lock().ledger.check_retained(&expected, &seen);
        }
        sleep(TAKEOVER_INTERVAL).await;
    }
}
