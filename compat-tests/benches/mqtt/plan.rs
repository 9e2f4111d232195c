//! The cases of the MQTT benchmark and their performance targets.

use weida_compat_tests::figures::{BenchTarget, Better, Sample, ThirdContender};

use super::fleet::{self, FleetResult};
use super::harness::{self, Contender, Options};
use super::storm::{self, Passwords, Transport};
use super::{bare, broker, exchange, idle, into_weida};
use crate::harness::BenchResult;

type Case = harness::Case<Workload>;

/// The workload of a case.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Workload {
    /// From an MQTT client to a weida subscriber. Mosquitto delivers to an MQTT client instead.
    IntoWeida {
        qos: u8,
    },
    /// From one MQTT client to others.
    Exchange(Exchange),
    /// One message at a time, from the publisher's write to the subscriber's read.
    Latency {
        quantile: f64,
    },
    /// Eight concurrent clients repeatedly connect and disconnect.
    Connects,
    /// Like `Connects`, but compared with a server that does no MQTT processing.
    BareConnects,
    /// Like `Connects`, but with a token, and compared with anonymous clients of the gateway.
    TokenConnects,
    /// Memory per idle connection with one subscription.
    IdleMemory,
    IdleTlsMemory,
    /// Additional CPU use of 10 000 idle connections.
    IdleCpu,
    /// One result of the run with 19 000 connections.
    Fleet(TakeResult),
    /// The time until all devices of a fleet have logged in.
    Storm(Passwords, Transport),
    /// The rate of slow password checks for a large fleet, compared with a small one.
    Overload,
}

type TakeResult = fn(&mut FleetResult) -> Option<Sample>;

/// The run with 19 000 connections of each contender. It is too long to repeat in every round.
pub(crate) type FleetResults = [Option<FleetResult>; 2];

/// The parameters of a client-to-client case.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Exchange {
    pub(crate) qos: u8,
    pub(crate) subscribers: usize,
    /// The subscribers' session type. Only the gateway stores persistent sessions on disk.
    pub(crate) session: Session,
}

/// The session type of the subscribers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Session {
    /// A clean session.
    Clean,
    /// A persistent session with a connected client.
    Persistent,
    /// A persistent session with a disconnected client, so that every message is queued.
    Offline,
}

const MOSQUITTO: &str = "Mosquitto";
const RUMQTTD: Option<ThirdContender> = Some(ThirdContender::reference("rumqttd"));

const fn exchange(
    name: &'static str,
    exchange: Exchange,
    ratio: Option<f64>,
    of_third: Option<f64>,
) -> Case {
    Case {
        name,
        unit: "deliveries/s",
        better: Better::Higher,
        reference: MOSQUITTO,
        third: if of_third.is_some() { RUMQTTD } else { None },
        aim: BenchTarget {
            ratio,
            of_third,
            at_most: None,
        },
        workload: Workload::Exchange(exchange),
    }
}

const fn clean(qos: u8, subscribers: usize) -> Exchange {
    Exchange {
        qos,
        subscribers,
        session: Session::Clean,
    }
}

const fn persistent(session: Session) -> Exchange {
    Exchange {
        qos: 1,
        subscribers: 1,
        session,
    }
}

const fn into_weida(name: &'static str, qos: u8) -> Case {
    Case {
        name,
        unit: "messages/s",
        better: Better::Higher,
        reference: MOSQUITTO,
        third: None,
        aim: ratio(1.0),
        workload: Workload::IntoWeida { qos },
    }
}

const fn latency(name: &'static str, quantile: f64, max: f64) -> Case {
    Case {
        name,
        unit: "µs",
        better: Better::Lower,
        reference: MOSQUITTO,
        third: RUMQTTD,
        aim: ratio(max),
        workload: Workload::Latency { quantile },
    }
}

const fn ratio(ratio: f64) -> BenchTarget {
    BenchTarget {
        ratio: Some(ratio),
        of_third: None,
        at_most: None,
    }
}

const fn at_most(max: f64) -> BenchTarget {
    BenchTarget {
        ratio: None,
        of_third: None,
        at_most: Some(max),
    }
}

const fn fleet(name: &'static str, unit: &'static str, result: TakeResult) -> Case {
    Case {
        name,
        unit,
        better: Better::Lower,
        reference: MOSQUITTO,
        third: None,
        aim: BenchTarget {
            ratio: None,
            of_third: None,
            at_most: None,
        },
        workload: Workload::Fleet(result),
    }
}

const fn storm(name: &'static str, passwords: Passwords, transport: Transport) -> Case {
    Case {
        name,
        unit: "s",
        better: Better::Lower,
        reference: MOSQUITTO,
        third: None,
        aim: ratio(1.2),
        workload: Workload::Storm(passwords, transport),
    }
}

/// All cases. Payloads are 64 bytes.
pub(crate) const CASES: &[Case] = &[
    into_weida("MQTT to weida, QoS 0", 0),
    into_weida("MQTT to weida, QoS 1", 1),
    exchange("QoS 0, 1 subscriber", clean(0, 1), Some(1.5), Some(0.8)),
    exchange("QoS 1, 1 subscriber", clean(1, 1), Some(3.0), Some(0.8)),
    exchange("QoS 0, 10 subscribers", clean(0, 10), Some(3.0), Some(0.8)),
    exchange("QoS 1, 10 subscribers", clean(1, 10), Some(5.0), Some(0.8)),
    exchange(
        "QoS 1, persistent session, subscriber online",
        persistent(Session::Persistent),
        Some(1.5),
        None,
    ),
    exchange(
        "QoS 1, persistent session, subscriber offline",
        persistent(Session::Offline),
        None,
        None,
    ),
    latency("p50 latency, QoS 0", 0.5, 1.2),
    latency("p99 latency, QoS 0", 0.99, 1.5),
    Case {
        name: "connect and disconnect, 8 clients",
        unit: "connects/s",
        better: Better::Higher,
        reference: MOSQUITTO,
        third: None,
        aim: ratio(1.5),
        workload: Workload::Connects,
    },
    Case {
        name: "connect and disconnect, against a no-op server",
        unit: "connects/s",
        better: Better::Higher,
        reference: "no-op server",
        third: None,
        aim: BenchTarget {
            ratio: None,
            of_third: None,
            at_most: None,
        },
        workload: Workload::BareConnects,
    },
    Case {
        name: "connect with a token, against anonymous",
        unit: "connects/s",
        better: Better::Higher,
        reference: "anonymous",
        third: None,
        aim: ratio(0.5),
        workload: Workload::TokenConnects,
    },
    Case {
        name: "memory of an idle connection with a subscription",
        unit: "KiB",
        better: Better::Lower,
        reference: MOSQUITTO,
        third: None,
        aim: BenchTarget {
            ratio: None,
            of_third: None,
            at_most: None,
        },
        workload: Workload::IdleMemory,
    },
    Case {
        name: "memory of an idle TLS connection",
        unit: "KiB",
        better: Better::Lower,
        reference: MOSQUITTO,
        third: None,
        aim: BenchTarget {
            ratio: None,
            of_third: None,
            at_most: None,
        },
        workload: Workload::IdleTlsMemory,
    },
    Case {
        name: "additional CPU use of 10,000 idle clients",
        unit: "% of a core",
        better: Better::Lower,
        reference: MOSQUITTO,
        third: None,
        aim: at_most(1.0),
        workload: Workload::IdleCpu,
    },
    fleet("19,000 connections: memory", "MiB", |run| {
        run.memory_mib.take().map(Sample::from)
    }),
    fleet("19,000 connections: p99 latency", "µs", |run| {
        run.p99_micros.take().map(|p99| Sample::lossless(p99, true))
    }),
    fleet("19,000 connections: all back after a restart", "s", |run| {
        run.reconnect_secs.take().map(Sample::from)
    }),
    storm(
        "login storm, Mosquitto's hashes",
        Passwords::Mosquitto,
        Transport::Tcp,
    ),
    storm(
        "login storm, generated passwords",
        Passwords::Generated,
        Transport::Tcp,
    ),
    storm(
        "login storm, generated passwords, TLS",
        Passwords::Generated,
        Transport::Tls,
    ),
    Case {
        name: "login storm, argon2id",
        unit: "logins/s",
        better: Better::Higher,
        reference: "200 devices",
        third: None,
        aim: ratio(0.8),
        workload: Workload::Overload,
    },
];

/// Takes one sample. Returns `None` if the case does not apply to this contender.
pub(crate) async fn run(
    workload: Workload,
    contender: Contender,
    options: &Options,
    fleets: &mut FleetResults,
) -> BenchResult<Option<Sample>> {
    let is_latency = matches!(workload, Workload::Latency { .. });
    let length = options.length();
    match workload {
        Workload::IntoWeida { qos } if contender == Contender::Ours => {
            into_weida::rate(length, qos).await
        }
        Workload::IntoWeida { qos } => exchange::rate(contender, length, clean(qos, 1)).await,
        Workload::Exchange(exchange) => exchange::rate(contender, length, exchange).await,
        Workload::Latency { quantile } => exchange::latency(contender, length, quantile).await,
        Workload::BareConnects if contender == Contender::Reference => {
            exchange::connect_rate(broker::start_self(bare::FLAG).await, length).await
        }
        Workload::Connects | Workload::BareConnects => {
            exchange::connect_rate(broker::start(contender).await, length).await
        }
        Workload::TokenConnects if contender == Contender::Ours => {
            exchange::connect_rate(broker::gateway_with_tokens().await, length).await
        }
        Workload::TokenConnects => {
            exchange::connect_rate(broker::start(Contender::Ours).await, length).await
        }
        Workload::Fleet(result) => {
            let run = &mut fleets[usize::from(contender != Contender::Ours)];
            if run.is_none() {
                *run = Some(fleet::run(contender, options).await?);
            }
            return Ok(run.as_mut().and_then(result));
        }
        Workload::Storm(passwords, transport) => {
            storm::seconds(contender, passwords, transport, options).await
        }
        Workload::Overload => storm::overloaded_rate(contender, options).await,
        Workload::IdleMemory => idle::memory(contender, clients(options)).await,
        Workload::IdleTlsMemory => storm::idle_tls_memory(contender, options).await,
        Workload::IdleCpu => {
            idle::cpu_percent(contender, options.window * 3, clients(options)).await
        }
    }
    .map(|value| Some(Sample::lossless(value, is_latency)))
}

fn clients(options: &Options) -> usize {
    if options.is_smoke { 100 } else { 10_000 }
}
