//! End-to-end tests of `weida ping` and `weida bench`.

use std::time::Duration;

use weida::TransferMeta;

use crate::cli::process::{
    ServerProcess, assert_percentiles_ordered, run, signal, stderr, stdout_json, weida,
};
use crate::common::{Server, with_timeout};

#[tokio::test]
async fn ping_counts_round_trips_over_quic_and_a_socket() {
    for server in [
        ServerProcess::start(&["--echo"], "/x").await,
        ServerProcess::unix(&["--echo"], "/x").await,
    ] {
        let arguments = ["ping", "--count", "5", "--interval", "0", "--json"];
        let output = run(&[&arguments[..], &[&server.address]].concat()).await;
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
        let report = stdout_json(&output);
        assert_eq!(report["schema"], 1);
        assert_eq!(
            (&report["sent"], &report["answered"]),
            (&5.into(), &5.into())
        );
        assert_eq!(report["errors"], serde_json::json!({}));
        assert_percentiles_ordered(&report["round_trip_us"]);
    }
}

#[tokio::test]
async fn ping_keeps_its_interval_and_prints_percentiles() {
    let server = ServerProcess::start(&["--echo"], "/x").await;
    let started = tokio::time::Instant::now();
    let arguments = ["ping", "--count", "3", "--interval", "0.2"];
    let output = run(&[&arguments[..], &[&server.address]].concat()).await;
    assert!(started.elapsed() >= Duration::from_millis(400));
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let text = String::from_utf8_lossy(&output.stdout);
    let mut lines = text.lines();
    assert_eq!(lines.next(), Some("3 sent, 3 answered"));
    let latencies = lines.next().unwrap();
    for word in ["min ", "avg ", "p50 ", "p90 ", "p99 ", "max "] {
        assert!(latencies.contains(word), "{latencies}");
    }
    assert_eq!(
        stderr(&output),
        "",
        "per-request lines are printed only on a terminal"
    );
}

#[tokio::test]
async fn ping_exit_code_reflects_the_error() {
    let server = ServerProcess::start(&["--echo"], "/x").await;
    let arguments = ["ping", "--count", "2", "--interval", "0", "--json"];
    let output = run(&[&arguments[..], &[&server.url_for_path("/y")]].concat()).await;
    assert_eq!(output.status.code(), Some(4), "{}", stderr(&output));
    let report = stdout_json(&output);
    assert_eq!(
        report["errors"],
        serde_json::json!({ "unknown_endpoint": 2 })
    );
    assert_eq!(report["answered"], 0);
    assert!(report["round_trip_us"].is_null());
    for invalid in [
        &["ping", "--count", "0", &server.address][..],
        &["ping", "--interval", "-1", &server.address],
        &["ping", "--size", "99999999999", &server.address],
        &["bench", "--in-flight", "0", &server.address],
        &["bench", "--pattern", "other", &server.address],
        &["serve", "--echo", "--discard", "weida://127.0.0.1:0/x"],
    ] {
        let output = run(invalid).await;
        assert_eq!(output.status.code(), Some(2), "{invalid:?}");
    }
}

#[tokio::test]
async fn bench_exit_code_reflects_the_error() {
    let server = ServerProcess::start(&["--echo"], "/x").await;
    let arguments = ["bench", "--seconds", "3600", "--in-flight", "1", "--json"];
    let output = run(&[&arguments[..], &[&server.url_for_path("/y")]].concat()).await;
    assert_eq!(output.status.code(), Some(4), "{}", stderr(&output));
    let report = stdout_json(&output);
    // The worker stops after 16 consecutive failures.
    assert_eq!(
        report["errors"],
        serde_json::json!({ "unknown_endpoint": 16 })
    );
    assert_eq!(report["messages"], 0);
    assert!(report["latency_us"].is_null());
}

#[tokio::test]
async fn interrupted_bench_prints_its_result() {
    let server = Server::start().await;
    let replier = server.listener.replier("/x").unwrap();
    let arguments = ["bench", "--seconds", "3600", "--json", &server.url("/x")];
    let child = weida(&arguments).spawn().unwrap();
    let echo = async || {
        let mut request = replier.accept().await.unwrap();
        let body = request.body().read_capped(1 << 20).await.unwrap();
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        reply.write_all(&body).await.unwrap();
        reply.finish().unwrap();
    };
    // The signal handler is installed before the first request.
    with_timeout(echo()).await;
    signal(&child, "INT").await;
    let serve = async {
        loop {
            echo().await;
        }
    };
    let output = tokio::select! {
        output = with_timeout(child.wait_with_output()) => output.unwrap(),
        () = serve => unreachable!(),
    };
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let report = stdout_json(&output);
    assert_eq!(report["stopped_early"], true);
    assert!(report["seconds"].as_f64().unwrap() < 1800.0);
}
