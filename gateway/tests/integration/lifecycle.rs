//! Tests of the gateway's lifecycle: startup, readiness, draining and exit codes.

use std::path::Path;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use weida_engine::config::Time;
use weida_gateway::cli::Exit;
use weida_gateway::config::{Config, ConfigInput, load};
use weida_gateway::process::{ExitStatus, Started};
use weida_gateway::start;
use weida_testkit::{TIMEOUT, skip_time, wait_until};

fn configure(folder: &Path, weida: &str) -> Config {
    let file = folder.join("gateway.toml");
    let text = format!(
        r##"
[gateway]
data_dir = "{data}"
drain_timeout = "1h"
[[listener]]
name = "weida"
protocol = "weida"
bind = "{weida}"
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
[[route]]
name = "up"
from = {{ listener = "mqtt", topic = "plant/#" }}
to = {{ weida = "/mqtt", pattern = "publish" }}
delivery = "at-most-once"
[[route]]
name = "down"
from = {{ weida = "/to-mqtt", pattern = "pull" }}
to = {{ listener = "mqtt", topic = "{{topic}}" }}
[admin]
bind = "127.0.0.1:0"
"##,
        data = folder.join("data").display(),
    );
    std::fs::write(&file, text).unwrap();
    let input = ConfigInput {
        file,
        environment: Vec::new(),
        allow_overcommit: true,
        adapters: weida_gateway::registry::adapters(),
    };
    load(&input)
        .unwrap_or_else(|report| panic!("{}", report.to_text(false)))
        .0
}

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.unwrap()
}

/// All listeners are bound before the gateway is ready. The identity is created on the first start
/// and reused on the second. An idle drain exits with 0.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_starts_becomes_ready_and_drains() {
    let folder = tempfile::tempdir().unwrap();
    let mut keys = Vec::new();
    for _ in 0..2 {
        let stop = CancellationToken::new();
        let (started_tx, started_rx) = oneshot::channel::<Started>();
        let config = configure(folder.path(), "127.0.0.1:0");
        let running = start(config, stop.clone(), |started| {
            started_tx.send(started).unwrap()
        });
        let watching = async {
            let started = started_rx.await.unwrap();
            let names: Vec<_> = started
                .listeners
                .iter()
                .map(|listener| listener.protocol)
                .collect();
            assert_eq!(names, ["weida", "mqtt"]);
            let addresses = started
                .listeners
                .iter()
                .map(|listener| listener.address.ip().unwrap());
            let addresses: Vec<_> = addresses.collect();
            assert!(addresses.iter().all(|address| address.port() != 0));
            assert!(started.state.is_ready() && started.state.is_alive());
            tokio::net::TcpStream::connect(addresses[1]).await.unwrap();
            stop.cancel();
            started
        };
        let (report, started) =
            with_timeout(Box::pin(async { tokio::join!(running, watching) })).await;
        assert_eq!(
            (report.exit, Exit::from(report.exit).code()),
            (ExitStatus::Drained, 0),
            "{report:?}"
        );
        let drain = report.drain.unwrap();
        assert!(drain.is_complete());
        assert_eq!(
            drain.to_string(),
            "delivered 0, settled 0, spooled 0, requeued 0, dropped 0, unsettled 0"
        );
        assert!(started.state.is_draining());
        keys.push(started.fingerprint);
    }
    assert_eq!(keys[0], keys[1]);
}

/// A locked data directory exits with 5, and an address in use with 1.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_failures_have_distinct_exit_codes() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("data")).unwrap();
    let lock = std::fs::File::create(folder.path().join("data/lock")).unwrap();
    lock.try_lock().unwrap();
    let start_on_used_port = || async {
        let taken = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap().to_string();
        let config = configure(folder.path(), &address);
        with_timeout(start(config, CancellationToken::new(), |_| {
            panic!("not ready")
        }))
        .await
    };
    let report = start_on_used_port().await;
    assert_eq!(
        (Exit::from(report.exit).code(), report.drain),
        (5, None),
        "{report:?}"
    );
    assert!(report.reason.unwrap().contains("locked"));
    lock.unlock().unwrap();
    let report = start_on_used_port().await;
    assert_eq!(Exit::from(report.exit).code(), 1, "{report:?}");
    assert!(report.reason.unwrap().contains("weida"));
}

/// Changed password files are reloaded automatically, without a new configuration generation.
#[tokio::test]
async fn password_files_are_polled_every_minute() {
    let folder = tempfile::tempdir().unwrap();
    let users = folder.path().join("users");
    let set = |name: &str| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_weida-gateway"));
        let file = users.to_str().unwrap();
        let command = command.args(["passwd", "--file", file, "set", name]);
        let mut child = command.stdin(std::process::Stdio::piped()).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        std::io::Write::write_all(&mut stdin, b"sesame sesame").unwrap();
        drop(stdin);
        assert!(child.wait().unwrap().success());
    };
    set("alice");
    configure(folder.path(), "127.0.0.1:0");
    let file = folder.path().join("gateway.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    let text = text.replace("auth = [\"anonymous\"]", "auth = [\"password\"]");
    let text = text.replace("principals = [\"anonymous\"]", "principals = [\"user:*\"]");
    std::fs::write(&file, format!("{text}[[credential]]\nfile = \"users\"\n")).unwrap();
    let input = ConfigInput {
        file,
        environment: Vec::new(),
        allow_overcommit: true,
        adapters: weida_gateway::registry::adapters(),
    };
    let config = load(&input).unwrap_or_else(|report| panic!("{}", report.to_text(false)));
    let stop = CancellationToken::new();
    let (started_tx, started_rx) = oneshot::channel::<Started>();
    let running = start(config.0, stop.clone(), |started| {
        started_tx.send(started).unwrap()
    });
    let watching = async {
        let started = started_rx.await.unwrap();
        let reloads = || started.state.events().after(0, usize::MAX);
        let reloads = || {
            reloads()
                .into_iter()
                .filter(|event| event.kind == "reload")
                .count()
        };
        let advance_one_minute = || skip_time(Duration::from_secs(61));
        advance_one_minute().await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert_eq!(reloads(), 0, "nothing has changed");
        set("bob");
        advance_one_minute().await;
        assert!(weida_testkit::eventually(|| reloads() > 0, TIMEOUT).await);
        assert_eq!(started.state.reloads().generation(), 1);
        stop.cancel();
    };
    // No timeout here, because advancing the clock would trigger it.
    let (report, ()) = tokio::join!(Box::pin(running), watching);
    assert_eq!(report.exit, ExitStatus::Drained);
}

#[tokio::test]
async fn listeners_stay_open_during_the_drain_delay() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = configure(folder.path(), "127.0.0.1:0");
    config.gateway.drain_delay = Time::new(60_000);
    let delay = config.gateway.drain_delay.get();
    let stop = CancellationToken::new();
    let (started_tx, started_rx) = oneshot::channel();
    let running = start(config, stop.clone(), |started| {
        started_tx.send(started).unwrap();
    });
    let watching = async {
        let started: Started = started_rx.await.unwrap();
        stop.cancel();
        wait_until(|| started.state.is_draining()).await;
        // Without the delay, the listener would close in this time.
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!(!started.state.is_ready());
        let address = started.listeners[1].address.ip().unwrap();
        tokio::net::TcpStream::connect(address).await.unwrap();
        skip_time(delay).await;
    };
    let both = Box::pin(async { tokio::join!(running, watching) });
    let (report, ()) = tokio::time::timeout(delay + TIMEOUT, both).await.unwrap();
    assert_eq!(report.exit, ExitStatus::Drained);
    assert!(report.drain.unwrap().took >= delay);
}
