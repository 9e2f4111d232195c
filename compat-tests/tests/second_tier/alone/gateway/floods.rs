//! Clients that flood the gateway or stop reading: their cost is bounded and counted.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use weida_testkit::raw_mqtt::{connect, encode_string, packet, session};
use weida_testkit::{Gateway, TIMEOUT, bin, free_port, run_command};

#[tokio::test(flavor = "multi_thread")]
async fn drops_for_a_client_that_does_not_read_are_counted() {
    let gateway = Gateway::quickstart(&[]).await;
    let (mut non_reader, _) = session(gateway.mqtt_port, &connect("deaf", None)).await;
    for (id, qos) in [(1, 0), (2, 1)] {
        let filter = format!("big/{qos}");
        let body = [&[0, id][..], &encode_string(&filter), &[qos]].concat();
        non_reader.write_all(&packet(0x82, &body)).await.unwrap();
        let mut suback = [0; 5];
        non_reader.read_exact(&mut suback).await.unwrap();
        assert_eq!(suback[4], qos);
    }
    let (mut publisher, _) = session(gateway.mqtt_port, &connect("loud", None)).await;
    let payload = vec![b'x'; 200_000];
    for id in 1..=150_u16 {
        let qos0 = [&encode_string("big/0")[..], &payload].concat();
        let qos1 = [&encode_string("big/1")[..], &id.to_be_bytes(), &payload].concat();
        publisher.write_all(&packet(0x30, &qos0)).await.unwrap();
        publisher.write_all(&packet(0x32, &qos1)).await.unwrap();
        let mut puback = [0; 4];
        publisher.read_exact(&mut puback).await.unwrap();
    }
    for policy in ["qos0-oldest", "drop-newest"] {
        let series = format!(
            "weida_gateway_mqtt_queue_dropped_total{{listener=\"mqtt\",policy=\"{policy}\"}}"
        );
        gateway.wait_for_metric(&series, 1.0).await;
    }
    drop(non_reader);
    for gauge in ["queue_messages", "queue_bytes"] {
        let series = format!("weida_gateway_mqtt_{gauge}{{listener=\"mqtt\"}}");
        let empty = weida_testkit::eventually_some(
            || async { gateway.metric(&series).await.filter(|now| *now < 0.5) },
            TIMEOUT,
        )
        .await;
        assert!(empty.is_some(), "{series} does not return to 0");
    }
    gateway.assert_counters_balance().await;
}

/// A password hash needs 19 MiB, and at most two per core run at once.
#[tokio::test(flavor = "multi_thread")]
async fn flood_of_wrong_passwords_uses_bounded_memory() {
    const MIB: f64 = 1024.0 * 1024.0;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("passwd");
    let file = file.to_str().unwrap();
    let binary = bin("weida-gateway").unwrap();
    let set = run_command(
        &binary,
        &["passwd", "--file", file, "set", "ann"],
        b"s3cret\n",
    )
    .await;
    assert_eq!(set.0, Some(0), "{}", set.2);
    let admin = free_port();
    let gateway = Gateway::run(&format!(
        "[gateway]
data_dir = \"data\"
[[listener]]
name = \"mqtt\"
protocol = \"mqtt\"
bind = \"127.0.0.1:0\"
auth = [\"password\"]
[[credential]]
file = {file:?}
[[acl]]
principals = [\"user:*\"]
publish = [\"#\"]
subscribe = [\"#\"]
[admin]
bind = \"127.0.0.1:{admin}\"
"
    ))
    .await;
    let port = gateway.mqtt_port;
    let good = connect("good", Some(("ann", "s3cret")));
    let (_session, code) = session(port, &good).await;
    assert_eq!(code, 0, "the correct password is accepted");
    let before = gateway
        .metric("process_resident_memory_bytes")
        .await
        .unwrap();

    let mut flood = tokio::task::JoinSet::new();
    // Many more logins than can be hashed at once, but few enough to finish on a busy machine.
    // Guesses at one user would be throttled, and those at unknown users are hashed too.
    for index in 0..64 {
        let wrong = connect(
            &format!("wrong{index}"),
            Some((&format!("user{index}"), "guess")),
        );
        flood.spawn(async move { session(port, &wrong).await.1 });
    }
    while let Some(code) = flood.join_next().await {
        assert_eq!(code.unwrap(), 4, "bad user name or password");
    }
    let after = gateway
        .metric("process_resident_memory_bytes")
        .await
        .unwrap();
    let at_once = std::thread::available_parallelism().unwrap().get() * 2;
    let bound = 19.0 * MIB * f64::from(u32::try_from(at_once).unwrap()) + 48.0 * MIB;
    assert!(
        after - before < bound,
        "{} MiB more, at most {}",
        (after - before) / MIB,
        bound / MIB
    );
    tokio::time::timeout(Duration::from_secs(2), session(port, &good))
        .await
        .expect("a cached login needs no hash");
}
