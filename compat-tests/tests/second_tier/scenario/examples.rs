//! Runs the README's example programs. `cargo test --workspace` and `--examples` build them.

use std::time::Duration;

use weida_testkit::{Gateway, Process, TIMEOUT, bin, run_command};

#[tokio::test(flavor = "multi_thread")]
async fn thermostat_example_responds_to_a_reading_with_a_command() {
    let gateway = Gateway::quickstart(&[]).await;
    let thermostat = Process::builder(bin("examples/thermostat").unwrap()).arg(&gateway.weida);
    let thermostat = thermostat.spawn().await.unwrap();
    let port = gateway.mqtt_port.to_string();
    let fan = Process::builder("mosquitto_sub").args(["-p", &port, "-v", "-t", "fan/#"]);
    let fan = fan.spawn().await.unwrap();
    // A pub/sub route drops messages until both subscriptions are active, so keep publishing.
    let commanded = async {
        while fan
            .wait_for_line("fan/on 30.5", Duration::from_millis(300))
            .await
            .is_none()
        {
            run_command(
                "mosquitto_pub",
                &["-p", &port, "-t", "plant/7/temp", "-m", "30.5"],
                b"",
            )
            .await;
        }
    };
    tokio::time::timeout(TIMEOUT, commanded).await.unwrap();
    assert!(
        thermostat
            .wait_for_line("plant.7.temp 30.5", TIMEOUT)
            .await
            .is_some()
    );
}
