//! The cases of the gateway benchmark in which many devices publish on a schedule.

use weida_compat_tests::device_load::{DeviceLoad, Setup, count_instructions, measure};
use weida_compat_tests::figures::Sample;

use super::harness::{BenchResult, Contender, Options};

const DEVICES: usize = 500;
/// The rate at which the search for the highest one starts.
const FIRST_RATE: u32 = 4000;
/// The runs of that search. Up to 32,000 a second, they find the rate to within an eighth.
const SEARCH_STEPS: usize = 7;

/// What the gateway replaces.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Role {
    Listener,
    Bridge,
}

impl Role {
    /// Returns the programs of a contender. Only a bridge has a baseline.
    const fn setup(self, contender: Contender) -> Setup {
        match (self, contender) {
            (Self::Listener, Contender::Ours) => Setup::Listener,
            (Self::Listener, Contender::Reference | Contender::Third) => Setup::Mosquitto,
            (Self::Bridge, Contender::Ours) => Setup::GatewayBridge,
            (Self::Bridge, Contender::Reference) => Setup::MosquittoBridge,
            (Self::Bridge, Contender::Third) => Setup::RelayBridge,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Metric {
    P50,
    P99,
    CpuTime,
}

/// Returns one sample in microseconds, at `rate` readings per second.
pub(crate) async fn sample(
    contender: Contender,
    role: Role,
    rate: u32,
    metric: Metric,
    options: &Options,
) -> BenchResult<Sample> {
    let setup = role.setup(contender);
    let load = load(rate, options);
    let measurement = measure(setup, load).await;
    let arrived = measurement.latencies.len();
    if arrived == 0 {
        return Err("no reading has arrived".into());
    }
    let time = match metric {
        Metric::P50 => measurement.latencies[arrived / 2],
        Metric::P99 => measurement.latencies[arrived * 99 / 100],
        Metric::CpuTime => measurement.cpu_time.div_f64(arrived as f64),
    };
    Ok(Sample {
        value: time.as_secs_f64() * 1e6,
        arrived: Some(arrived as f64 / load.readings as f64),
    })
}

/// Returns the gateway's instructions per reading, at a rate at which valgrind sees each alone.
pub(crate) async fn instructions(role: Role) -> f64 {
    let setup = role.setup(Contender::Ours);
    let load = DeviceLoad {
        devices: 50,
        rate: 50,
        readings: 600,
    };
    count_instructions(setup, load).await
}

/// Doubles the rate until a bridge loses readings or falls behind, and then bisects.
pub(crate) async fn highest_lossless_rate(contender: Contender, options: &Options) -> f64 {
    let setup = Role::Bridge.setup(contender);
    let steps = if options.is_smoke { 1 } else { SEARCH_STEPS };
    let mut carried = 0;
    let mut failed = None;
    let mut rate = FIRST_RATE;
    for _ in 0..steps {
        let load = load(rate, options);
        let measurement = measure(setup, load).await;
        // A spool would otherwise pass at any rate, and so would devices that miss their schedule.
        let kept_up = measurement.duration <= options.window.mul_f64(1.1);
        if kept_up && measurement.latencies.len() == load.readings {
            carried = rate;
        } else {
            failed = Some(rate);
        }
        rate = failed.map_or(2 * rate, |failed| u32::midpoint(carried, failed));
    }
    f64::from(carried)
}

fn load(rate: u32, options: &Options) -> DeviceLoad {
    DeviceLoad {
        devices: if options.is_smoke { 20 } else { DEVICES },
        rate,
        readings: (options.window.as_secs_f64() * f64::from(rate)).ceil() as usize,
    }
}
