//! The cases of the gateway benchmark and their performance targets.

use weida_compat_tests::figures::{BenchTarget, Better, Sample, ThirdContender};

use super::devices::{self, Metric, Role};
use super::harness::{self, Contender, Options};
use super::publisher::PAYLOAD_BYTES;
use super::{http, idle, latency, peers, throughput};
use crate::harness::BenchResult;

type Case = harness::Case<Workload>;

/// The workload of a case.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Workload {
    /// From an MQTT client to a client of another broker.
    ToBroker { qos: u8 },
    /// From an MQTT client to a weida subscriber.
    IntoWeida,
    /// From a weida publisher to an MQTT client.
    FromWeida,
    /// From an MQTT client to nginx.
    ToHttp { connections: u64 },
    /// CPU time per message in the forwarding process.
    CpuTime,
    /// Latency under a background load.
    Latency { quantile: f64 },
    /// Messages acknowledged while the destination is down.
    Spill,
    /// Memory of an idle process that forwards its MQTT clients' messages to a broker.
    IdleMemory,
    /// Time from process start until clients can connect.
    StartupTime,
    /// Maximum latency during a configuration reload.
    Reload,
    /// The highest rate of scheduled readings that a bridge carries without loss.
    LosslessRate,
    /// The instructions for a single reading, which hardly depend on the machine.
    Instructions(Role),
    /// Many devices that publish on a schedule, at this total rate per second.
    Devices {
        role: Role,
        rate: u32,
        metric: Metric,
    },
}

const MOSQUITTO: &str = "Mosquitto";
const RELAY: &str = "byte-copying relay";

const fn case(
    name: &'static str,
    unit: &'static str,
    better: Better,
    reference: &'static str,
    ratio: Option<f64>,
    workload: Workload,
) -> Case {
    Case {
        name,
        unit,
        better,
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

const fn device_case(name: &'static str, role: Role, rate: u32, metric: Metric) -> Case {
    let reference = match role {
        Role::Listener => MOSQUITTO,
        Role::Bridge => "Mosquitto's bridge",
    };
    Case {
        name,
        unit: "µs",
        better: Better::Lower,
        reference,
        third: match role {
            Role::Listener => None,
            Role::Bridge => Some(ThirdContender::baseline(RELAY)),
        },
        aim: BenchTarget {
            ratio: None,
            of_third: None,
            at_most: None,
        },
        workload: Workload::Devices { role, rate, metric },
    }
}

const fn instruction_case(name: &'static str, role: Role, at_most: f64) -> Case {
    let workload = Workload::Instructions(role);
    let mut case = case(
        name,
        "instructions",
        Better::Lower,
        "no reference",
        None,
        workload,
    );
    case.aim.at_most = Some(at_most);
    case
}

/// All cases. Payloads are 64 bytes, except those of the devices.
pub(crate) const CASES: &[Case] = &[
    case(
        "MQTT to a second broker, QoS 0",
        "messages/s",
        Better::Higher,
        "Mosquitto's bridge",
        Some(1.0),
        Workload::ToBroker { qos: 0 },
    ),
    case(
        "MQTT to a second broker, QoS 1",
        "messages/s",
        Better::Higher,
        "Mosquitto's bridge",
        Some(1.0),
        Workload::ToBroker { qos: 1 },
    ),
    case(
        "MQTT to weida, QoS 1",
        "messages/s",
        Better::Higher,
        "weida to weida, no gateway",
        None,
        Workload::IntoWeida,
    ),
    case(
        "weida to MQTT, QoS 0",
        "messages/s",
        Better::Higher,
        "weida to weida, no gateway",
        None,
        Workload::FromWeida,
    ),
    case(
        "MQTT to HTTP, 32 connections",
        "messages/s",
        Better::Higher,
        "a bare hyper client",
        None,
        Workload::ToHttp { connections: 32 },
    ),
    case(
        "MQTT to HTTP, one topic in order",
        "messages/s",
        Better::Higher,
        "a bare hyper client",
        None,
        Workload::ToHttp { connections: 1 },
    ),
    case(
        "CPU time per message to a second broker, QoS 1",
        "µs",
        Better::Lower,
        "Mosquitto's bridge",
        None,
        Workload::CpuTime,
    ),
    case(
        "p50 latency at 10,000 messages/s",
        "µs",
        Better::Lower,
        MOSQUITTO,
        None,
        Workload::Latency { quantile: 0.5 },
    ),
    case(
        "p99 latency at 10,000 messages/s",
        "µs",
        Better::Lower,
        MOSQUITTO,
        None,
        Workload::Latency { quantile: 0.99 },
    ),
    case(
        "spooling to disk, QoS 1",
        "messages/s",
        Better::Higher,
        "Mosquitto's in-memory queue",
        None,
        Workload::Spill,
    ),
    case(
        "memory of an idle process with one MQTT bridge",
        "MiB",
        Better::Lower,
        "Mosquitto's bridge",
        None,
        Workload::IdleMemory,
    ),
    case(
        "startup time",
        "ms",
        Better::Lower,
        MOSQUITTO,
        None,
        Workload::StartupTime,
    ),
    case(
        "max latency during a reload, 10,000 messages/s",
        "ms",
        Better::Lower,
        "no reload",
        None,
        Workload::Reload,
    ),
    device_case(
        "devices, listener, 500/s: p50",
        Role::Listener,
        500,
        Metric::P50,
    ),
    device_case(
        "devices, listener, 500/s: p99",
        Role::Listener,
        500,
        Metric::P99,
    ),
    device_case(
        "devices, listener, 500/s: CPU",
        Role::Listener,
        500,
        Metric::CpuTime,
    ),
    device_case(
        "devices, listener, 8,000/s: p50",
        Role::Listener,
        8000,
        Metric::P50,
    ),
    device_case(
        "devices, listener, 8,000/s: p99",
        Role::Listener,
        8000,
        Metric::P99,
    ),
    device_case(
        "devices, listener, 8,000/s: CPU",
        Role::Listener,
        8000,
        Metric::CpuTime,
    ),
    device_case(
        "devices, bridge, 500/s: p50",
        Role::Bridge,
        500,
        Metric::P50,
    ),
    device_case(
        "devices, bridge, 500/s: p99",
        Role::Bridge,
        500,
        Metric::P99,
    ),
    device_case(
        "devices, bridge, 500/s: CPU",
        Role::Bridge,
        500,
        Metric::CpuTime,
    ),
    device_case(
        "devices, bridge, 2,000/s: p50",
        Role::Bridge,
        2000,
        Metric::P50,
    ),
    device_case(
        "devices, bridge, 2,000/s: p99",
        Role::Bridge,
        2000,
        Metric::P99,
    ),
    device_case(
        "devices, bridge, 2,000/s: CPU",
        Role::Bridge,
        2000,
        Metric::CpuTime,
    ),
    device_case(
        "devices, bridge, 6,000/s: p50",
        Role::Bridge,
        6000,
        Metric::P50,
    ),
    device_case(
        "devices, bridge, 6,000/s: p99",
        Role::Bridge,
        6000,
        Metric::P99,
    ),
    device_case(
        "devices, bridge, 6,000/s: CPU",
        Role::Bridge,
        6000,
        Metric::CpuTime,
    ),
    Case {
        name: "devices, bridge: highest rate without loss",
        unit: "messages/s",
        better: Better::Higher,
        reference: "Mosquitto's bridge",
        third: Some(ThirdContender::baseline(RELAY)),
        aim: BenchTarget {
            ratio: Some(1.0),
            of_third: None,
            at_most: None,
        },
        workload: Workload::LosslessRate,
    },
    instruction_case("devices, listener: instructions", Role::Listener, 21_000.0),
    instruction_case("devices, bridge: instructions", Role::Bridge, 47_000.0),
];

/// Takes one sample. Returns `None` if the case does not apply to this contender.
pub(crate) async fn run(
    workload: Workload,
    contender: Contender,
    options: &Options,
) -> BenchResult<Option<Sample>> {
    let is_latency = matches!(workload, Workload::Latency { .. } | Workload::Reload);
    let length = options.length();
    // The harness runs a third contender only in the cases that name one.
    let use_gateway = contender == Contender::Ours;
    match workload {
        Workload::ToBroker { qos } => throughput::to_broker(use_gateway, length, qos)
            .await
            .map(|sample| sample.rate),
        Workload::CpuTime => throughput::to_broker(use_gateway, length, 1)
            .await
            .map(|sample| sample.cpu_micros),
        Workload::IntoWeida if use_gateway => throughput::into_weida(length).await,
        Workload::FromWeida if use_gateway => throughput::from_weida(length).await,
        Workload::IntoWeida | Workload::FromWeida => {
            peers::weida_direct(PAYLOAD_BYTES, length).await
        }
        Workload::ToHttp { connections } => http::rate(use_gateway, length, connections).await,
        Workload::Latency { quantile } => latency::latency(use_gateway, length, quantile).await,
        Workload::Spill => throughput::spill(use_gateway, length).await,
        Workload::IdleMemory => idle::memory(use_gateway).await,
        Workload::StartupTime => latency::startup_time(use_gateway).await,
        Workload::Reload => latency::reload(use_gateway, length).await,
        Workload::Devices { role, rate, metric } => {
            return devices::sample(contender, role, rate, metric, options)
                .await
                .map(Some);
        }
        // A debug build is too slow for valgrind.
        Workload::Instructions(_) if !use_gateway || options.is_smoke => return Ok(None),
        Workload::Instructions(role) => Ok(devices::instructions(role).await),
        Workload::LosslessRate => Ok(devices::highest_lossless_rate(contender, options).await),
    }
    .map(|value| Some(Sample::lossless(value, is_latency)))
}
