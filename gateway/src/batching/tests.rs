//! Runs the schedule in virtual time, against one worker and models of its senders and destinations.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const DELAY: Duration = Duration::from_millis(1);
const RUN: Duration = Duration::from_secs(5);
/// The time that the worker needs for each wake-up.
const WORK: Duration = Duration::from_micros(10);

/// The traffic of one route.
#[derive(Debug, Clone, Copy)]
enum Flow {
    /// Messages arrive at random, at this rate per second.
    Open(f64),
    /// The same, at a rate that changes by up to this factor in either direction, about every 100 ms.
    Uneven(f64, f64),
    /// A sender has this many messages in flight, and replaces each this long after it was handled.
    Sender(usize, Duration),
    /// A backlog goes to a destination that takes one message at a time, and answers after this long.
    Destination(Duration),
    /// Requests arrive at this interval.
    Requests(Duration),
}

#[derive(Default)]
struct Meters {
    readings: [Reading; METERS],
    has_interactive: bool,
}

impl Traffic for Meters {
    fn read(&self) -> [Reading; METERS] {
        self.readings
    }

    fn take_interactive(&mut self) -> bool {
        std::mem::take(&mut self.has_interactive)
    }
}

struct Report {
    /// For each flow.
    messages: Vec<f64>,
    /// For each flow, the messages that waited for a sleeping worker.
    delayed: Vec<u32>,
    wake_ups: f64,
}

fn simulate(flows: &[Flow], is_enabled: bool) -> Report {
    let mut rng = StdRng::seed_from_u64(1);
    let start = tokio::time::Instant::now().into_std();
    let mut schedule = Schedule::new(DELAY, start);
    let mut meters = Meters::default();
    let mut report = Report {
        messages: vec![0.0; flows.len()],
        delayed: vec![0; flows.len()],
        wake_ups: 0.0,
    };
    let mut arrivals = Vec::new();
    for (index, flow) in flows.iter().enumerate() {
        let count = match flow {
            Flow::Sender(window, _) => *window,
            Flow::Open(_) | Flow::Uneven(..) | Flow::Destination(_) | Flow::Requests(_) => 1,
        };
        arrivals.extend(std::iter::repeat_n((start, index), count));
    }
    let mut swing = 0.0;
    let mut swing_end = start;
    let mut now = start;
    while now < start + RUN {
        let wake_at = if is_enabled {
            schedule.wake_at(now, &mut meters)
        } else {
            None
        };
        assert!(wake_at.is_none_or(|at| at - now <= DELAY));
        let first = arrivals.iter().map(|(at, _)| *at).min().unwrap();
        now = wake_at.unwrap_or(now).max(first) + WORK;
        report.wake_ups += 1.0;
        if now >= swing_end {
            swing = rng.random_range(-1.0..1.0);
            swing_end = now + DELAY * rng.random_range(20..180);
        }
        for (at, index) in &mut arrivals {
            while *at <= now {
                report.messages[*index] += 1.0;
                if wake_at.is_some_and(|wake_at| *at < wake_at) {
                    report.delayed[*index] += 1;
                }
                let flow = flows[*index];
                let reading = &mut meters.readings[*index % METERS];
                reading.sent += 1;
                if !matches!(flow, Flow::Destination(_)) {
                    reading.received += 1;
                }
                meters.has_interactive |= matches!(flow, Flow::Requests(_));
                let gap = Duration::from_secs_f64(-(1.0 - rng.random::<f64>()).ln());
                *at = match flow {
                    Flow::Open(rate) => *at + gap.div_f64(rate),
                    Flow::Uneven(rate, factor) => *at + gap.div_f64(rate * factor.powf(swing)),
                    Flow::Sender(_, answer) | Flow::Destination(answer) => {
                        now + answer.mul_f64(rng.random_range(0.9..1.1))
                    }
                    Flow::Requests(interval) => *at + interval,
                };
            }
        }
    }
    report
}

#[test]
fn busy_routes_wake_up_about_once_per_delay() {
    let many_routes = [Flow::Open(100.0); 60];
    let cases: [&[Flow]; 5] = [
        &[Flow::Open(3000.0)],
        &[Flow::Open(10_000.0)],
        &[Flow::Uneven(8000.0, 3.0)],
        &[Flow::Open(6000.0), Flow::Destination(DELAY * 100)],
        &many_routes,
    ];
    for flows in cases {
        let unavoidable = RUN.div_duration_f64(DELAY);
        let without = simulate(flows, false).wake_ups;
        let with = simulate(flows, true).wake_ups;
        let saved = (without - with) / (without - unavoidable);
        assert!(saved > 0.75, "{:?}: {saved}", flows[0]);
    }
}

#[test]
fn quiet_gateway_does_not_sleep() {
    let report = simulate(&[Flow::Open(200.0)], true);
    assert!(f64::from(report.delayed[0]) < 0.001 * report.messages[0]);
}

#[test]
fn peer_that_waits_keeps_its_rate() {
    // The trials see too few answers of a peer that takes a few delays, and one more delay is the limit.
    for (micros, share) in [(300, 0.9), (1200, 0.9), (2500, 0.8), (10_000, 0.9)] {
        let answer = Duration::from_micros(micros);
        for flow in [
            Flow::Sender(1, answer),
            Flow::Sender(8, answer),
            Flow::Destination(answer),
        ] {
            for flows in [&[flow][..], &[flow, Flow::Open(8000.0)]] {
                let kept = simulate(flows, true).messages[0] / simulate(flows, false).messages[0];
                assert!(kept >= share, "{flows:?}: {kept}");
            }
        }
    }
}

#[test]
fn requests_beside_a_busy_route_do_not_wait() {
    let flows = [Flow::Requests(DELAY * 500), Flow::Open(8000.0)];
    assert_eq!(simulate(&flows, true).delayed, [0, 0]);
}
