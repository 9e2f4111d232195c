//! `weida ping` and `weida bench` from outside: what they count, print and end with.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::process::{Output, Stdio};
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, Command};

const PATIENCE: Duration = Duration::from_secs(30);

async fn soon<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, what)
        .await
        .expect("took too long")
}

fn weida(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_weida"));
    command
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

async fn run(arguments: &[&str]) -> Output {
    let child = weida(arguments).spawn().unwrap();
    soon(child.wait_with_output()).await.unwrap()
}

/// The only thing on stdout, as JSON.
#[track_caller]
fn result(output: &Output) -> Value {
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(text.lines().count(), 1, "{text}{}", stderr(output));
    serde_json::from_str(&text).unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// A running `weida serve`.
struct Served {
    address: String,
    child: Child,
    /// Where a socket is, for as long as it is.
    _dir: Option<tempfile::TempDir>,
}

impl Served {
    async fn on_quic(arguments: &[&str]) -> Self {
        Self::at("weida://127.0.0.1:0/x", arguments, None).await
    }

    async fn on_a_socket(arguments: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let addr = weida::UnixAddr {
            socket: dir.path().join("w.sock").to_str().unwrap().into(),
            path: "/x".into(),
        };
        Self::at(&addr.to_string(), arguments, Some(dir)).await
    }

    async fn at(url: &str, arguments: &[&str], dir: Option<tempfile::TempDir>) -> Self {
        let mut command = weida(&["serve", url]);
        let mut child = command.args(arguments).spawn().unwrap();
        let mut stdout = BufReader::new(child.stdout.take().unwrap()).lines();
        let address = soon(stdout.next_line()).await.unwrap().unwrap();
        Self {
            address,
            child,
            _dir: dir,
        }
    }

    fn other_path(&self) -> String {
        let address = self.address.strip_suffix("/x").unwrap();
        format!("{address}/y")
    }

    /// Stops it as an operator does and returns what it told.
    async fn stop(mut self) -> String {
        let pid = self.child.id().unwrap().to_string();
        let killed = Command::new("sh")
            .args(["-c", &format!("kill -TERM {pid}")])
            .status();
        assert!(killed.await.unwrap().success());
        let mut told = String::new();
        let mut stderr = self.child.stderr.take().unwrap();
        soon(stderr.read_to_string(&mut told)).await.unwrap();
        told
    }
}

#[track_caller]
fn ordered(times: &Value) {
    let at = |key: &str| {
        times[key]
            .as_f64()
            .unwrap_or_else(|| panic!("{key}: {times}"))
    };
    assert!(at("min") > 0.0, "{times}");
    let keys = ["min", "p50", "p90", "p99", "max"];
    assert!(keys.map(at).is_sorted(), "{times}");
    assert!(at("min") <= at("avg") && at("avg") <= at("max"), "{times}");
}

#[tokio::test]
async fn ping_counts_round_trips_over_quic_and_a_socket() {
    for served in [
        Served::on_quic(&["--echo"]).await,
        Served::on_a_socket(&["--echo"]).await,
    ] {
        let arguments = ["ping", "--count", "5", "--interval", "0", "--json"];
        let output = run(&[&arguments[..], &[&served.address]].concat()).await;
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
        let told = result(&output);
        assert_eq!(told["schema"], 1);
        assert_eq!((&told["sent"], &told["answered"]), (&5.into(), &5.into()));
        assert_eq!(told["errors"], serde_json::json!({}));
        ordered(&told["round_trip_us"]);
    }
}

#[tokio::test]
async fn ping_keeps_its_interval_and_prints_percentiles_for_people() {
    let served = Served::on_quic(&["--echo"]).await;
    let begun = tokio::time::Instant::now();
    let arguments = ["ping", "--count", "3", "--interval", "0.2"];
    let output = run(&[&arguments[..], &[&served.address]].concat()).await;
    assert!(begun.elapsed() >= Duration::from_millis(400));
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let text = String::from_utf8_lossy(&output.stdout);
    let mut lines = text.lines();
    assert_eq!(lines.next(), Some("3 sent, 3 answered"));
    let times = lines.next().unwrap();
    for word in ["min ", "avg ", "p50 ", "p90 ", "p99 ", "max "] {
        assert!(times.contains(word), "{times}");
    }
    assert_eq!(
        stderr(&output),
        "",
        "per-request lines are printed only on a terminal"
    );
}

#[tokio::test]
async fn cli_1_ping_ends_with_the_code_of_what_went_wrong() {
    let served = Served::on_quic(&["--echo"]).await;
    let arguments = ["ping", "--count", "2", "--interval", "0", "--json"];
    let output = run(&[&arguments[..], &[&served.other_path()]].concat()).await;
    assert_eq!(output.status.code(), Some(4), "{}", stderr(&output));
    let told = result(&output);
    assert_eq!(told["errors"], serde_json::json!({ "unknown_endpoint": 2 }));
    assert_eq!(told["answered"], 0);
    assert!(told["round_trip_us"].is_null());
    for wrong in [
        &["ping", "--count", "0", &served.address][..],
        &["ping", "--interval", "-1", &served.address],
        &["ping", "--size", "99999999999", &served.address],
        &["bench", "--in-flight", "0", &served.address],
        &["bench", "--pattern", "other", &served.address],
        &["serve", "--echo", "--discard", "weida://127.0.0.1:0/x"],
    ] {
        let output = run(wrong).await;
        assert_eq!(output.status.code(), Some(2), "{wrong:?}");
    }
}

/// A replier that never answers costs its time-out and is a loss, not a hang.
#[tokio::test]
async fn ping_counts_what_is_not_answered_in_time() {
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
        let held = replier.accept().await.unwrap();
        let answered = replier.accept().await.unwrap();
        let reply = answered
            .reply(weida::TransferMeta::default())
            .await
            .unwrap();
        reply.finish().unwrap();
        held
    };
    let (output, held) = tokio::join!(run(&arguments), soon(serve));
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let told = result(&output);
    assert_eq!((&told["sent"], &told["answered"]), (&2.into(), &1.into()));
    assert_eq!(told["errors"], serde_json::json!({ "timed_out": 1 }));
    drop(held);
}

#[tokio::test]
async fn bench_measures_requests_over_quic_and_a_socket() {
    for served in [
        Served::on_quic(&["--echo"]).await,
        Served::on_a_socket(&["--echo"]).await,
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
        let output = run(&[&arguments[..], &["--json", &served.address]].concat()).await;
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
        let told = result(&output);
        assert_eq!(told["pattern"], "request");
        let messages = told["messages"].as_u64().unwrap();
        assert!(messages >= 4, "{told}");
        assert_eq!(told["bytes"], messages * 200, "both ways");
        let seconds = told["seconds"].as_f64().unwrap();
        let rate = told["messages_per_second"].as_f64().unwrap();
        assert!((rate * seconds - messages as f64).abs() < 1.0, "{told}");
        assert_eq!(told["errors"], serde_json::json!({}));
        ordered(&told["latency_us"]);
    }
}

/// On a terminal a line tells how it goes, and is gone before the result.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn bench_has_a_live_line_on_a_terminal_and_nowhere_else() {
    let served = Served::on_quic(&["--echo"]).await;
    let arguments = ["bench", "--seconds", "1", &served.address];
    let bench = [&[env!("CARGO_BIN_EXE_weida")], &arguments[..]].concat();
    // A terminal without a width shows nothing.
    let on_a_terminal = format!("stty cols 100 rows 20; exec {}", bench.join(" "));
    let terminal = Command::new("script")
        .args(["-qec", &on_a_terminal, "/dev/null"])
        .env("TERM", "xterm")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = soon(terminal).await.unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}");
    let (shown, result) = text.rsplit_once("round trips/s").unwrap();
    let rates = shown.split("round trips/s").filter_map(|before| {
        let (_, rate) = before.trim_end().rsplit_once(' ')?;
        rate.parse::<u64>().ok()
    });
    let rates: Vec<u64> = rates.collect();
    assert!(rates.len() >= 2, "the line is updated: {text:?}");
    // It may be drawn before the first answer.
    let begun = rates.iter().position(|rate| *rate > 0);
    assert!(
        begun.is_some_and(|at| rates[at..].iter().all(|rate| *rate > 0)),
        "{rates:?}"
    );
    let (rest_of_the_line, result) = result.rsplit_once("\u{1b}[2K").unwrap();
    assert!(!rest_of_the_line.contains('\n'), "{text:?}");
    assert!(result.contains(" round trips in "), "{result:?}");

    let output = run(&arguments).await;
    assert_eq!(stderr(&output), "");
    assert!(!String::from_utf8_lossy(&output.stdout).contains("round trips/s"));
}

/// What the dialling end counts is what the other end read.
#[tokio::test]
async fn bench_measures_pushes_and_streams_and_the_sink_saw_them_all() {
    for pattern in ["push", "stream"] {
        for served in [
            Served::on_quic(&["--sink", "--discard"]).await,
            Served::on_a_socket(&["--sink", "--discard"]).await,
        ] {
            let arguments = ["bench", "--pattern", pattern, "--seconds", "1", "--json"];
            let output = run(&[&arguments[..], &[&served.address]].concat()).await;
            assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
            let told = result(&output);
            assert_eq!(
                (&told["pattern"], &told["unconfirmed"]),
                (&pattern.into(), &0.into())
            );
            let bytes = told["bytes"].as_u64().unwrap();
            let messages = told["messages"].as_u64().unwrap();
            assert_eq!(bytes, messages * told["size"].as_u64().unwrap());
            ordered(&told["latency_us"]);
            // A push is tried once before the clock starts.
            let (payloads, bytes) = match pattern {
                "push" => (messages + 1, bytes + 64),
                _ => (1, bytes),
            };
            let seen = served.stop().await;
            let expected = format!("{payloads} payloads, {bytes} bytes, 0 abandoned\n");
            assert_eq!(seen, expected, "{told}");
        }
    }
}

#[tokio::test]
async fn cli_1_bench_ends_with_the_code_of_what_went_wrong() {
    let served = Served::on_quic(&["--echo"]).await;
    let arguments = ["bench", "--seconds", "1", "--in-flight", "1", "--json"];
    let output = run(&[&arguments[..], &[&served.other_path()]].concat()).await;
    assert_eq!(output.status.code(), Some(4), "{}", stderr(&output));
    let told = result(&output);
    // It gives up on a path that refuses instead of hammering it.
    assert_eq!(
        told["errors"],
        serde_json::json!({ "unknown_endpoint": 16 })
    );
    assert_eq!(told["messages"], 0);
    assert!(told["latency_us"].is_null());
}

/// Receipts come from the transport, so a path that takes nothing would look fast.
#[tokio::test]
async fn bench_does_not_measure_pushes_that_nobody_takes() {
    let served = Served::on_quic(&["--sink", "--discard"]).await;
    let arguments = ["bench", "--pattern", "push", "--seconds", "1", "--json"];
    let output = run(&[&arguments[..], &[&served.other_path()]].concat()).await;
    assert_eq!(output.status.code(), Some(4), "{}", stderr(&output));
    assert!(output.stdout.is_empty());
}

/// Ctrl-C ends a measurement with its result.
#[tokio::test]
async fn bench_stopped_early_tells_what_it_measured() {
    let served = Served::on_quic(&["--echo"]).await;
    let arguments = ["bench", "--seconds", "60", "--json", &served.address];
    let child = weida(&arguments).spawn().unwrap();
    tokio::time::sleep(Duration::from_millis(700)).await; // some of the sixty seconds
    let pid = child.id().unwrap().to_string();
    let killed = Command::new("sh")
        .args(["-c", &format!("kill -INT {pid}")])
        .status();
    assert!(killed.await.unwrap().success());
    let output = soon(child.wait_with_output()).await.unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let told = result(&output);
    assert_eq!(told["stopped_early"], true);
    assert!(told["seconds"].as_f64().unwrap() < 30.0);
}
