//! A fleet of sleeping devices on independent gateways behind HAProxy. See
//! `docs/operations/scaling.md`.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::Instant;
use weida_compat_tests::fleet::{self, Balancer, Member};
use weida_compat_tests::peers::kafka::Kafka;
use weida_testkit::raw_mqtt::{Client, puback, publish};
use weida_testkit::{NatsServer, NatsVersion, TIMEOUT, bin, eventually_some};

const DEVICES: usize = 30;

#[tokio::test]
async fn fleet_on_jetstream_loses_nothing() {
    let server = NatsServer::start(NatsVersion::V2_12).await;
    let client = async_nats::connect(server.url()).await.unwrap();
    for (name, subject) in [("READINGS", "readings.>"), ("COMMANDS", "commands.>")] {
        let stream = json!({ "name": name, "subjects": [subject] });
        request(
            &client,
            format!("$JS.API.STREAM.CREATE.{name}"),
            stream.to_string(),
        )
        .await;
    }
    let config = fleet::jetstream_config(&server.url());
    kill_and_join(&Application::Nats(client), &config).await;
}

#[tokio::test]
async fn fleet_on_kafka_loses_nothing() {
    let kafka = Kafka::start(1).await;
    kafka.client.create("readings", 3).await;
    kafka.client.create("commands", 3).await;
    let config = fleet::kafka_config(kafka.direct[0]);
    kill_and_join(&Application::Kafka(kafka.client.clone()), &config).await;
}

async fn kill_and_join(application: &Application, config: &str) {
    let start = || Member::start(bin("weida-gateway").unwrap(), config);
    let mut members = join_all([start(), start(), start()]).await;
    let balancer = Balancer::start(&members).await;
    for name in names() {
        let (mut device, _) = wake(&balancer, &name).await.unwrap();
        device.subscribe(&format!("commands/{name}")).await;
        device
            .send(&publish(&format!("readings/{name}"), 2, b"21.5"))
            .await;
        device.expect_bytes(&puback(2)).await;
        device.disconnect().await;
    }
    application.expect_readings().await;
    // A client without an ID is accepted too.
    Client::connect(balancer.address.port(), "").await;

    application.send_commands("before the kill").await;
    let mut shares = Vec::new();
    for member in &members {
        let route = member.wait_for_commands(DEVICES).await;
        shares.push(route["delivered"].as_u64().unwrap() as usize);
    }
    assert_eq!(shares.iter().sum::<usize>(), DEVICES);
    assert!(!shares.contains(&0), "{shares:?}");

    members[0].gateway.process.kill().unwrap();
    application.send_commands("during the outage").await;
    // The devices of that gateway must wait for it, also if HAProxy starts while it is down.
    assert_eq!(count_refused(&balancer).await, shares[0]);
    let balancer = Balancer::start(&members).await;
    assert_eq!(count_refused(&balancer).await, shares[0]);

    let restarted = members.remove(0).start_again().await;
    members.insert(0, restarted);
    let balancer = Balancer::start(&members).await;
    for name in names() {
        let (mut device, has_session) = wake(&balancer, &name).await.unwrap();
        assert!(has_session, "{name}");
        let mut commands = receive_until(&mut device, &name, "during the outage").await;
        // The kill can come before the broker has the acknowledgement of a queued command.
        commands.dedup();
        assert_eq!(commands, ["before the kill"], "{name}");
        device.disconnect().await;
    }

    members.push(start().await);
    expect_only_new_commands(application, &members).await;
    for member in &members {
        let route = member.gateway.get("routes/commands").await;
        assert_ne!(route["filtered"], 0, "{route}");
        assert_eq!(route["dropped"], json!({}), "{route}");
        assert_eq!(route["dead_lettered"], 0, "{route}");
        assert_eq!(member.gateway.get("status").await["alarms"], json!([]));
    }
}

/// Asserts that devices move only to the last of `members`, and that it reads no old command.
async fn expect_only_new_commands(application: &Application, members: &[Member]) {
    let balancer = Balancer::start(members).await;
    let mut devices = Vec::new();
    let mut moved = 0;
    for name in names() {
        let (mut device, has_session) = wake(&balancer, &name).await.unwrap();
        if !has_session {
            device.subscribe(&format!("commands/{name}")).await;
            moved += 1;
        }
        devices.push((name, device));
    }
    assert!((1..DEVICES / 2).contains(&moved), "{moved} devices moved");
    application.send_commands("after the join").await;
    for (name, device) in &mut devices {
        let earlier = receive_until(device, name, "after the join").await;
        assert!(earlier.is_empty(), "{name}: {earlier:?}");
    }
    let route = members.last().unwrap().wait_for_commands(DEVICES).await;
    assert_eq!(route["received"], DEVICES, "{route}");
    assert_eq!(route["delivered"], moved, "{route}");
}

fn names() -> impl Iterator<Item = String> {
    (0..DEVICES).map(|number| format!("meter-{number}"))
}

async fn wake(balancer: &Balancer, name: &str) -> Option<(Client, bool)> {
    Client::resume(balancer.address.port(), name).await
}

/// Returns the number of devices that cannot connect. The others must find their sessions.
async fn count_refused(balancer: &Balancer) -> usize {
    let attempts = names().map(async |name| wake(balancer, &name).await);
    let mut refused = 0;
    for attempt in join_all(attempts).await {
        match attempt {
            Some((_, has_session)) => assert!(has_session, "a device moved to another gateway"),
            None => refused += 1,
        }
    }
    refused
}

/// Acknowledges commands up to `last`, and returns those before it.
async fn receive_until(device: &mut Client, name: &str, last: &str) -> Vec<String> {
    let mut earlier = Vec::new();
    loop {
        let command = device.acknowledge_next(&format!("commands/{name}")).await;
        if command == last {
            return earlier;
        }
        earlier.push(command);
    }
}

/// The broker's client that reads the readings and sends the commands.
enum Application {
    Nats(async_nats::Client),
    Kafka(weida_compat_tests::peers::kafka::Client),
}

impl Application {
    /// Sends a command to every device, and waits until the broker has stored them.
    async fn send_commands(&self, command: &str) {
        match self {
            Self::Nats(client) => {
                for name in names() {
                    request(client, format!("commands.{name}"), command.to_owned()).await;
                }
            }
            Self::Kafka(client) => {
                let records = names().map(|name| json!({ "key": name, "value": command }));
                let records = Vec::from_iter(records);
                client
                    .call(json!(["produce", "commands", records, {}]))
                    .await;
            }
        }
    }

    /// Asserts that the broker has a reading of every device.
    async fn expect_readings(&self) {
        match self {
            Self::Nats(client) => {
                let has_all = || async {
                    let subject = "$JS.API.STREAM.INFO.READINGS".to_owned();
                    let stream = request(client, subject, String::new()).await;
                    (stream["state"]["num_subjects"] == DEVICES).then_some(())
                };
                let arrived = eventually_some(has_all, TIMEOUT).await;
                assert!(arrived.is_some(), "readings are missing");
            }
            Self::Kafka(client) => {
                let mut missing =
                    BTreeSet::from_iter(names().map(|name| format!("readings/{name}")));
                let deadline = Instant::now() + TIMEOUT;
                while !missing.is_empty() {
                    assert!(Instant::now() < deadline, "{missing:?} are missing");
                    for record in client.read("readings").await.unwrap() {
                        missing.remove(record["key"].as_str().unwrap());
                    }
                }
            }
        }
    }
}

async fn request(client: &async_nats::Client, subject: String, payload: String) -> Value {
    let reply = client.request(subject, payload.into()).await.unwrap();
    let reply: Value = serde_json::from_slice(&reply.payload).unwrap();
    assert!(reply["error"].is_null(), "{reply}");
    reply
}
