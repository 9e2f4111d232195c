//! The cases of the route benchmark and their performance targets.

use weida_compat_tests::figures::{BenchTarget, Better};
use weida_testkit::load::RunLength;

use super::brokers::{self, MqBridge, Path, SharedBrokers};
use super::harness::{Case, Contender};
use super::listener;
use super::load::MAX_UNACKED;
use crate::harness::BenchResult;

/// The workload of a case.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Workload {
    /// From one client of the MQTT listener through a route to another.
    ClientToClient { qos: u8 },
    /// From a client of the MQTT listener to a NATS subject.
    ClientToSubject,
    /// Client to client at QoS 1, while 999 other routes are idle.
    ManyRoutes,
    /// From one broker to another.
    BrokerToBroker(Path),
    /// From Mosquitto to a NATS subject, for a sender that has only this many messages on their way.
    WaitingSender { window: u64 },
}

const fn case(
    name: &'static str,
    reference: &'static str,
    ratio: Option<f64>,
    workload: Workload,
) -> Case<Workload> {
    Case {
        name,
        unit: "µs",
        better: Better::Lower,
        reference,
        third: None,
        aim: BenchTarget {
            ratio,
            of_third: None,
            at_most: None,
        },
        workload,
    }
}

const fn waiting_case(name: &'static str, window: u64) -> Case<Workload> {
    let workload = Workload::WaitingSender { window };
    let mut case = case(name, "batch_delay = \"0s\"", Some(0.9), workload);
    case.unit = "messages/s";
    case.better = Better::Higher;
    case
}

pub(crate) const CASES: &[Case<Workload>] = &[
    case(
        "MQTT client to client, QoS 0",
        "gateway without a route",
        None,
        Workload::ClientToClient { qos: 0 },
    ),
    case(
        "MQTT client to client, QoS 1",
        "gateway without a route",
        None,
        Workload::ClientToClient { qos: 1 },
    ),
    case(
        "MQTT client to NATS subject, QoS 0",
        "nats-server's MQTT listener",
        Some(3.0),
        Workload::ClientToSubject,
    ),
    case(
        "one busy route among 1,000, QoS 1",
        "one route",
        Some(1.2),
        Workload::ManyRoutes,
    ),
    case(
        "NATS subject to NATS subject",
        "mq-bridge",
        Some(0.5),
        Workload::BrokerToBroker(Path::SubjectToSubject),
    ),
    case(
        "Mosquitto to NATS subject, QoS 1",
        "mq-bridge",
        Some(0.5),
        Workload::BrokerToBroker(Path::MqttToSubject),
    ),
    case(
        "Mosquitto to JetStream stream, QoS 1",
        "mq-bridge",
        Some(0.5),
        Workload::BrokerToBroker(Path::MqttToStream),
    ),
    case(
        "Mosquitto with set_tcp_nodelay to JetStream stream, QoS 1",
        "mq-bridge",
        Some(0.5),
        Workload::BrokerToBroker(Path::NoDelayMqttToStream),
    ),
    case(
        "Mosquitto to RabbitMQ, QoS 1",
        "mq-bridge",
        Some(0.5),
        Workload::BrokerToBroker(Path::MqttToRabbit),
    ),
    case(
        "Mosquitto to Kafka, QoS 1",
        "mq-bridge",
        Some(0.5),
        Workload::BrokerToBroker(Path::MqttToKafka),
    ),
    case(
        "Kafka to JetStream stream",
        "mq-bridge",
        Some(0.5),
        Workload::BrokerToBroker(Path::KafkaToStream),
    ),
    waiting_case("sender with 1 message in flight", 1),
    waiting_case("sender with 20 messages in flight", 20),
];

/// Takes one sample, in the unit of its case.
pub(crate) async fn run(
    workload: Workload,
    contender: Contender,
    length: RunLength,
    mq_bridge: &mut MqBridge,
    shared: &SharedBrokers,
) -> BenchResult<Option<f64>> {
    use Contender::{Ours, Reference, Third};
    let sample = match (workload, contender) {
        (_, Third) => return Ok(None),
        (Workload::ClientToClient { qos }, Ours) => listener::through_route(qos, 0, length).await,
        (Workload::ClientToClient { qos }, Reference) => listener::without_route(qos, length).await,
        (Workload::ClientToSubject, Ours) => listener::to_subject(length).await,
        (Workload::ClientToSubject, Reference) => listener::nats_server_to_subject(length).await,
        (Workload::ManyRoutes, Ours) => listener::through_route(1, 999, length).await,
        (Workload::ManyRoutes, Reference) => listener::through_route(1, 0, length).await,
        (Workload::BrokerToBroker(path), Ours) => {
            brokers::gateway(path, MAX_UNACKED, "", length, shared).await
        }
        (Workload::WaitingSender { window }, Ours | Reference) => {
            let keys = if matches!(contender, Ours) {
                ""
            } else {
                "batch_delay = '0s'"
            };
            let sample = brokers::gateway(Path::MqttToSubject, window, keys, length, shared).await;
            return Ok(Some(sample?.rate));
        }
        (Workload::BrokerToBroker(path), Reference) => {
            mq_bridge.measure(path, length, shared).await
        }
    };
    Ok(Some(sample?.cpu_micros))
}
