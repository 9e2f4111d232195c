//! End-to-end tests of `weida ping` and `weida bench`.

use std::process::Output;
use std::time::Duration;

use serde_json::Value;
use weida::TransferMeta;

use crate::cli::process::{ServerProcess, run, signal, stderr, weida};
use crate::common::{Server, with_timeout};

/// Parses stdout, which must be a single line of JSON.
#[track_caller]
fn stdout_json(output: &Output) -> Value {
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(text.lines().count(), 1, "{text}{}", stderr(output));
    serde_json::from_str(&text).unwrap()
}

#[track_caller]
fn assert_percentiles_ordered(latencies: &Value) {
    let value = |key: &str| {
        latencies[key]
            .as_f64()
            .unwrap_or_else(|| panic!("{key}: {latencies}"))
    };
    assert!(value("min") > 0.0, "{latencies}");
    let keys = ["min", "p50", "p90", "p99", "max"];
    assert!(keys.map(value).is_sorted(), "{latencies}");
    assert!(
        value("min") <= value("avg") && value("avg") <= value("max"),
        "{latencies}"
    );
}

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
async fn ping_counts_timeouts() {
    let runtime = weida::Runtime::new(weida::RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let replier = listener.replier("/x").unwrap();
    let identity = weida::Identity::generate().unwrap();
    let key = identity.fingerprint().unwrap();
    let addr = ([127, 0, 0, 1], 0).into();
    let binding = listener.bind_quic(addr, identity).await.unwrap();
    let url = format!("weida://{key}@{}/x", binding.local_addr());
    let arguments = [
        "ping",
        "--count",
        "2",
        "--interval",
        "0",
        "--timeout",
        "1",
        "--json",
    ];
    let arguments = [&arguments[..], &[&url]].concat();
    let serve = async {
        let unanswered = replier.accept().await.unwrap();
        let answered = replier.accept().await.unwrap();
        let reply = answered.reply(TransferMeta::default()).await.unwrap();
        reply.finish().unwrap();
        unanswered
    };
    let (output, unanswered) = tokio::join!(run(&arguments), with_timeout(serve));
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let report = stdout_json(&output);
    assert_eq!(
        (&report["sent"], &report["answered"]),
        (&2.into(), &1.into())
    );
    assert_eq!(report["errors"], serde_json::json!({ "timed_out": 1 }));
    drop(unanswered);
}

#[tokio::test]
async fn bench_measures_requests_over_quic_and_a_socket() {
    for server in [
        ServerProcess::start(&["--echo"], "/x").await,
        ServerProcess::unix(&["--echo"], "/x").await,
    ] {
        let arguments = [
            "bench",
            "--seconds",
            "1",
            "--in-flight",
            "4",
            "--size",
            "100",
        ];
        let output = run(&[&arguments[..], &["--json", &server.address]].concat()).await;
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
        let report = stdout_json(&output);
        assert_eq!(report["pattern"], "request");
        let messages = report["messages"].as_u64().unwrap();
        assert!(messages >= 4, "{report}");
        assert_eq!(
            report["bytes"],
            messages * 200,
            "counts request and reply bytes"
        );
        let seconds = report["seconds"].as_f64().unwrap();
        let rate = report["messages_per_second"].as_f64().unwrap();
        assert!((rate * seconds - messages as f64).abs() < 1.0, "{report}");
        assert_eq!(report["errors"], serde_json::json!({}));
        assert_percentiles_ordered(&report["latency_us"]);
    }
}

/// The progress line is also cleared before the result is printed.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn bench_shows_progress_only_on_a_terminal() {
    use std::process::Stdio;

    use tokio::process::Command;

    let server = ServerProcess::start(&["--echo"], "/x").await;
    let arguments = ["bench", "--seconds", "1", &server.address];
    let bench = [&[env!("CARGO_BIN_EXE_weida")], &arguments[..]].concat();
    // The progress line needs a terminal width.
    let on_a_terminal = format!("stty cols 100 rows 20; exec {}", bench.join(" "));
    let terminal = Command::new("script")
        .args(["-qec", &on_a_terminal, "/dev/null"])
        .env("TERM", "xterm")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = with_timeout(terminal).await.unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}");
    let (progress, result) = text.rsplit_once("round trips/s").unwrap();
    let rates = progress.split("round trips/s").filter_map(|before| {
        let (_, rate) = before.trim_end().rsplit_once(' ')?;
        rate.parse::<u64>().ok()
    });
    let rates: Vec<u64> = rates.collect();
    assert!(rates.len() >= 2, "the line is updated: {text:?}");
    // The line may be drawn before the first reply.
    let first_nonzero = rates.iter().position(|rate| *rate > 0);
    assert!(
        first_nonzero.is_some_and(|index| rates[index..].iter().all(|rate| *rate > 0)),
        "{rates:?}"
    );
    let (rest_of_the_line, result) = result.rsplit_once("\u{1b}[2K").unwrap();
    assert!(!rest_of_the_line.contains('\n'), "{text:?}");
    assert!(result.contains(" round trips in "), "{result:?}");

    let output = run(&arguments).await;
    assert_eq!(stderr(&output), "");
    assert!(!String::from_utf8_lossy(&output.stdout).contains("round trips/s"));
}

#[tokio::test]
async fn bench_push_and_stream_counts_match_the_sink() {
    for pattern in ["push", "stream"] {
        for server in [
            ServerProcess::start(&["--sink", "--discard"], "/x").await,
            ServerProcess::unix(&["--sink", "--discard"], "/x").await,
        ] {
            let arguments = ["bench", "--pattern", pattern, "--seconds", "1", "--json"];
            let output = run(&[&arguments[..], &[&server.address]].concat()).await;
            assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
            let report = stdout_json(&output);
            assert_eq!(
                (&report["pattern"], &report["unconfirmed"]),
                (&pattern.into(), &0.into())
            );
            let bytes = report["bytes"].as_u64().unwrap();
            let messages = report["messages"].as_u64().unwrap();
            assert_eq!(bytes, messages * report["size"].as_u64().unwrap());
            assert_percentiles_ordered(&report["latency_us"]);
            // One probe message is sent before the measurement.
            let (payloads, bytes) = match pattern {
                "push" => (messages + 1, bytes + 64),
                _ => (1, bytes),
            };
            let server_counts = server.stop().await;
            let expected = format!("{payloads} payloads, {bytes} bytes, 0 abandoned\n");
            assert_eq!(server_counts, expected, "{report}");
        }
    }
}

#[tokio::test]
async fn bench_exit_code_reflects_the_error() {
    let server = ServerProcess::start(&["--echo"], "/x").await;
    let arguments = ["bench", "--seconds", "1", "--in-flight", "1", "--json"];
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

/// Transport receipts arrive even for rejected pushes, which would otherwise look fast.
#[tokio::test]
async fn bench_push_fails_on_unknown_endpoint() {
    let server = ServerProcess::start(&["--sink", "--discard"], "/x").await;
    let arguments = ["bench", "--pattern", "push", "--seconds", "1", "--json"];
    let output = run(&[&arguments[..], &[&server.url_for_path("/y")]].concat()).await;
    assert_eq!(output.status.code(), Some(4), "{}", stderr(&output));
    assert!(output.stdout.is_empty());
}

#[tokio::test]
async fn interrupted_bench_prints_its_result() {
    let server = Server::start().await;
    let replier = server.listener.replier("/x").unwrap();
    let arguments = ["bench", "--seconds", "60", "--json", &server.url("/x")];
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
    assert!(report["seconds"].as_f64().unwrap() < 30.0);
}
