//! The life of the process: start order, ready, drain, exit codes (`gateway.md` 7).

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

use std::path::Path;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use weida_gateway::config::{Config, Input, load};
use weida_gateway::process::{Exit, Started, start};

const PATIENCE: Duration = Duration::from_secs(30);

fn configure(folder: &Path, weida: &str) -> Config {
    let file = folder.join("gateway.toml");
    let text = format!(
        r##"
[gateway]
data_dir = "{data}"
drain_timeout = "4s"
[[listen]]
name = "weida"
protocol = "weida"
bind = "{weida}"
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[grant]]
who = ["anonymous"]
listen = "mqtt"
publish = ["#"]
subscribe = ["#"]
[[route]]
name = "up"
from = {{ listen = "mqtt", filter = "plant/#" }}
to = {{ weida = "/mqtt", pattern = "publish" }}
delivery = "at-most-once"
[[route]]
name = "down"
from = {{ weida = "/to-mqtt", pattern = "pull" }}
to = {{ listen = "mqtt", topic = "{{topic}}" }}
[admin]
bind = "127.0.0.1:0"
"##,
        data = folder.join("data").display(),
    );
    std::fs::write(&file, text).unwrap();
    let input = Input {
        file,
        environment: Vec::new(),
        allow_overcommit: true,
        adapters: weida_gateway::registry::adapters(),
    };
    load(&input)
        .unwrap_or_else(|report| panic!("{}", report.to_text(false)))
        .0
}

async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, future).await.unwrap()
}

/// Everything is bound before ready is called, the identity is made on the first start and kept on the second, and an idle
/// drain ends with exit 0 and nothing left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_7_1_it_starts_is_ready_and_drains() {
    let folder = tempfile::tempdir().unwrap();
    let mut keys = Vec::new();
    for _ in 0..2 {
        let stop = CancellationToken::new();
        let (told, hears) = oneshot::channel::<Started>();
        let config = configure(folder.path(), "127.0.0.1:0");
        let running = start(config, stop.clone(), |started| told.send(started).unwrap());
        let watching = async {
            let started = hears.await.unwrap();
            let names: Vec<_> = started.listeners.iter().map(|it| it.protocol).collect();
            assert_eq!(names, ["weida", "mqtt"]);
            let addresses = started.listeners.iter().map(|it| it.address.ip().unwrap());
            let addresses: Vec<_> = addresses.collect();
            assert!(addresses.iter().all(|it| it.port() != 0));
            assert!(started.state.is_ready() && started.state.is_alive());
            tokio::net::TcpStream::connect(addresses[1]).await.unwrap();
            stop.cancel();
            started
        };
        let (report, started) = within(Box::pin(async { tokio::join!(running, watching) })).await;
        assert_eq!(
            (report.exit, report.exit.code()),
            (Exit::Drained, 0),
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

/// A folder that another process holds is exit 5; an address that is taken is exit 1. Nothing hangs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_3_exit_codes_name_what_is_wrong() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("data")).unwrap();
    let lock = std::fs::File::create(folder.path().join("data/lock")).unwrap();
    lock.try_lock().unwrap();
    let refuse = || async {
        let taken = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap().to_string();
        let config = configure(folder.path(), &address);
        within(start(config, CancellationToken::new(), |_| {
            panic!("not ready")
        }))
        .await
    };
    let report = refuse().await;
    assert_eq!((report.exit.code(), report.drain), (5, None), "{report:?}");
    assert!(report.reason.unwrap().contains("locked"));
    drop(lock);
    let report = refuse().await;
    assert_eq!(report.exit.code(), 1, "{report:?}");
    assert!(report.reason.unwrap().contains("weida"));
}

/// Password files that change are taken up within a minute, without anybody asking; the configuration itself is left alone.
#[tokio::test]
async fn gateway_7_4_files_are_looked_at_every_minute() {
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
    let text = text.replace("who = [\"anonymous\"]", "who = [\"user:*\"]");
    std::fs::write(&file, format!("{text}[[credential]]\nfile = \"users\"\n")).unwrap();
    let input = Input {
        file,
        environment: Vec::new(),
        allow_overcommit: true,
        adapters: weida_gateway::registry::adapters(),
    };
    let config = load(&input).unwrap_or_else(|report| panic!("{}", report.to_text(false)));
    let stop = CancellationToken::new();
    let (told, hears) = oneshot::channel::<Started>();
    let running = start(config.0, stop.clone(), |started| {
        told.send(started).unwrap()
    });
    let watching = async {
        let started = hears.await.unwrap();
        let reloads = || started.state.events().after(0, usize::MAX);
        let reloads = || {
            reloads()
                .into_iter()
                .filter(|it| it.kind == "reload")
                .count()
        };
        let minute = async || {
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(61)).await;
            tokio::time::resume();
        };
        minute().await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert_eq!(reloads(), 0, "nothing has changed");
        set("bob");
        minute().await;
        while reloads() == 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(started.state.reloads().generation(), 1);
        stop.cancel();
    };
    // Without a limit of its own: it would see those minutes too.
    let (report, ()) = tokio::join!(Box::pin(running), watching);
    assert_eq!(report.exit, Exit::Drained);
}
