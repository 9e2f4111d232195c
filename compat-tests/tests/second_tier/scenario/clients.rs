//! Rejected clients, and bulk traffic over a slow link.

use std::time::Duration;

use tokio::time::Instant;
use weida_testkit::gateway::base_config;
use weida_testkit::{
    Gateway, Process, Ready, TIMEOUT, TcpRelay, eventually, eventually_some, free_port, is_long,
    run_command,
};

use crate::scenario::killed::mosquitto;

/// A denied publish or subscribe gets the protocol's error, keeps the connection open, and is
/// recorded.
#[tokio::test(flavor = "multi_thread")]
async fn denied_operations_are_rejected_and_audited() {
    let admin = free_port();
    let text = format!(
        r##"
[gateway]
data_dir = "data"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["mine/#"]
subscribe = ["mine/#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    );
    let folder = tempfile::tempdir().unwrap().keep();
    let gateway = Gateway::run_in(folder.clone(), &text).await;
    let port = gateway.mqtt_port.to_string();
    let reader = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-V", "5", "-d", "-p", &port])
        .args(["-t", "others/#", "-t", "mine/#", "-F", "got %p"])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap();
    let publish = async |topic: &str| {
        let publish = [
            "-V", "5", "-d", "-p", &port, "-q", "1", "-t", topic, "-m", topic,
        ];
        run_command("mosquitto_pub", &publish, b"").await
    };
    let (_, out, stderr) = publish("others/x").await;
    let output = format!("{out}{stderr}").to_lowercase();
    assert!(
        output.contains("not authorized") || output.contains("135"),
        "{output}"
    );
    publish("mine/x").await;
    assert!(
        reader.wait_for_line("got mine/x", TIMEOUT).await.is_some(),
        "the client is still connected"
    );
    let page = gateway.page("/api/v1/refusals").await;
    let audit = || std::fs::read_to_string(folder.join("data/audit.jsonl")).unwrap_or_default();
    for op in ["publish", "subscribe"] {
        assert!(page.contains(&format!("\"op\":\"{op}\"")), "{op}: {page}");
        let written = || audit().contains(&format!("\"op\":\"{op}\""));
        assert!(eventually(written, TIMEOUT).await, "{op}: {}", audit());
    }
    println!("2 rejections in the admin API and the audit log; the connection stayed open");
}

/// A saturated slow link is not mistaken for a dead one, in either direction.
#[tokio::test(flavor = "multi_thread")]
async fn saturated_slow_link_stays_connected() {
    let folder = tempfile::tempdir().unwrap();
    let port = free_port();
    let _mosquitto = mosquitto(folder.path(), port).await;
    let relay = TcpRelay::start(([127, 0, 0, 1], port).into(), 1).await;
    let relay = relay.unwrap();
    relay.faults(|faults| faults.bytes_per_second = Some(64 << 10));
    let text = base_config(&format!(
        r##"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://{}"
mqtt = {{ version = "5", keep_alive = "5s" }}
[[route]]
name = "bulk"
from = {{ listener = "mqtt", topic = "bulk/#", qos = 1 }}
to = {{ broker = "b" }}
"##,
        relay.addr()
    ));
    let gateway = Gateway::run(&text).await;
    let messages: u32 = if is_long() { 600 } else { 40 };
    let file = folder.path().join("bulk");
    std::fs::write(&file, vec![b'x'; 32 << 10]).unwrap();
    let gateway_port = gateway.mqtt_port.to_string();
    let bulk = [
        "-p",
        &gateway_port,
        "-q",
        "1",
        "-t",
        "bulk/x",
        "-f",
        file.to_str().unwrap(),
    ];
    let count = messages.to_string();
    let repeat = [&bulk[..], &["--repeat", &count]].concat();
    let mut publisher = Process::builder("mosquitto_pub")
        .args(repeat)
        .spawn()
        .await
        .unwrap();
    let delivered = r#"weida_gateway_route_delivered_total{route="bulk"}"#;
    let start = Instant::now();
    let all_delivered = eventually_some(
        || async {
            gateway
                .metric(delivered)
                .await
                .filter(|count| *count >= f64::from(messages))
        },
        TIMEOUT + Duration::from_secs(u64::from(messages)),
    );
    assert!(
        all_delivered.await.is_some(),
        "{:?}",
        gateway.metric(delivered).await
    );
    let ended = publisher.wait(TIMEOUT).await.unwrap().unwrap();
    assert_eq!(ended.code(), Some(0));
    let connects = r#"weida_gateway_broker_connects_total{broker="b"}"#;
    let connects = gateway.metric(connects).await;
    println!(
        "{messages} x 32 KiB in {:?} at 64 KiB/s over {connects:?} connection",
        start.elapsed()
    );
    assert_eq!(connects, Some(1.0));
    gateway.assert_counters_balance().await;
}
