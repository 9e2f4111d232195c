//! Tests of `weida ping` and `weida bench` that depend on what happens within a second.

use tokio::io::AsyncReadExt;
use weida::TransferMeta;

use crate::cli::process::{
    ServerProcess, assert_percentiles_ordered, run, signal, stderr, stdout_json,
};
use crate::common::with_timeout;

/// Stops the server with SIGTERM and returns its stderr.
async fn stop(mut server: ServerProcess) -> String {
    signal(&server.child, "TERM").await;
    let mut output = String::new();
    let mut stderr = server.child.stderr.take().unwrap();
    with_timeout(stderr.read_to_string(&mut output))
        .await
        .unwrap();
    output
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
            let server_counts = stop(server).await;
            let expected = format!("{payloads} payloads, {bytes} bytes, 0 abandoned\n");
            assert_eq!(server_counts, expected, "{report}");
        }
    }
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
