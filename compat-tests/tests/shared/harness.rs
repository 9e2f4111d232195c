//! Shared fixtures for end-to-end tests: a gateway process, its commands and its metrics.

use std::path::{Path, PathBuf};
use std::time::Duration;

use weida_testkit::{Process, Ready, Signal, bin, eventually_some, free_port};

/// The time limit for one step.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns whether `WEIDA_LONG` is set, which runs the same assertions with larger workloads.
pub(crate) fn is_long() -> bool {
    std::env::var_os("WEIDA_LONG").is_some()
}

/// Prints a measurement, and appends it as a table row to the file in `WEIDA_REPORT`, if that is
/// set.
#[expect(clippy::print_stdout, reason = "the output of a test")]
pub(crate) fn report(label: &str, result: &str) {
    use std::io::Write as _;
    println!("{label}: {result}");
    let Some(rows) = std::env::var_os("WEIDA_REPORT") else {
        return;
    };
    let rows = std::fs::OpenOptions::new()
        .append(true)
        .create(true)
        .open(rows);
    writeln!(rows.unwrap(), "| {label} | {result} |").unwrap();
}

/// A gateway process and its addresses.
pub(crate) struct Gateway {
    pub(crate) process: Process,
    /// The MQTT port, or 0 without an MQTT listener.
    pub(crate) mqtt_port: u16,
    /// `weida://sha256:...@127.0.0.1:PORT`, without a path.
    pub(crate) weida: String,
    pub(crate) fingerprint: String,
    pub(crate) admin: String,
    /// Removed after the process has ended.
    _folder: Option<tempfile::TempDir>,
}

impl Gateway {
    /// Runs `quickstart` in a new folder, with ports chosen by the system.
    pub(crate) async fn quickstart(extra: &[&str]) -> Self {
        let process = Process::builder(bin("weida-gateway").unwrap())
            .args(["quickstart", "--data-dir", "data", "--json"])
            .args([
                "--mqtt",
                "127.0.0.1:0",
                "--weida",
                "127.0.0.1:0",
                "--admin",
                "127.0.0.1:0",
            ])
            .args(extra)
            .ready(Ready::Line("\"schema\"".to_owned()))
            .ready_within(TIMEOUT)
            .grace(Duration::from_secs(12))
            .spawn()
            .await
            .unwrap();
        let line = process
            .stdout()
            .into_iter()
            .find(|line| line.starts_with('{'))
            .unwrap();
        let ready: serde_json::Value = serde_json::from_str(&line).unwrap();
        let text = |key: &str| {
            ready[key]
                .as_str()
                .unwrap_or_else(|| panic!("no {key} in {line}"))
                .to_owned()
        };
        let mqtt = text("mqtt");
        Self {
            mqtt_port: mqtt.rsplit(':').next().unwrap().parse().unwrap(),
            weida: text("weida"),
            fingerprint: text("fingerprint"),
            admin: text("admin"),
            process,
            _folder: None,
        }
    }

    /// Runs the gateway with this configuration. Its listeners can bind port 0, because their
    /// addresses are read from the admin API.
    pub(crate) async fn run(configuration: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let gateway = Self::run_in(folder.path().to_owned(), configuration).await;
        Self {
            _folder: Some(folder),
            ..gateway
        }
    }

    /// Like [`run`](Self::run), but in a folder that outlives the process.
    pub(crate) async fn run_in(folder: PathBuf, configuration: &str) -> Self {
        std::fs::write(folder.join("gateway.toml"), configuration).unwrap();
        let process = Process::builder(bin("weida-gateway").unwrap())
            .args([
                "--config",
                "gateway.toml",
                "--log-format",
                "json",
                "--log",
                "info",
                "run",
            ])
            .current_dir(&folder)
            .ready(Ready::Line("ready".to_owned()))
            .ready_within(TIMEOUT)
            .grace(Duration::from_secs(12))
            .spawn()
            .await
            .unwrap();
        let admin = admin_address(configuration);
        let status = http_get(&admin, "/api/v1/status").await;
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        let bound = |protocol: &str| {
            status["listeners"]
                .as_array()
                .unwrap()
                .iter()
                .find(|listener| listener["protocol"] == protocol)
                .map(|listener| listener["address"].as_str().unwrap().to_owned())
        };
        let fingerprint = status["fingerprint"].as_str().unwrap().to_owned();
        let mqtt = bound("mqtt").map_or(0, |address| {
            address.rsplit(':').next().unwrap().parse().unwrap()
        });
        let weida = bound("weida").map_or_else(String::new, |address| {
            format!("weida://{fingerprint}@{address}")
        });
        Self {
            mqtt_port: mqtt,
            weida,
            fingerprint,
            admin,
            process,
            _folder: None,
        }
    }

    /// Returns the address of the named listener.
    pub(crate) async fn address(&self, name: &str) -> String {
        let status = http_get(&self.admin, "/api/v1/status").await;
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        let listeners = status["listeners"].as_array().unwrap();
        let found = listeners.iter().find(|listener| listener["name"] == name);
        let found = found.unwrap_or_else(|| panic!("no {name} in {status}"));
        found["address"].as_str().unwrap().to_owned()
    }

    /// Returns the value of one series, given its name and labels exactly as `/metrics` prints
    /// them.
    pub(crate) async fn metric(&self, series: &str) -> Option<f64> {
        let text = http_get(&self.admin, "/metrics").await;
        text.lines().find_map(|line| {
            line.strip_prefix(series)?
                .trim()
                .split(' ')
                .next()?
                .parse()
                .ok()
        })
    }

    /// Waits until a series has at least this value.
    pub(crate) async fn wait_for_metric(&self, series: &str, value: f64) {
        let reached = eventually_some(
            || async { self.metric(series).await.filter(|now| *now >= value) },
            TIMEOUT,
        )
        .await;
        if reached.is_none() {
            panic!("{series} is {:?}, not {value}", self.metric(series).await);
        }
    }

    /// Returns the name and labels of every series.
    pub(crate) async fn series(&self) -> std::collections::BTreeSet<String> {
        let page = http_get(&self.admin, "/metrics").await;
        let lines = page.lines().filter(|line| !line.starts_with('#'));
        let names = lines.filter_map(|line| line.rsplit_once(' '));
        names.map(|(name, _)| name.to_owned()).collect()
    }

    /// Returns the sum of all series of a metric, named without its prefix.
    pub(crate) async fn sum(&self, name: &str) -> f64 {
        sum(&http_get(&self.admin, "/metrics").await, name)
    }

    /// Asserts that every received message is counted as finished, in flight or queued.
    pub(crate) async fn assert_counters_balance(&self) {
        let text = http_get(&self.admin, "/metrics").await;
        let sum = |name: &str| sum(&text, name);
        let received = sum("route_received_total");
        let finished = sum("route_delivered_total")
            + sum("route_filtered_total")
            + sum("route_dropped_total")
            + sum("route_dead_lettered_total")
            + sum("route_requeued_total")
            + sum("route_expired_total");
        let pending = sum("route_in_flight") + sum("route_queued");
        assert!(
            (received - finished - pending).abs() < 0.5,
            "received {received}, finished {finished}, pending {pending}\n{text}"
        );
    }
}

fn sum(metrics: &str, name: &str) -> f64 {
    metrics
        .lines()
        .filter(|line| {
            line.strip_prefix("weida_gateway_")
                .and_then(|rest| rest.strip_prefix(name))
                .is_some_and(|rest| rest.starts_with('{'))
        })
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .sum()
}

fn admin_address(configuration: &str) -> String {
    // The admin address must be fixed, because it is needed to find the other ports.
    let named = configuration
        .lines()
        .skip_while(|line| line.trim() != "[admin]")
        .find_map(|line| {
            line.trim()
                .strip_prefix("bind = \"")
                .and_then(|rest| rest.strip_suffix('"'))
        });
    let address = named.expect("the configuration must set the admin address");
    assert!(
        !address.ends_with(":0"),
        "the admin port must be chosen before the start"
    );
    format!("http://{address}")
}

/// Sends a GET request on a new connection, and returns the body.
pub(crate) async fn http_get(base: &str, path: &str) -> String {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let address = base.strip_prefix("http://").unwrap();
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();
    let response = String::from_utf8(response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 200"), "{path}: {head}");
    if head
        .to_ascii_lowercase()
        .contains("transfer-encoding: chunked")
    {
        unchunk(body)
    } else {
        body.to_owned()
    }
}

fn unchunk(mut body: &str) -> String {
    let mut whole = String::new();
    while let Some((size, rest)) = body.split_once("\r\n") {
        let size = usize::from_str_radix(size.trim(), 16).unwrap();
        if size == 0 {
            break;
        }
        whole.push_str(&rest[..size]);
        body = &rest[size + 2..];
    }
    whole
}

/// Runs a command to completion, and returns its exit code, stdout and stderr.
pub(crate) async fn run_command(
    program: impl AsRef<std::ffi::OsStr>,
    arguments: &[&str],
    stdin: &[u8],
) -> (Option<i32>, String, String) {
    let mut process = Process::builder(program)
        .args(arguments)
        .spawn()
        .await
        .unwrap();
    // A command that fails may exit without reading its input.
    let _: std::io::Result<()> = process.write_stdin(stdin);
    process.close_stdin();
    let status = process
        .wait(TIMEOUT)
        .await
        .unwrap()
        .expect("the command ends");
    // Wait until the readers have drained both pipes.
    let quiet = weida_testkit::eventually(|| !process.is_running(), TIMEOUT).await;
    assert!(quiet);
    (
        status.code(),
        process.stdout().join("\n"),
        process.stderr().join("\n"),
    )
}

/// Returns the Python interpreter of the test environment.
pub(crate) fn python() -> PathBuf {
    let venv = std::env::var_os("WEIDA_VENV").map_or_else(
        || {
            let cache = std::env::var_os("XDG_CACHE_HOME").map_or_else(
                || PathBuf::from(std::env::var_os("HOME").expect("HOME is set")).join(".cache"),
                PathBuf::from,
            );
            cache.join("weida/venv")
        },
        PathBuf::from,
    );
    let python = venv.join("bin/python");
    assert!(
        python.exists(),
        "{} is missing: run compat-tests/install",
        python.display()
    );
    python
}

/// Returns the path of a script in `clients/`.
pub(crate) fn script(name: &str) -> String {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("clients")
        .join(name)
        .to_str()
        .unwrap()
        .to_owned()
}

pub(crate) fn base_config(rest: &str) -> String {
    format!(
        r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["#"]
subscribe = ["#"]
[admin]
bind = "127.0.0.1:{admin}"
{rest}
"##,
        admin = free_port()
    )
}

pub(crate) async fn wait_for_exit(gateway: &mut Gateway, within: Duration) -> Option<i32> {
    let status = gateway.process.wait(within).await.unwrap();
    status.expect("the gateway exits in time").code()
}

pub(crate) const GENERATION: &str = "weida_gateway_config_generation";

pub(crate) fn reloads_series(result: &str) -> String {
    format!("weida_gateway_reloads_total{{result=\"{result}\"}}")
}

/// Replaces the configuration file and sends SIGHUP.
pub(crate) fn reload(gateway: &mut Gateway, folder: &Path, configuration: &str) {
    std::fs::write(folder.join("gateway.toml"), configuration).unwrap();
    gateway.process.signal(Signal::Hup).unwrap();
}
