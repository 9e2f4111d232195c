//! Status and metrics after a weida peer is killed.

use std::path::Path;
use std::time::Duration;

use weida_testkit::{
    Gateway, Process, Ready, TIMEOUT, bin, eventually_some, free_port, run_command,
};

/// A killed peer is detected after the idle timeout of 30 s. The rest is margin for a busy machine.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(75);

/// Starts `weida serve` with an identity that survives restarts.
async fn serve(folder: &Path, role: &str, url: &str) -> Process {
    Process::builder(bin("weida").unwrap())
        .args(["serve", role, "--identity"])
        .arg(folder.join(format!("peer{role}.pem")))
        .arg(url)
        .ready(Ready::Line("weida://sha256:".to_owned()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap()
}

fn address(process: &Process) -> String {
    let lines = process.stdout();
    let found = lines.into_iter().find(|line| line.starts_with("weida://"));
    found.unwrap()
}

/// This covers both a destination and a source.
#[tokio::test(flavor = "multi_thread")]
async fn killed_peer_is_detected_and_reconnected() {
    let folder = tempfile::tempdir().unwrap();
    let sink_url = format!("weida://127.0.0.1:{}/sink", free_port());
    let source_url = format!("weida://127.0.0.1:{}/md", free_port());
    let mut sink = serve(folder.path(), "--sink", &sink_url).await;
    let mut source = serve(folder.path(), "--pub", &source_url).await;
    let to = address(&sink);
    let from = address(&source);
    let admin = free_port();
    let gateway = Gateway::run(&format!(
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
[[route]]
name = "push"
from = {{ listener = "mqtt", topic = "up/#" }}
to = {{ weida = "{to}", pattern = "push" }}
[[route]]
name = "subscribe"
from = {{ weida = "{from}", pattern = "subscribe" }}
to = {{ listener = "mqtt" }}
delivery = "at-most-once"
[[acl]]
principals = ["anonymous"]
publish = ["up/#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    ))
    .await;
    let config = gateway.path("gateway.toml");
    let expect_both_routes = async |state: &str, reason: &str| {
        for route in ["push", "subscribe"] {
            let series =
                format!("weida_gateway_route_state{{route=\"{route}\",state=\"{state}\"}}");
            let reached = eventually_some(
                || async { gateway.metric(&series).await.filter(|now| *now >= 1.0) },
                DETECTION_TIMEOUT,
            )
            .await;
            assert!(reached.is_some(), "{route} is not {state}");
            let arguments = ["status", "--config", config.to_str().unwrap()];
            let (code, output, _) =
                run_command(bin("weida-gateway").unwrap(), &arguments, b"").await;
            assert_eq!(code, Some(0), "readiness does not depend on peers");
            let is_row = |line: &str| line.split_whitespace().take(2).eq([route, state]);
            assert!(output.lines().any(is_row), "{route} {state}: {output}");
            let has_reason = |line: &str| line.contains(route) && line.contains(reason);
            assert!(output.lines().any(has_reason), "{route}: {output}");
        }
    };
    expect_both_routes("idle", "").await;
    sink.kill().unwrap();
    source.kill().unwrap();
    expect_both_routes("retrying", ": the ").await;
    assert_eq!(
        gateway
            .metric("weida_gateway_peer_connections{direction=\"dialled\"}")
            .await,
        Some(0.0)
    );
    let _sink = serve(folder.path(), "--sink", &sink_url).await;
    let _source = serve(folder.path(), "--pub", &source_url).await;
    expect_both_routes("idle", "").await;
    for route in ["push", "subscribe"] {
        let series = format!("weida_gateway_route_redials_total{{route=\"{route}\"}}");
        gateway.wait_for_metric(&series, 1.0).await;
    }
}
