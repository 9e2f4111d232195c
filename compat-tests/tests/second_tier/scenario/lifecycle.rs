//! Draining on SIGTERM.

use std::time::Duration;

use tokio::time::Instant;

use weida_testkit::{Gateway, Process, Signal, TIMEOUT};

/// Under load, the gateway exits within the drain timeout and logs one summary line.
#[tokio::test(flavor = "multi_thread")]
async fn sigterm_drains_within_the_timeout() {
    let mut gateway = Gateway::quickstart(&[]).await;
    let port = gateway.mqtt_port.to_string();
    let subscriber = Process::builder("stdbuf")
        .args([
            "-oL",
            "mosquitto_sub",
            "-V",
            "5",
            "-p",
            &port,
            "-d",
            "-t",
            "a/#",
        ])
        .spawn()
        .await
        .unwrap();
    assert!(
        subscriber
            .wait_for_line("Subscribed", TIMEOUT)
            .await
            .is_some()
    );
    let mut publisher = Process::builder("mosquitto_pub")
        .args(["-p", &port, "-t", "a/b", "-q", "1", "-l"])
        .spawn()
        .await
        .unwrap();
    for number in 0..500 {
        publisher
            .write_stdin(format!("{number}\n").as_bytes())
            .unwrap();
    }
    assert!(subscriber.wait_for_line("499", TIMEOUT).await.is_some());
    let start = Instant::now();
    gateway.process.signal(Signal::Term).unwrap();
    let status = gateway
        .process
        .wait(Duration::from_secs(10))
        .await
        .unwrap()
        .expect("the gateway exits within the bound");
    assert_eq!(status.code(), Some(0));
    // `docker stop` waits ten seconds.
    assert!(start.elapsed() < Duration::from_secs(10));
    assert!(
        gateway
            .process
            .wait_for_line("delivered", Duration::from_secs(2))
            .await
            .is_some(),
        "one summary line"
    );
}
