//! The benchmarks' load of many devices.

use weida_compat_tests::device_load::{DeviceLoad, Setup, measure};

#[tokio::test]
async fn scheduled_readings_arrive_in_every_setup() {
    let load = DeviceLoad {
        devices: 20,
        rate: 1000,
        readings: 200,
    };
    for setup in [
        Setup::Mosquitto,
        Setup::Listener,
        Setup::MosquittoBridge,
        Setup::GatewayBridge,
        Setup::RelayBridge,
    ] {
        let measurement = measure(setup, load).await;
        assert_eq!(measurement.latencies.len(), load.readings, "{setup:?}");
        assert!(!measurement.latencies[0].is_zero(), "{setup:?}");
    }
}
