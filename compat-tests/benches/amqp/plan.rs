//! The cases of the AMQP benchmark and their performance targets.

use weida_compat_tests::figures::{BenchTarget, Better, ThirdContender};

use super::broker::Broker;
use super::flood::Library;
use super::harness::{self, Contender, Options};
use super::{exchanges, flood, queues, weida_queue};
use crate::harness::BenchResult;

type Case = harness::Case<Workload>;

/// The workload of a case.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Workload {
    /// From a queue to a weida puller. The gateway acknowledges each message after the puller has
    /// received it.
    QueueToWeida,
    /// From a weida pusher into an exchange, confirmed.
    WeidaToExchange,
    /// From an MQTT client into a queue, acknowledged after the broker's confirm.
    MqttToQueue,
    /// From an AMQP 1.0 client, settled on arrival.
    FromClient(Library),
    /// From a queue into an exchange, acknowledged after the confirm.
    QueueToExchange,
    /// From a producer through the gateway's own queue to a consumer.
    WeidaQueue,
}

const fn case(name: &'static str, reference: &'static str, ratio: f64, workload: Workload) -> Case {
    Case {
        name,
        unit: "messages/s",
        better: Better::Higher,
        reference,
        third: match workload {
            Workload::MqttToQueue => Some(ThirdContender::baseline("lapin without MQTT")),
            Workload::FromClient(_) => Some(ThirdContender::baseline(
                "our listener, discarding messages",
            )),
            _ => None,
        },
        aim: BenchTarget {
            ratio: Some(ratio),
            of_third: None,
            at_most: None,
        },
        workload,
    }
}

/// All cases. Payloads are 64 bytes, except that prefilled queues contain sequence numbers.
pub(crate) const CASES: &[Case] = &[
    case("queue to weida", "lapin", 0.8, Workload::QueueToWeida),
    case("weida to exchange", "lapin", 0.8, Workload::WeidaToExchange),
    case(
        "MQTT to queue, QoS 1",
        "RabbitMQ's MQTT plugin",
        1.0,
        Workload::MqttToQueue,
    ),
    case(
        "AMQP 1.0 from proton",
        "RabbitMQ's 1.0 plugin",
        3.0,
        Workload::FromClient(Library::Proton),
    ),
    case(
        "AMQP 1.0 from fe2o3",
        "RabbitMQ's 1.0 plugin",
        3.0,
        Workload::FromClient(Library::Fe2o3),
    ),
    case("queue to exchange", "lapin", 0.7, Workload::QueueToExchange),
    Case {
        name: "durable weida queue",
        unit: "messages/s",
        better: Better::Higher,
        reference: "the published in-memory broker",
        third: Some(ThirdContender::reference("a RabbitMQ quorum queue")),
        aim: BenchTarget {
            ratio: Some(0.5),
            of_third: Some(1.0),
            at_most: None,
        },
        workload: Workload::WeidaQueue,
    },
];

/// Takes one sample. Returns `None` if the case does not apply to this contender.
pub(crate) async fn run(
    workload: Workload,
    contender: Contender,
    broker: &Broker,
    options: &Options,
) -> BenchResult<Option<f64>> {
    let length = options.length();
    match (workload, contender) {
        (Workload::MqttToQueue, Contender::Third) => {
            exchanges::direct_publish_like_gateway(broker, length).await
        }
        (Workload::FromClient(library), Contender::Third) => {
            flood::into_discard(library, options.window).await
        }
        (Workload::WeidaQueue, Contender::Third) => weida_queue::quorum_queue(broker, length).await,
        (_, Contender::Third) => return Ok(None),
        (Workload::WeidaQueue, Contender::Ours) => weida_queue::gateway(length).await,
        (Workload::WeidaQueue, Contender::Reference) => weida_queue::published_broker(length).await,
        (Workload::QueueToWeida, Contender::Ours) => queues::into_weida(broker, length).await,
        (Workload::QueueToWeida, Contender::Reference) => {
            queues::direct_consume(broker, length).await
        }
        (Workload::WeidaToExchange, Contender::Ours) => exchanges::from_weida(broker, length).await,
        (Workload::WeidaToExchange, Contender::Reference) => {
            exchanges::direct_publish(broker, length).await
        }
        (Workload::MqttToQueue, Contender::Ours) => {
            exchanges::from_gateway_mqtt(broker, length).await
        }
        (Workload::MqttToQueue, Contender::Reference) => {
            exchanges::from_broker_mqtt(broker, length).await
        }
        (Workload::FromClient(library), Contender::Ours) => {
            flood::into_weida(library, options.window).await
        }
        (Workload::FromClient(library), Contender::Reference) => {
            flood::into_queue(library, broker, options.window).await
        }
        (Workload::QueueToExchange, Contender::Ours) => queues::into_exchange(broker, length).await,
        (Workload::QueueToExchange, Contender::Reference) => {
            queues::direct_forward(broker, length).await
        }
    }
    .map(Some)
}
