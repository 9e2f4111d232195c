//! The servers that the drills share, and what an operator sees of one gateway.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep};
use weida_compat_tests::peers::rabbit::Rabbit;
use weida_testkit::{
    Gateway, GatewayBuilder, Process, Ready, TIMEOUT, free_address, free_port, http_get, mosquitto,
};

/// The longest delay and duration of an alarm. A busy machine must get to see each within it.
pub(super) const ALARM_TIMER: Duration = Duration::from_secs(15);
const SCREEN_LINES: usize = 24;
/// Prometheus needs it for the alarms whose subject is a site or a file.
const TOKEN: &str = "a-token-for-the-drills";

const DEVICES: &str = "
gateway.data_dir = 'data'
gateway.allow_inline_secrets = true
[[acl]]
principals = ['anonymous']
listener = 'devices'
publish = ['#']
subscribe = ['#']
[[listener]]
name = 'devices'
protocol = 'mqtt'
bind = '127.0.0.1:0'
auth = ['anonymous']
";

pub(super) struct Servers {
    _processes: [Process; 2],
    rabbit: OnceCell<Rabbit>,
    prometheus: SocketAddr,
    /// The admin address of each drill's gateway.
    targets: HashMap<&'static str, SocketAddr>,
    pub(super) mosquitto: u16,
    pub(super) folder: TempDir,
}

impl Servers {
    pub(super) async fn start(drills: impl Iterator<Item = &'static str>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let targets: HashMap<_, _> = drills.map(|name| (name, free_address())).collect();
        let config = json!({
            "global": { "scrape_interval": "3s", "evaluation_interval": "1s" },
            "rule_files": [concat!(env!("CARGO_MANIFEST_DIR"), "/../docker/prometheus/alerts.yml")],
            "scrape_configs": [{
                "job_name": "weida-gateway",
                "authorization": { "credentials": TOKEN },
                "static_configs": [{ "targets": Vec::from_iter(targets.values()) }],
            }],
        });
        std::fs::write(folder.path().join("prometheus.yml"), config.to_string()).unwrap();
        let prometheus = free_address();
        let process = Process::builder("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"])
            .arg(format!("--web.listen-address={prometheus}"))
            .current_dir(folder.path())
            .ready(Ready::Line("Server is ready".into()));
        let port = free_port();
        let broker = mosquitto::start(folder.path(), port, mosquitto::ANONYMOUS).await;
        Self {
            _processes: [process.spawn().await.unwrap(), broker],
            rabbit: OnceCell::new(),
            prometheus,
            targets,
            mosquitto: port,
            folder,
        }
    }

    pub(super) async fn rabbit(&self) -> &Rabbit {
        self.rabbit.get_or_init(Rabbit::start_version_4).await
    }

    pub(super) fn drill(&self, name: &'static str) -> Drill<'_> {
        Drill {
            name,
            admin: self.targets[name],
            servers: self,
        }
    }
}

pub(super) struct Drill<'a> {
    name: &'static str,
    admin: SocketAddr,
    pub(super) servers: &'a Servers,
}

/// Returns a gateway with the MQTT listener `devices`, whose table `tables` continues.
pub(super) fn gateway_at(admin: SocketAddr, tables: &str) -> GatewayBuilder {
    Gateway::builder()
        .config(&format!(
            "admin.bind = '{admin}'\nadmin.token = '{TOKEN}'{DEVICES}{tables}"
        ))
        .env("WEIDA_ALARM_TIMER", format!("{}s", ALARM_TIMER.as_secs()))
        .token(TOKEN)
        .grace(Duration::ZERO)
}

pub(super) fn broker(name: &str, url: &str, keys: &str) -> String {
    format!("[[broker]]\nname = '{name}'\nurl = '{url}'\nreconnect.max = '2s'\n{keys}\n")
}

/// Returns a route from the topic `name` of the devices to the broker `name`.
pub(super) fn route_to(name: &str, keys: &str) -> String {
    format!(
        "[[route]]\nname = '{name}'\nfrom = {{ listener = 'devices', topic = '{name}' }}
        to.broker = '{name}'\n{keys}\n"
    )
}

/// Returns a route from the broker `name` to the devices.
pub(super) fn route_from(name: &str, keys: &str) -> String {
    format!(
        "[[route]]\nname = 'from-{name}'\nfrom = {{ broker = '{name}', {keys} }}
        to.listener = 'devices'\non_unroutable = 'drop'\n"
    )
}

impl Drill<'_> {
    /// Returns the gateway that Prometheus scrapes.
    pub(super) fn gateway(&self, tables: &str) -> GatewayBuilder {
        gateway_at(self.admin, tables)
    }

    pub(super) fn mosquitto_url(&self) -> String {
        format!("mqtt://127.0.0.1:{}", self.servers.mosquitto)
    }

    /// Waits until `check` no longer returns what it has seen instead.
    pub(super) async fn until(&self, mut check: impl AsyncFnMut() -> Option<String>) {
        // A site is gone only after a minute.
        let deadline = Instant::now() + TIMEOUT + ALARM_TIMER * 2;
        while let Some(seen) = check().await {
            assert!(Instant::now() < deadline, "{}: {seen}", self.name);
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Waits until a Prometheus query for this gateway has a result, or has none.
    pub(super) async fn expect_series(&self, query: &str, is_present: bool) {
        let query = query.replace('{', &format!("{{instance='{}',", self.admin));
        let encoded = Vec::from_iter(query.bytes().map(|byte| format!("%{byte:02x}"))).concat();
        let base = format!("http://{}", self.servers.prometheus);
        self.until(async || {
            let answer = http_get(&base, &format!("/api/v1/query?query={encoded}")).await;
            (answer.contains("\"metric\"") != is_present).then(|| format!("{query}: {answer}"))
        })
        .await;
    }

    /// Waits for an alarm with this cause and remedy, and for its alert.
    pub(super) async fn expect_alarm(
        &self,
        gateway: &Gateway,
        [code, subject]: [&str; 2],
        [cause, remedy]: [&str; 2],
    ) {
        let is_expected = |alarm: &Value| {
            let has = |key: &str, text: &str| alarm[key].as_str().unwrap().contains(text);
            alarm["code"] == code
                && alarm["subject"] == subject
                && has("message", cause)
                && has("remedy", remedy)
        };
        self.until(async || {
            let status = gateway.get("status").await;
            let alarms = &status["alarms"];
            let is_raised = alarms.as_array().unwrap().iter().any(is_expected);
            (!is_raised || status["state"] != "degraded")
                .then(|| format!("no {code} for {subject}: {alarms}"))
        })
        .await;
        let alert = format!("ALERTS{{alertstate='firing',code='{code}',subject='{subject}'}}");
        self.expect_series(&format!("max_over_time({alert}[5m])"), true)
            .await;
    }

    /// Like [`expect_alarm`](Self::expect_alarm), and checks the screen and the probes.
    pub(super) async fn expect(&self, gateway: &Gateway, alarm: [&str; 2], texts: [&str; 2]) {
        let on_screen = self.until(async || {
            if !gateway.has_alarm(alarm[0], alarm[1]).await {
                return Some(format!("no {alarm:?}: {}", gateway.get("status").await));
            }
            let mut command = tokio::process::Command::from(gateway.command("status"));
            let output = command.env("COLUMNS", "80").output().await.unwrap();
            let output = String::from_utf8(output.stdout).unwrap();
            let lines = output.lines().take(SCREEN_LINES);
            let screen = Vec::from_iter(lines.flat_map(str::split_whitespace)).join(" ");
            (!texts.iter().all(|text| screen.contains(text))).then_some(output)
        });
        tokio::join!(self.expect_alarm(gateway, alarm, texts), on_screen);
        gateway.page("/livez").await;
        gateway.page("/readyz").await;
    }

    pub(super) async fn expect_healthy(&self, gateway: &Gateway) {
        self.until(async || {
            let status = gateway.get("status").await;
            let routes = status["routes"].as_array().unwrap();
            let is_healthy = status["state"] == "ready"
                && status["alarms"] == json!([])
                && routes.iter().all(|route| route["reason"].is_null());
            (!is_healthy).then(|| status.to_string())
        })
        .await;
        self.expect_series("up{} == 1", true).await;
        self.expect_series("ALERTS{alertstate='firing'}", false)
            .await;
    }
}
