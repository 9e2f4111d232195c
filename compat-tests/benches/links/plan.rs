//! The cases, and how each is measured.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use weida_compat_tests::figures::{BenchTarget, Better, ThirdContender};
use weida_testkit::free_port;

use crate::contenders::{HubAddress, Link};
use crate::harness::{BenchResult, Case, Contender};
use crate::line::{FAR_END, Line, LineState, NEAR_END, Profile};

const CELLULAR: Profile = Profile {
    delay: Duration::from_millis(40),
    bytes_per_second: 625e3,
    loss: 0.015,
    queue_bytes: 150e3,
};
const BAD: Profile = Profile {
    loss: 0.1,
    ..CELLULAR
};
const SATELLITE: Profile = Profile {
    delay: Duration::from_millis(300),
    bytes_per_second: 250e3,
    loss: 0.0,
    ..CELLULAR
};
const NARROW: Profile = Profile {
    delay: Duration::from_millis(150),
    bytes_per_second: 8e3,
    loss: 0.0,
    queue_bytes: 16e3,
};

/// A backlog is measured until it has arrived, or for this long.
const DRAIN_LIMIT: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Measure {
    BacklogRate,
    BacklogBytes,
    TrickleBytes,
    Recovery,
}

type Workload = (Measure, Profile);

pub(crate) const CASES: &[Case<Workload>] = &[
    case("backlog, cellular", Measure::BacklogRate, CELLULAR),
    case("backlog, bad", Measure::BacklogRate, BAD),
    case("backlog, satellite", Measure::BacklogRate, SATELLITE),
    case("backlog, narrow", Measure::BacklogRate, NARROW),
    case("cost in a backlog", Measure::BacklogBytes, CELLULAR),
    case("cost at one a second", Measure::TrickleBytes, CELLULAR),
    case("recovery from 47 s", Measure::Recovery, CELLULAR),
];

const fn case(name: &'static str, measure: Measure, profile: Profile) -> Case<Workload> {
    let (unit, better, ratio, at_most) = match measure {
        Measure::BacklogRate => ("readings/s", Better::Higher, Some(1.3), None),
        Measure::BacklogBytes => ("B/reading", Better::Lower, None, Some(35.0)),
        Measure::TrickleBytes => ("B/reading", Better::Lower, None, Some(300.0)),
        Measure::Recovery => ("s", Better::Lower, None, Some(4.0)),
    };
    Case {
        name,
        unit,
        better,
        reference: "NATS leaf node",
        third: Some(ThirdContender::reference("Mosquitto's bridge")),
        aim: BenchTarget {
            ratio,
            of_third: ratio,
            at_most,
        },
        workload: (measure, profile),
    }
}

pub(crate) async fn sample(
    (measure, profile): Workload,
    contender: Contender,
    is_smoke: bool,
) -> BenchResult<f64> {
    let port = free_port();
    let state = Arc::<LineState>::default();
    let (_line, bind, host) = if is_smoke {
        (None, "127.0.0.1", "127.0.0.1")
    } else {
        (
            Some(Line::start(profile, port, Arc::clone(&state))?),
            NEAR_END,
            FAR_END,
        )
    };
    let mut link = Link::start(contender, HubAddress { bind, host, port }).await?;
    trickle_until(&mut link, 1).await?;
    // Setting up a connection takes a few more packets.
    trickle(&mut link, if is_smoke { 0 } else { 5 }).await?;
    link.arrived.reset();
    state.bytes.store(0, Relaxed);
    let mut start = Instant::now();
    match measure {
        Measure::BacklogRate | Measure::BacklogBytes => {
            let count = if is_smoke { 100 } else { 20_000 };
            link.send(count).await?;
            let _: Result<(), _> = timeout(DRAIN_LIMIT, link.arrived.wait_for(count)).await;
        }
        Measure::TrickleBytes => trickle(&mut link, 30).await?,
        Measure::Recovery => {
            state.is_down.store(true, Relaxed);
            trickle(&mut link, 47).await?;
            state.is_down.store(false, Relaxed);
            start = Instant::now();
            trickle_until(&mut link, 48).await?;
        }
    }
    let arrived = link.arrived.get() as f64;
    Ok(match measure {
        Measure::BacklogRate => arrived / start.elapsed().as_secs_f64(),
        Measure::BacklogBytes | Measure::TrickleBytes => state.bytes.load(Relaxed) as f64 / arrived,
        Measure::Recovery => start.elapsed().as_secs_f64(),
    })
}

async fn trickle(link: &mut Link, seconds: u64) -> BenchResult {
    for _ in 0..seconds {
        link.send(1).await?;
        sleep(SECOND).await;
    }
    Ok(())
}

/// Sends a reading every second until `count` have arrived.
async fn trickle_until(link: &mut Link, count: u64) -> BenchResult {
    for _ in 0..120 {
        link.send(1).await?;
        if timeout(SECOND, link.arrived.wait_for(count)).await.is_ok() {
            return Ok(());
        }
    }
    Err("the link has not worked for two minutes".into())
}
