//! The cases and what each must reach.

use weida_compat_tests::figures::{Aim, Better};

use super::harness::{self, Contender, Options};
use super::publisher::PAYLOAD_BYTES;
use super::{flows, moments, peers};

type Case = harness::Case<Work>;

/// What a case does.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Work {
    /// From an MQTT client here to one of another broker.
    ToBroker { qos: u8 },
    /// From an MQTT client to a weida subscriber.
    IntoWeida,
    /// From a weida publisher to an MQTT client.
    OutOfWeida,
    /// Processor time of the process in the middle for each message.
    Effort,
    /// How long a message takes while so many others pass in each second.
    Latency { quantile: f64 },
    /// Messages acknowledged while nobody is at the destination.
    Spill,
    /// What a process holds that has nothing to do.
    IdleMemory,
    /// From the start of the process until it takes clients.
    Start,
    /// The longest that a message takes while the configuration changes.
    Reload,
}

const MOSQUITTO: &str = "Mosquitto";

const fn case(
    name: &'static str,
    unit: &'static str,
    better: Better,
    peer: &'static str,
    ratio: Option<f64>,
    work: Work,
) -> Case {
    Case {
        name,
        unit,
        better,
        peer,
        third: None,
        aim: Aim {
            ratio,
            of_third: None,
            at_most: None,
        },
        work,
    }
}

/// All of them; payloads are 64 B.
pub(crate) const CASES: &[Case] = &[
    case(
        "MQTT to a second broker, QoS 0",
        "messages/s",
        Better::Higher,
        "Mosquitto's bridge",
        Some(1.0),
        Work::ToBroker { qos: 0 },
    ),
    case(
        "MQTT to a second broker, QoS 1",
        "messages/s",
        Better::Higher,
        "Mosquitto's bridge",
        Some(1.0),
        Work::ToBroker { qos: 1 },
    ),
    case(
        "MQTT to weida, QoS 1 (peer: weida to weida)",
        "messages/s",
        Better::Higher,
        "weida without a gateway",
        None,
        Work::IntoWeida,
    ),
    case(
        "weida to MQTT, QoS 0 (peer: weida to weida)",
        "messages/s",
        Better::Higher,
        "weida without a gateway",
        None,
        Work::OutOfWeida,
    ),
    case(
        "processor time for a message to a second broker, QoS 1",
        "µs",
        Better::Lower,
        "Mosquitto's bridge",
        None,
        Work::Effort,
    ),
    case(
        "latency at 10 000 messages/s, median (peer: no gateway between)",
        "µs",
        Better::Lower,
        MOSQUITTO,
        None,
        Work::Latency { quantile: 0.5 },
    ),
    case(
        "latency at 10 000 messages/s, 99th percentile (peer: no gateway between)",
        "µs",
        Better::Lower,
        MOSQUITTO,
        None,
        Work::Latency { quantile: 0.99 },
    ),
    case(
        "spilled to the disk, QoS 1 (peer: a queue in memory)",
        "messages/s",
        Better::Higher,
        MOSQUITTO,
        None,
        Work::Spill,
    ),
    case(
        "memory of an idle process",
        "MiB",
        Better::Lower,
        MOSQUITTO,
        None,
        Work::IdleMemory,
    ),
    case(
        "start to ready",
        "ms",
        Better::Lower,
        MOSQUITTO,
        None,
        Work::Start,
    ),
    case(
        "longest wait at 10 000 messages/s during a reload (peer: without one)",
        "ms",
        Better::Lower,
        "no reload",
        None,
        Work::Reload,
    ),
];

/// One sample; `None` when this contender has no such case.
pub(crate) async fn run(
    work: Work,
    contender: Contender,
    options: &Options,
) -> Result<Option<f64>, String> {
    let length = options.length();
    let ours = match contender {
        Contender::Ours => true,
        Contender::Peer => false,
        Contender::Third => return Ok(None),
    };
    match work {
        Work::ToBroker { qos } => flows::to_broker(ours, length, qos).await.map(|it| it.rate),
        Work::Effort => flows::to_broker(ours, length, 1).await.map(|it| it.effort),
        Work::IntoWeida if ours => flows::into_weida(length).await,
        Work::OutOfWeida if ours => flows::out_of_weida(length).await,
        Work::IntoWeida | Work::OutOfWeida => peers::weida_alone(PAYLOAD_BYTES, length).await,
        Work::Latency { quantile } => moments::latency(ours, length, quantile).await,
        Work::Spill => flows::spill(ours, length).await,
        Work::IdleMemory => moments::idle_memory(ours).await,
        Work::Start => moments::start(ours).await,
        Work::Reload => moments::reload(ours, length).await,
    }
    .map(Some)
}
