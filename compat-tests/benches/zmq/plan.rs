//! The cases of the ZeroMQ benchmark and their performance targets.

use weida_compat_tests::figures::{BenchTarget, Better, Sample, ThirdContender};

use super::harness::{self, Contender, Options};
use super::idle;
use super::programs::{Programs, SampleParams};
use super::role::Role;
use crate::harness::BenchResult;

type Case = harness::Case<Workload>;

/// The workload of a case.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Workload {
    /// One process binds, another connects.
    Tcp {
        binds: Role,
        connects: Role,
        bytes: usize,
    },
    /// Both ends in one process, without a connection.
    Inproc { bytes: usize },
    /// The publisher's memory per idle subscriber.
    Idle,
}

const LIBZMQ: &str = "libzmq";
const ZEROMQ: Option<ThirdContender> = Some(ThirdContender::reference("zeromq crate"));

const fn case(
    name: &'static str,
    (unit, better): (&'static str, Better),
    third: Option<ThirdContender>,
    aim: (f64, Option<f64>),
    workload: Workload,
) -> Case {
    Case {
        name,
        unit,
        better,
        reference: LIBZMQ,
        third,
        aim: BenchTarget {
            ratio: Some(aim.0),
            of_third: aim.1,
            at_most: None,
        },
        workload,
    }
}

const fn push(curve: bool, bytes: usize) -> Workload {
    Workload::Tcp {
        binds: Role::Pull { curve },
        connects: Role::Push { curve },
        bytes,
    }
}

const MESSAGES: (&str, Better) = ("messages/s", Better::Higher);

/// All cases.
pub(crate) const CASES: &[Case] = &[
    case(
        "PUSH to PULL, 64 B",
        MESSAGES,
        ZEROMQ,
        (1.0, None),
        push(false, 64),
    ),
    case(
        "PUSH to PULL, 1 KiB",
        MESSAGES,
        ZEROMQ,
        (1.2, Some(1.2)),
        push(false, 1024),
    ),
    case(
        "PUSH to PULL, 64 KiB",
        MESSAGES,
        ZEROMQ,
        (1.0, Some(1.0)),
        push(false, 64 * 1024),
    ),
    case(
        "PUB to 8 SUB, 64 B",
        ("deliveries/s", Better::Higher),
        None,
        (1.2, None),
        Workload::Tcp {
            binds: Role::Pub,
            connects: Role::Sub,
            bytes: 64,
        },
    ),
    case(
        "REQ/REP round trip, 64 B, p50",
        ("µs", Better::Lower),
        ZEROMQ,
        (0.5, Some(0.9)),
        Workload::Tcp {
            binds: Role::Rep,
            connects: Role::Req,
            bytes: 64,
        },
    ),
    case(
        "PUSH to PULL inproc, 64 B",
        MESSAGES,
        None,
        (1.0, None),
        Workload::Inproc { bytes: 64 },
    ),
    case(
        "PUSH to PULL with CURVE, 1 KiB",
        MESSAGES,
        None,
        (1.0, None),
        push(true, 1024),
    ),
    case(
        "PUB memory per idle subscriber",
        ("KiB", Better::Lower),
        None,
        (1.0, None),
        Workload::Idle,
    ),
];

/// Takes one sample.
pub(crate) async fn run(
    workload: Workload,
    contender: Contender,
    programs: &Programs,
    options: &Options,
) -> BenchResult<Option<Sample>> {
    let is_latency = matches!(
        workload,
        Workload::Tcp {
            binds: Role::Rep,
            ..
        }
    );
    let params = |bytes| SampleParams {
        contender,
        bytes,
        window: options.window,
    };
    match workload {
        Workload::Tcp {
            binds,
            connects,
            bytes,
        } => programs.run_pair(params(bytes), binds, connects).await,
        Workload::Inproc { bytes } => programs.run_single(params(bytes), Role::Inproc).await,
        Workload::Idle => {
            let count = if options.is_smoke { 100 } else { 10_000 };
            idle::memory(programs, params(0), count).await
        }
    }
    .map(|value| Some(Sample::lossless(value, is_latency)))
}
