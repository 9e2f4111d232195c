//! Checks memory use against an AMQP 0-9-1 broker that resets every connection.

use weida_testkit::{Gateway, TIMEOUT, TcpRelay, eventually, free_port};

/// Every connection is reset during its handshake. The 10,000 attempts are spread over many
/// brokers, because one would take minutes.
#[tokio::test(flavor = "multi_thread")]
async fn failed_connects_leak_no_memory() {
    let relay = TcpRelay::start("127.0.0.1:1".parse().unwrap(), 0)
        .await
        .unwrap();
    relay.faults(|faults| faults.refusing = true);
    let address = relay.addr();
    let admin = free_port();
    let mut text =
        format!("[gateway]\ndata_dir = \"data\"\n[admin]\nbind = \"127.0.0.1:{admin}\"\n");
    for number in 0..32 {
        text += &format!(
            r#"
[[broker]]
name = "b{number}"
protocol = "amqp091"
url = "amqp://{address}"
reconnect = {{ min = "10ms", max = "10ms" }}"#
        );
    }
    let gateway = Gateway::run(&text).await;
    let resident_after = async |dials| {
        assert!(
            eventually(|| relay.accepted() >= dials, TIMEOUT * 4).await,
            "{}",
            relay.accepted()
        );
        gateway.process.resident_bytes().unwrap() >> 20
    };
    let warm = resident_after(1000).await;
    let after = resident_after(11_000).await;
    assert!(after < warm + 32, "{warm} MiB, then {after}");
}
