//! A configuration reload that fails in part.

use weida_testkit::gateway::{GENERATION, reloads_series};
use weida_testkit::{Gateway, TIMEOUT, free_port};
use weida_zmq::{Context, PushSocket};

/// A socket that a reload failed to bind is bound by a later reload, even if the configuration is
/// unchanged.
#[tokio::test(flavor = "multi_thread")]
async fn reload_retries_a_socket_that_failed_to_open() {
    let admin = free_port();
    let configuration = |max: &str| {
        format!(
            r##"
[gateway]
data_dir = "data"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[listener]]
name = "jobs"
protocol = "zmq"
bind = "ipc://run/jobs"
pattern = "pull"
auth = ["anonymous"]
max_message_bytes = "{max}"
[[route]]
name = "work"
from = {{ socket = "jobs" }}
to = {{ listener = "mqtt", topic = "jobs" }}
delivery = "at-most-once"
[[acl]]
principals = ["anonymous"]
listener = "jobs"
publish = [""]
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
subscribe = ["#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
        )
    };
    let folder = tempfile::tempdir().unwrap();
    let run = folder.path().join("run");
    std::fs::create_dir(&run).unwrap();
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &configuration("1MiB")).await;
    std::fs::remove_dir_all(&run).unwrap();
    let next = configuration("512KiB");
    gateway.reload(&next);
    gateway.wait_for_metric(GENERATION, 2.0).await;
    assert!(
        gateway
            .process
            .wait_for_line("LIF012", TIMEOUT)
            .await
            .is_some()
    );
    gateway.reload(&next);
    gateway
        .wait_for_metric(&reloads_series("unchanged"), 1.0)
        .await;

    std::fs::create_dir(&run).unwrap();
    gateway.reload(&next);
    gateway.wait_for_metric(GENERATION, 3.0).await;
    let push = PushSocket::new(&Context::new()).unwrap();
    let jobs = format!("ipc://{}", run.join("jobs").display());
    push.connect(jobs).unwrap();
    push.send("dig").await.unwrap();
    let received = r#"weida_gateway_route_received_total{route="work"}"#;
    gateway.wait_for_metric(received, 1.0).await;
    gateway.reload(&next);
    gateway
        .wait_for_metric(&reloads_series("unchanged"), 2.0)
        .await;
}
