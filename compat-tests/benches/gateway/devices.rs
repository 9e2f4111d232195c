//! The cases of the gateway benchmark in which many devices publish on a schedule.

use weida_compat_tests::device_load::{DeviceLoad, Setup, measure};

use super::harness::Options;

const DEVICES: usize = 500;

/// What the gateway replaces.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Role {
    Listener,
    Bridge,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Metric {
    P50,
    P99,
    CpuTime,
}

/// Returns one sample in microseconds, at `rate` readings per second.
pub(crate) async fn sample(
    use_gateway: bool,
    role: Role,
    rate: u32,
    metric: Metric,
    options: &Options,
) -> f64 {
    let setup = match (role, use_gateway) {
        (Role::Listener, true) => Setup::Listener,
        (Role::Listener, false) => Setup::Mosquitto,
        (Role::Bridge, true) => Setup::GatewayBridge,
        (Role::Bridge, false) => Setup::MosquittoBridge,
    };
    let readings = (options.window.as_secs_f64() * f64::from(rate)).ceil() as usize;
    let load = DeviceLoad {
        devices: if options.is_smoke { 20 } else { DEVICES },
        rate,
        readings,
    };
    let measurement = measure(setup, load).await;
    let time = match metric {
        Metric::P50 => measurement.latencies[readings / 2],
        Metric::P99 => measurement.latencies[readings * 99 / 100],
        Metric::CpuTime => measurement.cpu_time.div_f64(readings as f64),
    };
    time.as_secs_f64() * 1e6
}
