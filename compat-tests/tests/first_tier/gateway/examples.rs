//! Runs the example programs. `cargo test --workspace` builds them; before a run with
//! `--test first_tier` alone, use `cargo build --workspace --examples`.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use weida_testkit::gateway::base_config;
use weida_testkit::{Gateway, Process, TIMEOUT, bin, free_address};

#[tokio::test(flavor = "multi_thread")]
async fn peers_and_refuse_examples_run_to_completion() {
    for (name, expected) in [
        ("examples/peers", "reply: HELLO"),
        ("examples/refuse", "not allowed"),
    ] {
        let mut example = Process::builder(bin(name).unwrap()).spawn().await.unwrap();
        assert!(
            example.wait_for_line(expected, TIMEOUT).await.is_some(),
            "{name}"
        );
        let ended = example.wait(TIMEOUT).await.unwrap();
        assert!(ended.is_some_and(|status| status.success()), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn example_bridges_both_ports_of_rumqttd() {
    let received = crate::gateway::example::run().await.unwrap();
    assert_eq!(received, ["plant.7.temp 21.5", "valves/7 open"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn receiver_of_the_guide_gets_a_message_and_the_device_is_acknowledged() {
    let identity = weida::Identity::generate().unwrap();
    let address = free_address().to_string();
    let gateway = Gateway::run(&base_config(&format!(
        "[[route]]\nname = 'readings'\nfrom = {{ listener = 'mqtt', topic = '#' }}
         to = {{ weida = 'weida://{}@{address}/readings' }}",
        identity.fingerprint().unwrap()
    )))
    .await;
    gateway.write("receiver.pem", &identity.to_pem().unwrap());
    let receiver = Process::builder(bin("examples/receiver").unwrap())
        .args([&gateway.fingerprint, &address])
        .current_dir(gateway.path(""));
    let receiver = receiver.spawn().await.unwrap();

    let mut device = TcpStream::connect(gateway.mqtt_address()).await.unwrap();
    let connect_and_publish =
        b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01d\x32\x0e\0\x06v1.0/t\0\x0121.5";
    device.write_all(connect_and_publish).await.unwrap();
    let connack_and_puback = tokio::time::timeout(TIMEOUT, device.read_u64())
        .await
        .unwrap();
    assert_eq!(connack_and_puback.unwrap(), 0x2002_0000_4002_0001);
    let line = receiver.wait_for_line("21.5", TIMEOUT).await;
    assert_eq!(line.unwrap(), "v1.0/t from anonymous: 21.5");

    let example = include_str!("../../../../weida/runtime/examples/receiver.rs");
    let code = &example[example.find("use ").unwrap()..example.find("#[expect").unwrap()];
    assert!(include_str!("../../../../docs/rust-receiver.md").contains(code));
}
