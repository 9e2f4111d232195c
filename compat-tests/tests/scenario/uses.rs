//! The three uses of the README, as the programs that they are. `cargo test --workspace` builds them, and so does `--examples`.

use std::time::Duration;

use weida_testkit::{Process, bin};

use crate::world::{Gateway, PATIENCE, finish};

#[tokio::test(flavor = "multi_thread")]
async fn the_example_hear_answers_a_reading_with_a_command() {
    let gateway = Gateway::quickstart(&[]).await;
    let hear = Process::builder(bin("examples/hear").unwrap()).arg(&gateway.weida);
    let hear = hear.spawn().await.unwrap();
    let port = gateway.mqtt_port.to_string();
    let fan = Process::builder("mosquitto_sub").args(["-p", &port, "-v", "-t", "fan/#"]);
    let fan = fan.spawn().await.unwrap();
    // A fan-out keeps nothing: publish until both subscriptions stand.
    let commanded = async {
        while fan
            .line("fan/on 30.5", Duration::from_millis(300))
            .await
            .is_none()
        {
            finish(
                "mosquitto_pub",
                &["-p", &port, "-t", "plant/7/temp", "-m", "30.5"],
                b"",
            )
            .await;
        }
    };
    tokio::time::timeout(PATIENCE, commanded).await.unwrap();
    assert!(hear.line("plant.7.temp 30.5", PATIENCE).await.is_some());
}
