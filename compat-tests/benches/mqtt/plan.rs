//! The cases and what each must reach.

use weida_compat_tests::figures::{Aim, Better, Third};

use super::harness::{self, Contender, Options};
use super::{bare, broker, exchange, idle, into_weida};

type Case = harness::Case<Work>;

/// What a case does.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Work {
    /// From an MQTT client to a weida subscriber; Mosquitto moves the same between two MQTT clients.
    IntoWeida { qos: u8 },
    /// From one MQTT client to others.
    Exchange(Exchange),
    /// One message at a time, from the publisher's write to the subscriber's read.
    Latency { quantile: f64 },
    /// CONNECT, CONNACK, DISCONNECT, by eight clients.
    Connects,
    /// The same, beside what the kernel alone allows.
    BareConnects,
    /// What a connection with one subscription holds.
    IdleMemory,
    /// What ten thousand of them cost, above none.
    IdleTime,
}

/// A publisher and its subscribers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Exchange {
    pub(crate) qos: u8,
    pub(crate) subscribers: usize,
    /// Whether our subscriber's session outlives the gateway. Mosquitto's and rumqttd's never outlive a power cut.
    pub(crate) session: Session,
}

/// What the subscribers' sessions are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Session {
    /// Ends with the connection.
    Clean,
    /// Is kept, and its client is there.
    Kept,
    /// Is kept, and its client is away: every message goes into its queue.
    Away,
}

const MOSQUITTO: &str = "Mosquitto";
const RUMQTTD: Option<Third> = Some(Third::peer("rumqttd"));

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
        peer: MOSQUITTO,
        third: if of_third.is_some() { RUMQTTD } else { None },
        aim: Aim {
            ratio,
            of_third,
            at_most: None,
        },
        work: Work::Exchange(exchange),
    }
}

const fn clean(qos: u8, subscribers: usize) -> Exchange {
    Exchange {
        qos,
        subscribers,
        session: Session::Clean,
    }
}

const fn kept(session: Session) -> Exchange {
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
        peer: MOSQUITTO,
        third: None,
        aim: ratio(1.0),
        work: Work::IntoWeida { qos },
    }
}

const fn latency(name: &'static str, quantile: f64, most: f64) -> Case {
    Case {
        name,
        unit: "µs",
        better: Better::Lower,
        peer: MOSQUITTO,
        third: RUMQTTD,
        aim: ratio(most),
        work: Work::Latency { quantile },
    }
}

const fn ratio(ratio: f64) -> Aim {
    Aim {
        ratio: Some(ratio),
        of_third: None,
        at_most: None,
    }
}

const fn at_most(most: f64) -> Aim {
    Aim {
        ratio: None,
        of_third: None,
        at_most: Some(most),
    }
}

/// All of them; payloads are 64 B.
pub(crate) const CASES: &[Case] = &[
    into_weida("MQTT to weida, QoS 0 (peer: MQTT to MQTT)", 0),
    into_weida("MQTT to weida, QoS 1 (peer: MQTT to MQTT)", 1),
    exchange("QoS 0, 1 to 1", clean(0, 1), Some(1.5), Some(0.8)),
    exchange("QoS 1, 1 to 1", clean(1, 1), Some(3.0), Some(0.8)),
    exchange("QoS 0, 1 to 10", clean(0, 10), Some(3.0), Some(0.8)),
    exchange("QoS 1, 1 to 10", clean(1, 10), Some(5.0), Some(0.8)),
    exchange(
        "QoS 1, durable session, client there (peer: not durable)",
        kept(Session::Kept),
        Some(1.5),
        None,
    ),
    exchange(
        "QoS 1, durable session, client away (peer: in memory)",
        kept(Session::Away),
        None,
        None,
    ),
    latency("latency, QoS 0, median", 0.5, 1.2),
    latency("latency, QoS 0, 99th percentile", 0.99, 1.5),
    Case {
        name: "connect and disconnect, 8 clients",
        unit: "connects/s",
        better: Better::Higher,
        peer: MOSQUITTO,
        third: None,
        aim: ratio(1.5),
        work: Work::Connects,
    },
    Case {
        name: "connect and disconnect, beside the limit",
        unit: "connects/s",
        better: Better::Higher,
        peer: "bare sockets",
        third: None,
        aim: Aim {
            ratio: None,
            of_third: None,
            at_most: None,
        },
        work: Work::BareConnects,
    },
    Case {
        name: "memory of an idle connection with a subscription",
        unit: "KiB",
        better: Better::Lower,
        peer: MOSQUITTO,
        third: None,
        aim: at_most(6.0),
        work: Work::IdleMemory,
    },
    Case {
        name: "10 000 idle clients, above none",
        unit: "% of a core",
        better: Better::Lower,
        peer: MOSQUITTO,
        third: None,
        aim: at_most(1.0),
        work: Work::IdleTime,
    },
];

/// One sample; `None` when this contender has no such case.
pub(crate) async fn run(
    work: Work,
    contender: Contender,
    options: &Options,
) -> Result<Option<f64>, String> {
    let length = options.length();
    match work {
        Work::IntoWeida { qos } if contender == Contender::Ours => {
            into_weida::rate(length, qos).await
        }
        Work::IntoWeida { qos } => exchange::rate(contender, length, clean(qos, 1)).await,
        Work::Exchange(exchange) => exchange::rate(contender, length, exchange).await,
        Work::Latency { quantile } => exchange::latency(contender, length, quantile).await,
        Work::BareConnects if contender == Contender::Peer => {
            exchange::connects(broker::of_our_own(bare::FLAG).await, length).await
        }
        Work::Connects | Work::BareConnects => {
            exchange::connects(broker::start(contender).await, length).await
        }
        Work::IdleMemory => idle::memory(contender, clients(options)).await,
        Work::IdleTime => idle::time(contender, options.window * 3, clients(options)).await,
    }
    .map(Some)
}

fn clients(options: &Options) -> usize {
    if options.is_smoke { 100 } else { 10_000 }
}
