//! The cases, what each must reach, and who runs them.

use weida_compat_tests::figures::{Aim, Better, Third};

use super::harness::{self, Contender, rate};
use super::{Plan, idle, limit, ours, published};

type Case = harness::Case<Work>;

/// Bytes of a MiB, for rates of streams.
const MIB: f64 = (1u64 << 20) as f64;

/// What a case does.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Work {
    RequestReply { over: Over, in_flight: usize },
    Push { over: Over, body_bytes: usize },
    Stream,
    FanOut { width: usize },
    Connect,
    Idle,
}

/// Which transport.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Over {
    Quic,
    Unix,
}

/// Whom ours is compared with.
const PEER: &str = "published crate";
const RAW_QUIC: Option<Third> = Some(Third::limit("raw QUIC"));
const RAW_UNIX: Option<Third> = Some(Third::limit("raw sockets"));

/// An aim in hundredths, so that the table reads as it was asked for.
const fn aim(ratio: Option<f64>, of_third: Option<f64>) -> Aim {
    Aim {
        ratio,
        of_third,
        at_most: None,
    }
}

const fn requests(
    name: &'static str,
    over: Over,
    third: Option<Third>,
    in_flight: usize,
    aim: Aim,
) -> Case {
    Case {
        name,
        unit: "requests/s",
        better: Better::Higher,
        peer: PEER,
        third,
        aim,
        work: Work::RequestReply { over, in_flight },
    }
}

const fn pushes(
    name: &'static str,
    over: Over,
    third: Option<Third>,
    body_bytes: usize,
    aim: Aim,
) -> Case {
    Case {
        name,
        unit: "messages/s",
        better: Better::Higher,
        peer: PEER,
        third,
        aim,
        work: Work::Push { over, body_bytes },
    }
}

const fn fan_out(name: &'static str, width: usize) -> Case {
    Case {
        name,
        unit: "copies/s",
        better: Better::Higher,
        peer: PEER,
        third: RAW_QUIC,
        aim: aim(Some(1.5), None),
        work: Work::FanOut { width },
    }
}

/// All of them.
pub(crate) const CASES: &[Case] = &[
    requests(
        "request/reply 64 B, one in flight",
        Over::Quic,
        RAW_QUIC,
        1,
        aim(Some(1.0), Some(0.9)),
    ),
    requests(
        "request/reply 64 B, 16 in flight",
        Over::Quic,
        RAW_QUIC,
        16,
        aim(Some(1.15), Some(0.9)),
    ),
    requests(
        "request/reply 64 B, 256 in flight",
        Over::Quic,
        RAW_QUIC,
        256,
        aim(None, Some(0.9)),
    ),
    pushes("push 64 B", Over::Quic, RAW_QUIC, 64, aim(None, Some(0.8))),
    pushes(
        "push 1 KiB",
        Over::Quic,
        RAW_QUIC,
        1024,
        aim(Some(1.5), None),
    ),
    Case {
        name: "one-way stream of 1 GiB, 256 KiB writes",
        unit: "MiB/s",
        better: Better::Higher,
        peer: PEER,
        third: RAW_QUIC,
        aim: aim(Some(1.0), Some(0.95)),
        work: Work::Stream,
    },
    fan_out("pub/sub 1 KiB to 8", 8),
    fan_out("pub/sub 1 KiB to 256", 256),
    Case {
        name: "memory of an idle connection, both ends",
        unit: "KiB",
        better: Better::Lower,
        peer: PEER,
        third: RAW_QUIC,
        aim: aim(Some(0.7), None),
        work: Work::Idle,
    },
    Case {
        name: "cold connect",
        unit: "µs",
        better: Better::Lower,
        peer: PEER,
        third: RAW_QUIC,
        aim: aim(Some(1.0), None),
        work: Work::Connect,
    },
    requests(
        "unix request/reply 64 B, one in flight",
        Over::Unix,
        RAW_UNIX,
        1,
        aim(Some(1.5), None),
    ),
    pushes(
        "unix push 64 B",
        Over::Unix,
        RAW_UNIX,
        64,
        aim(Some(2.0), None),
    ),
];

/// One sample.
pub(crate) async fn run(work: Work, contender: Contender, plan: Plan) -> Result<f64, String> {
    let length = plan.length;
    macro_rules! run {
            ($run:ident ( $($argument:expr),* )) => {
                match contender {
                    Contender::Ours => Box::pin(ours::cases::$run($($argument),*)).await,
                    Contender::Peer => Box::pin(published::cases::$run($($argument),*)).await,
                    Contender::Third => Box::pin(limit::$run($($argument),*)).await,
                }
            };
        }
    match work {
        Work::RequestReply { over, in_flight } => {
            rate(&run!(request_reply(length, over, 64, in_flight)))
        }
        Work::Push { over, body_bytes } => rate(&run!(push(length, over, body_bytes))),
        Work::Stream => {
            let run = run!(stream(length, plan.whole_stream));
            rate(&run).map(|_| run.bytes_per_second() / MIB)
        }
        Work::FanOut { width } => {
            let width = width.min(plan.wide);
            let run = run!(fan_out(length, 1024, width));
            rate(&run).map(|publishes| publishes * width as f64)
        }
        Work::Connect => Ok(run!(connect(plan.window))),
        Work::Idle => idle::in_a_process(contender, plan.wide),
    }
}
