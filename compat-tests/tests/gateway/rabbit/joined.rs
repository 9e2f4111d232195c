//! An AMQP 0-9-1 broker that resets every connection.

use weida_testkit::{TcpRelay, eventually, free_port};

use crate::world::{Gateway, PATIENCE};

/// Each dial is reset in its handshake. Many brokers share the ten thousand, which would take minutes for one.
#[tokio::test(flavor = "multi_thread")]
async fn amqp_20_08_failed_dials_leave_nothing_behind() {
    let relay = TcpRelay::start("127.0.0.1:1".parse().unwrap(), 0)
        .await
        .unwrap();
    relay.faults(|it| it.refusing = true);
    let (at, admin) = (relay.addr(), free_port());
    let mut text =
        format!("[gateway]\ndata_dir = \"data\"\n[admin]\nbind = \"127.0.0.1:{admin}\"\n");
    for number in 0..32 {
        text += &format!(
            r#"
[[broker]]
name = "b{number}"
protocol = "amqp091"
url = "amqp://{at}"
reconnect = {{ min = "10ms", max = "10ms" }}"#
        );
    }
    let gateway = Gateway::run(&text).await;
    let resident_after = async |dials| {
        assert!(
            eventually(|| relay.accepted() >= dials, PATIENCE * 4).await,
            "{}",
            relay.accepted()
        );
        gateway.process.resident_bytes().unwrap() >> 20
    };
    let (warm, then) = (resident_after(1000).await, resident_after(11_000).await);
    assert!(then < warm + 32, "{warm} MiB, then {then}");
}
