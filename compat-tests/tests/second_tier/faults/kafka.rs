//! Runs the fault tests on two gateways between Mosquitto and a Kafka cluster of three brokers.
//!
//! Both gateways write to one topic and share a consumer group on another, each replicated three
//! times. `WEIDA_KAFKA_FAULTS` sets the number of faults.

use serde_json::json;
use weida_compat_tests::peers::kafka::{Client, Kafka};
use weida_compat_tests::report;
use weida_testkit::{Signal, is_long};

use crate::faults::TestResult;
use crate::faults::broker::Broker;
use crate::faults::consumer::Consumer;
use crate::faults::deployment::{Deployment, Link};
use crate::faults::driver::{self, Fault};
use crate::faults::flow::{Flows, Guarantee, MessageSeries};
use crate::faults::producer::{Producer, next_burst};
use crate::faults::site::Site;

/// Writes a flow to a topic, with the flow's name as the key.
pub(crate) async fn produce(client: &Client, topic: &str, flow: &MessageSeries) -> TestResult {
    loop {
        let burst = next_burst(flow).await;
        let record = |payload| json!({ "key": flow.name, "value": payload });
        let records = Vec::from_iter(burst.iter().map(record));
        client.try_call(&json!(["produce", topic, records])).await?;
        burst.iter().for_each(|_| flow.acknowledge());
    }
}

pub(crate) async fn consume(client: &Client, topic: &str, flows: &Flows) -> TestResult {
    loop {
        for record in client.read(topic).await? {
            flows.record_arrival(record["value"].as_str().unwrap_or_default().as_bytes());
        }
    }
}

fn faults() -> Vec<Fault> {
    let default = if is_long() { 100 } else { 6 };
    let count = std::env::var("WEIDA_KAFKA_FAULTS").map_or(default, |text| text.parse().unwrap());
    let round = |broker: usize| {
        [
            Fault::RestartBroker(broker % 3),
            Fault::Restart(Signal::Kill),
            Fault::Restart(Signal::Term),
            Fault::Cut,
            Fault::Pause,
            Fault::SuspendGateway,
            Fault::SuspendBroker((broker + 1) % 3),
            Fault::Cut,
            Fault::Stall,
            Fault::BriefSilence,
        ]
    };
    (0..).flat_map(round).take(count).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn two_gateways_lose_nothing_at_three_brokers() {
    let kafka = Kafka::start(3).await;
    kafka.client.create("readings", 6).await;
    kafka.client.create("commands", 6).await;
    let mut deployment = Deployment::new();
    deployment.faults = Some(faults());
    let urls = (kafka.relays.iter()).map(|relay| format!("kafka://{}", relay.addr()));
    let urls = Vec::from_iter(urls);
    for (id, (node, relay)) in kafka.nodes.into_iter().zip(kafka.relays).enumerate() {
        // The names sort before `mosquitto`, so that the faults find them by index.
        let name = format!("kafka-{id}");
        deployment.links.insert(name.clone(), Link::Tcp(relay));
        (deployment.brokers).insert(name, Broker::Kafka(Box::new(node)));
    }
    let mosquitto = deployment.mosquitto("mosquitto").await;
    let flow = |name: String, route: &str, destination: &str| {
        let mut flow = MessageSeries::new(&name, Guarantee::AtLeastOnce);
        // Any broker may lead the flow's partition.
        let parts = [route, "kafka-0", "kafka-1", "kafka-2", destination];
        flow.path = parts.map(str::to_owned).into();
        flow
    };
    for name in ["east", "west"] {
        let gateway = Site::new(deployment.dir.path(), name);
        gateway.configure(&format!(
            "gateway.data_dir = 'data'
             broker = [
                 {{ name = 'mosquitto', url = 'mqtt://{mosquitto}' }},
                 {{ name = 'kafka', url = {urls:?} }},
             ]
             [[route]]
             name = 'readings'
             from = {{ broker = 'mosquitto', topic = '{name}/#' }}
             to = {{ broker = 'kafka', topic = 'readings' }}
             [[route]]
             name = 'commands'
             from = {{ broker = 'kafka', topic = 'commands', group = 'gateways' }}
             to = {{ broker = 'mosquitto', topic = 'out/{{meta.kafka.key}}' }}"
        ));
        deployment.gateways.push(gateway);
        for device in 0..6 {
            let sensor = flow(format!("{name}-sensor-{device}"), "readings", "kafka");
            deployment.spawn_producer(
                sensor,
                Producer::Mqtt(mosquitto, format!("{name}/{device}")),
            );
            let pump = flow(format!("{name}-pump-{device}"), "commands", "mosquitto");
            deployment.spawn_producer(
                pump,
                Producer::Kafka(kafka.client.clone(), "commands".into()),
            );
        }
    }
    let reader = Consumer::Kafka(Client::new(&kafka.direct), "readings");
    deployment.spawn_broker_consumer("kafka", reader);
    deployment.spawn_broker_consumer("mosquitto", Consumer::MqttSession(mosquitto, "out/#"));
    let result = driver::run(deployment, None, driver::seed(), 1).await;
    let summary = result.unwrap_or_else(|failure| panic!("{failure}"));
    report("faults at two gateways and three Kafka brokers", &summary);
}
