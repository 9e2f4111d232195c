//! The gateway under memory pressure.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use weida_testkit::gateway::base_config;
use weida_testkit::raw_mqtt::{connect, encode_string, packet, session};
use weida_testkit::{Gateway, TIMEOUT, free_port};

use crate::scenario::killed::mosquitto;

/// Many clients publish while the destination is down. The gateway stops reading before its memory
/// limit, rejects new connections, and recovers when the destination is up.
#[tokio::test(flavor = "multi_thread")]
async fn memory_pressure_stops_sources_and_then_clears() {
    const CLIENTS: usize = 40;
    const MESSAGES_PER_CLIENT: u16 = 64;
    const MIB: u64 = 1 << 20;
    let folder = tempfile::tempdir().unwrap();
    let broker = free_port();
    let configuration = base_config(&format!(
        r##"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://127.0.0.1:{broker}"
reconnect = {{ min = "10ms", max = "200ms" }}
[[route]]
name = "out"
from = {{ listener = "mqtt", topic = "plant/#", qos = 1 }}
to = {{ broker = "b" }}
overflow = "block"
buffer = {{ messages = 100000, bytes = "512MiB" }}
[limits]
memory_high = "160MiB"
memory_max = "224MiB"
"##
    ));
    let gateway = Gateway::run(&configuration).await;
    // All clients connect before the load starts, because the gateway refuses them afterwards.
    let mut streams = Vec::new();
    for client in 0..CLIENTS {
        let connect = connect(&format!("c{client}"), None);
        let (stream, code) = session(gateway.mqtt_port, &connect).await;
        assert_eq!(code, 0);
        streams.push(stream);
    }
    let mut load = tokio::task::JoinSet::new();
    for stream in streams {
        load.spawn(async move {
            let (mut reads, mut writes) = stream.into_split();
            let payload = vec![b'x'; 100_000];
            let writing = async {
                for id in 1..=MESSAGES_PER_CLIENT {
                    let body =
                        [&encode_string("plant/x")[..], &id.to_be_bytes(), &payload].concat();
                    writes.write_all(&packet(0x32, &body)).await.unwrap();
                }
            };
            let reading = async {
                let mut pubacks = vec![0; usize::from(MESSAGES_PER_CLIENT) * 4];
                reads.read_exact(&mut pubacks).await.unwrap();
            };
            tokio::join!(writing, reading);
        });
    }
    let pressure = "weida_gateway_memory_pressure";
    gateway.wait_for_metric(pressure, 2.0).await;
    tokio::time::sleep(Duration::from_secs(2)).await; // any further growth would show by now
    let full = gateway.process.resident_bytes().unwrap() / MIB;
    let (_, code) = session(gateway.mqtt_port, &connect("new", None)).await;
    assert_eq!(code, 3, "server unavailable");
    let _mosquitto = mosquitto(folder.path(), broker).await;
    while let Some(ended) = load.join_next().await {
        ended.unwrap();
    }
    // No request may make the allocator return memory meanwhile.
    let has_shrunk = || gateway.process.resident_bytes().unwrap() / MIB < full - 100;
    assert!(weida_testkit::eventually(has_shrunk, TIMEOUT).await);
    let recovered = || async { gateway.metric(pressure).await.filter(|level| *level < 0.5) };
    let recovered = weida_testkit::eventually_some(recovered, TIMEOUT).await;
    let after = gateway.process.resident_bytes().unwrap() / MIB;
    println!(
        "{} messages of 100 kB: {full} MiB at most, {after} MiB afterwards",
        CLIENTS * usize::from(MESSAGES_PER_CLIENT)
    );
    assert!(full < 320, "{full} MiB");
    assert!(
        recovered.is_some(),
        "{after} MiB after the backlog was delivered"
    );
    let (_, code) = session(gateway.mqtt_port, &connect("new", None)).await;
    assert_eq!(code, 0);
    gateway.assert_counters_balance().await;
}
