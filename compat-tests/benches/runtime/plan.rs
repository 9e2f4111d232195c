//! The cases of the runtime benchmark and their performance targets.

use weida_compat_tests::figures::{BenchTarget, Better, ThirdContender};

use super::harness::{self, Contender, rate};
use super::{RunSize, baseline, idle, ours, released};
use crate::harness::BenchResult;

type Case = harness::Case<Workload>;

/// One MiB in bytes, for reporting stream throughput.
const MIB: f64 = (1u64 << 20) as f64;

/// The workload of a case.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Workload {
    RequestReply {
        transport: Transport,
        in_flight: usize,
    },
    Push {
        transport: Transport,
        body_bytes: usize,
    },
    Stream,
    FanOut {
        width: usize,
    },
    Connect,
    Idle,
}

/// The transport of a case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Quic,
    Unix,
}

/// The label of the implementation to compare with.
const REFERENCE: &str = "published crate";
const RAW_QUIC: Option<ThirdContender> = Some(ThirdContender::baseline("raw QUIC"));
const RAW_UNIX: Option<ThirdContender> = Some(ThirdContender::baseline("raw sockets"));

/// Creates a target from the ratio to the reference. The raw transport is only displayed.
const fn aim(ratio: Option<f64>) -> BenchTarget {
    BenchTarget {
        ratio,
        of_third: None,
        at_most: None,
    }
}

const fn requests(
    name: &'static str,
    transport: Transport,
    third: Option<ThirdContender>,
    in_flight: usize,
    aim: BenchTarget,
) -> Case {
    Case {
        name,
        unit: "requests/s",
        better: Better::Higher,
        reference: REFERENCE,
        third,
        aim,
        workload: Workload::RequestReply {
            transport,
            in_flight,
        },
    }
}

const fn pushes(
    name: &'static str,
    transport: Transport,
    third: Option<ThirdContender>,
    body_bytes: usize,
    aim: BenchTarget,
) -> Case {
    Case {
        name,
        unit: "messages/s",
        better: Better::Higher,
        reference: REFERENCE,
        third,
        aim,
        workload: Workload::Push {
            transport,
            body_bytes,
        },
    }
}

const fn fan_out(name: &'static str, width: usize) -> Case {
    Case {
        name,
        unit: "deliveries/s",
        better: Better::Higher,
        reference: REFERENCE,
        third: RAW_QUIC,
        aim: aim(Some(1.5)),
        workload: Workload::FanOut { width },
    }
}

/// All cases.
pub(crate) const CASES: &[Case] = &[
    requests(
        "request/reply 64 B, one in flight",
        Transport::Quic,
        RAW_QUIC,
        1,
        aim(Some(1.0)),
    ),
    requests(
        "request/reply 64 B, 16 in flight",
        Transport::Quic,
        RAW_QUIC,
        16,
        aim(Some(1.15)),
    ),
    requests(
        "request/reply 64 B, 256 in flight",
        Transport::Quic,
        RAW_QUIC,
        256,
        aim(None),
    ),
    pushes("push 64 B", Transport::Quic, RAW_QUIC, 64, aim(None)),
    pushes(
        "push 1 KiB",
        Transport::Quic,
        RAW_QUIC,
        1024,
        aim(Some(1.5)),
    ),
    Case {
        name: "one-way stream of 1 GiB, 256 KiB writes",
        unit: "MiB/s",
        better: Better::Higher,
        reference: REFERENCE,
        third: RAW_QUIC,
        aim: aim(Some(1.0)),
        workload: Workload::Stream,
    },
    fan_out("pub/sub 1 KiB, 8 subscribers", 8),
    fan_out("pub/sub 1 KiB, 256 subscribers", 256),
    Case {
        name: "memory of an idle connection, both ends",
        unit: "KiB",
        better: Better::Lower,
        reference: REFERENCE,
        third: RAW_QUIC,
        aim: aim(Some(0.7)),
        workload: Workload::Idle,
    },
    Case {
        name: "time to open a new connection",
        unit: "µs",
        better: Better::Lower,
        reference: REFERENCE,
        third: RAW_QUIC,
        aim: aim(Some(1.0)),
        workload: Workload::Connect,
    },
    requests(
        "Unix socket request/reply 64 B, one in flight",
        Transport::Unix,
        RAW_UNIX,
        1,
        aim(Some(1.5)),
    ),
    pushes(
        "Unix socket push 64 B",
        Transport::Unix,
        RAW_UNIX,
        64,
        aim(Some(2.0)),
    ),
];

/// Takes one sample.
pub(crate) async fn run(
    workload: Workload,
    contender: Contender,
    plan: RunSize,
) -> BenchResult<f64> {
    let length = plan.length;
    macro_rules! run {
            ($run:ident ( $($argument:expr),* )) => {
                match contender {
                    Contender::Ours => Box::pin(ours::cases::$run($($argument),*)).await,
                    Contender::Reference => Box::pin(released::cases::$run($($argument),*)).await,
                    Contender::Third => Box::pin(baseline::$run($($argument),*)).await,
                }
            };
        }
    match workload {
        Workload::RequestReply {
            transport,
            in_flight,
        } => rate(&run!(request_reply(length, transport, 64, in_flight))),
        Workload::Push {
            transport,
            body_bytes,
        } => rate(&run!(push(length, transport, body_bytes))),
        Workload::Stream => {
            let run = run!(stream(length, plan.whole_stream));
            rate(&run).map(|_| run.bytes_per_second() / MIB)
        }
        Workload::FanOut { width } => {
            let width = width.min(plan.connections);
            let run = run!(fan_out(length, 1024, width));
            rate(&run).map(|publishes| publishes * width as f64)
        }
        Workload::Connect => Ok(run!(connect(plan.window))),
        Workload::Idle => idle::measure_in_child(contender, plan.connections),
    }
}
