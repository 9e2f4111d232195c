//! Tests of the thread that writes the log.

use std::net::TcpStream;

use crate::common::running::{BlockingGateway, MQTT, MqttStream, wait_until};

#[test]
fn unread_log_does_not_block_the_gateway() {
    let mut gateway = BlockingGateway::new(MQTT);
    // The reader of the log stops after the gateway's start, but keeps the pipe open.
    let script = r#"exec "$@" 2> >(sed /LIF001/q >&2; while kill -0 $$; do sleep 0.1; done)"#;
    let arguments = "-c gateway.toml --log-format json --log debug run".split(' ');
    gateway.start_as(|builder| {
        builder
            .wrapper(["bash", "-c", script, "bash"])
            .arguments(arguments)
    });
    let mut reader = gateway.client("reader");
    reader.send(0x82, b"\0\x01\0\0\x01t\0");
    reader.receive(0x90);
    let address = gateway.address();
    // Debug lines are not rate limited, so suppressed lines mean that the log queue is full.
    let mut client_numbers = 0..;
    wait_until(|| {
        for number in client_numbers.by_ref().take(500) {
            let mut client = MqttStream::new(TcpStream::connect(&address).unwrap());
            assert_eq!(client.connect(&format!("{number:0100}")), 0);
        }
        gateway.metric("log_suppressed_total") > 0.0
    });
    let mut writer = gateway.client("writer");
    writer.publish();
    writer.receive(0x40);
    assert!(reader.receive(0x30).ends_with(b"x"));
    drop((reader, writer));
    gateway.stop();
}

/// The process waits only half a second for its last lines, which a busy machine can exceed.
#[test]
fn log_ends_with_the_result_of_the_drain() {
    let mut gateway = BlockingGateway::run(MQTT);
    gateway.client("client").ping();
    gateway.stop();
    assert_eq!(gateway.log().last().unwrap()["code"], "LIF004");
}
