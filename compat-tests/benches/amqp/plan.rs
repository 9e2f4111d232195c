//! The cases and what each must reach.

use weida_compat_tests::figures::{Aim, Better, Third};

use super::ends::Broker;
use super::flood::Library;
use super::harness::{self, Contender, Options};
use super::{exchanges, flood, large, queues};

type Case = harness::Case<Work>;

/// What a case does.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Work {
    /// From a queue to a weida puller, acknowledged after its receipt.
    QueueToWeida,
    /// From a weida pusher into an exchange, confirmed.
    WeidaToExchange,
    /// From an MQTT client into a queue, acknowledged when the broker has it.
    MqttToQueue,
    /// From a client that speaks 1.0, each message settled when it has arrived.
    FromClient(Library),
    /// From a queue into an exchange, acknowledged when that is confirmed.
    QueueToExchange,
    /// One large message of a client that speaks 1.0.
    Large,
}

const fn case(name: &'static str, peer: &'static str, ratio: f64, work: Work) -> Case {
    Case {
        name,
        unit: "messages/s",
        better: Better::Higher,
        peer,
        third: match work {
            Work::MqttToQueue => Some(Third::limit("lapin without MQTT")),
            Work::FromClient(_) => Some(Third::limit("our listener, discarding messages")),
            _ => None,
        },
        aim: Aim {
            ratio: Some(ratio),
            of_third: None,
            at_most: None,
        },
        work,
    }
}

/// All of them; payloads are 64 B, but numbers where a queue is filled before.
pub(crate) const CASES: &[Case] = &[
    case("queue to weida", "lapin", 0.8, Work::QueueToWeida),
    case("weida to exchange", "lapin", 0.8, Work::WeidaToExchange),
    case(
        "MQTT to queue, QoS 1",
        "RabbitMQ's MQTT plugin",
        1.0,
        Work::MqttToQueue,
    ),
    case(
        "AMQP 1.0 from proton",
        "RabbitMQ's 1.0 plugin",
        3.0,
        Work::FromClient(Library::Proton),
    ),
    case(
        "AMQP 1.0 from fe2o3",
        "RabbitMQ's 1.0 plugin",
        3.0,
        Work::FromClient(Library::Fe2o3),
    ),
    case("queue to exchange", "lapin", 0.7, Work::QueueToExchange),
    Case {
        name: "peak memory, 1 GiB from AMQP 1.0 to weida",
        unit: "MiB",
        better: Better::Lower,
        peer: "an 8 MiB message",
        third: None,
        aim: Aim {
            ratio: None,
            of_third: None,
            at_most: Some(64.0),
        },
        work: Work::Large,
    },
];

/// One sample; `None` when this contender has no such case.
pub(crate) async fn run(
    work: Work,
    contender: Contender,
    broker: &Broker,
    options: &Options,
) -> Result<Option<f64>, String> {
    let length = options.length();
    match (work, contender) {
        (Work::MqttToQueue, Contender::Third) => exchanges::as_a_gateway(broker, length).await,
        (Work::FromClient(by), Contender::Third) => flood::into_nothing(by, options.window).await,
        (_, Contender::Third) => return Ok(None),
        (Work::QueueToWeida, Contender::Ours) => queues::into_weida(broker, length).await,
        (Work::QueueToWeida, Contender::Peer) => queues::consumed(broker, length).await,
        (Work::WeidaToExchange, Contender::Ours) => exchanges::out_of_weida(broker, length).await,
        (Work::WeidaToExchange, Contender::Peer) => exchanges::published(broker, length).await,
        (Work::MqttToQueue, Contender::Ours) => exchanges::from_gateways_mqtt(broker, length).await,
        (Work::MqttToQueue, Contender::Peer) => exchanges::from_brokers_mqtt(broker, length).await,
        (Work::FromClient(by), Contender::Ours) => flood::into_weida(by, options.window).await,
        (Work::FromClient(by), Contender::Peer) => {
            flood::into_queue(by, broker, options.window).await
        }
        (Work::QueueToExchange, Contender::Ours) => queues::into_exchange(broker, length).await,
        (Work::QueueToExchange, Contender::Peer) => queues::moved(broker, length).await,
        (Work::Large, Contender::Ours) if !options.is_smoke => large::peak(1024).await,
        (Work::Large, _) => large::peak(8).await,
    }
    .map(Some)
}
