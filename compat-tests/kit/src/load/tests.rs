//! Tests of the load generator.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use super::*;

/// A target with a fixed latency that records its calls.
#[derive(Clone)]
struct FixedLatency {
    latency: Duration,
    calls: Arc<Mutex<Vec<(u64, usize)>>>,
}

impl FixedLatency {
    fn new(latency: Duration) -> Self {
        Self {
            latency,
            calls: Arc::default(),
        }
    }
}

impl Target for FixedLatency {
    type Error = Infallible;

    async fn op(&mut self, payload: &Bytes, sequence: u64) -> Result<(), Infallible> {
        self.calls.lock().unwrap().push((sequence, payload.len()));
        tokio::time::sleep(self.latency).await;
        Ok(())
    }
}

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

#[tokio::test(start_paused = true)]
async fn closed_loop_measures_the_target_rate() {
    let target = FixedLatency::new(millis(10));
    let load = Load {
        workers: 4,
        warm_up: 3,
        length: RunLength::Operations(400),
        payload_bytes: 9,
        ..Load::closed()
    };
    let run = load.run(|_| target.clone()).await;
    assert_eq!((run.operations, run.errors), (400, 0));
    assert!((399.0..401.0).contains(&run.per_second()), "{run}");
    assert!((9..=11).contains(&run.quantile(0.99).as_millis()));
    let calls = target.calls.lock().unwrap();
    let distinct: BTreeSet<u64> = calls.iter().map(|(sequence, _)| *sequence).collect();
    assert_eq!(
        (calls.len(), distinct.len()),
        (412, 412),
        "warm-up operations have distinct numbers and are not counted"
    );
    assert!(calls.iter().all(|(_, bytes)| *bytes == 9));
}

#[tokio::test(start_paused = true)]
async fn errors_and_hangs_end_a_run_and_are_counted() {
    struct FailingTarget;
    impl Target for FailingTarget {
        type Error = &'static str;
        async fn op(&mut self, _: &Bytes, sequence: u64) -> Result<(), &'static str> {
            match sequence {
                7 => Err("refused"),
                8 => std::future::pending().await,
                _ => Ok(()),
            }
        }
    }
    let load = Load {
        workers: 3,
        warm_up: 0,
        length: RunLength::Operations(30),
        timeout: millis(900),
        ..Load::closed()
    };
    let run = load.run(|_| FailingTarget).await;
    assert_eq!(run.errors, 2);
    assert_eq!(
        run.operations,
        10 + 2 + 2,
        "worker 0 completes all its operations; the others stop at operations 7 and 8"
    );
    assert!(run.to_string().contains(" 2 failed "), "{run}");
    assert!(run.first_error.is_some());
}

#[test]
fn machine_is_detected() {
    let machine = Machine::with_commit(String::new());
    assert!(machine.cpus >= 1 && machine.memory_bytes > 0, "{machine}");
    assert_eq!(machine.release, !cfg!(debug_assertions));
}
