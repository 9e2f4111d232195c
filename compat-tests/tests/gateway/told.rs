//! What status and metrics show when a weida peer is gone.

use std::path::Path;
use std::time::Duration;

use weida_testkit::{Process, Ready, bin, eventually_some, free_port};

use crate::world::{Gateway, PATIENCE, finish};

/// A peer that was killed without a word is missed after the idle timeout, 30 s; a busy machine gets as much again.
const SILENCE: Duration = Duration::from_secs(75);

/// `weida serve` at a port that stays its own from one life to the next.
async fn serve(folder: &Path, role: &str, url: &str) -> Process {
    Process::builder(bin("weida").unwrap())
        .args(["serve", role, "--identity"])
        .arg(folder.join(format!("peer{role}.pem")))
        .arg(url)
        .ready(Ready::Line("weida://sha256:".to_owned()))
        .ready_within(PATIENCE)
        .spawn()
        .await
        .unwrap()
}

fn address(process: &Process) -> String {
    let lines = process.stdout();
    let found = lines.into_iter().find(|line| line.starts_with("weida://"));
    found.unwrap()
}

/// The URL that was printed, without its key: what the next life of the process binds.
fn bind_again(address: &str) -> String {
    format!("weida://{}", address.split_once('@').unwrap().1)
}

/// A weida peer that is killed is missed by status and metrics, whether it was a destination or a source, and found again.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_rule_6_a_killed_peer_is_missed_and_found_again() {
    let folder = tempfile::tempdir().unwrap();
    let mut sink = serve(folder.path(), "--sink", "weida://127.0.0.1:0/sink").await;
    let mut source = serve(folder.path(), "--pub", "weida://127.0.0.1:0/md").await;
    let (to, from) = (address(&sink), address(&source));
    let admin = free_port();
    let gateway = Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[route]]
name = "push"
from = {{ listen = "mqtt", filter = "up/#" }}
to = {{ weida = "{to}", pattern = "push" }}
[[route]]
name = "subscribe"
from = {{ weida = "{from}", pattern = "subscribe" }}
to = {{ listen = "mqtt" }}
delivery = "at-most-once"
[[grant]]
who = ["anonymous"]
publish = ["up/#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    ))
    .await;
    let url = format!("http://127.0.0.1:{admin}");
    let both = async |state: &str, reason: &str| {
        for route in ["push", "subscribe"] {
            let series =
                format!("weida_gateway_route_state{{route=\"{route}\",state=\"{state}\"}}");
            let reached = eventually_some(
                || async { gateway.metric(&series).await.filter(|now| *now >= 1.0) },
                SILENCE,
            )
            .await;
            assert!(reached.is_some(), "{route} is not {state}");
            let arguments = ["status", "--url", &url];
            let (code, shown, _) = finish(bin("weida-gateway").unwrap(), &arguments, b"").await;
            assert_eq!(code, Some(0), "readiness does not depend on peers");
            let wanted = format!("{route} {state}{reason}");
            assert!(shown.contains(&wanted), "{wanted} is not in {shown}");
        }
    };
    both("idle", ",").await;
    sink.kill().unwrap();
    source.kill().unwrap();
    both("retrying", " (the ").await;
    assert_eq!(
        gateway
            .metric("weida_gateway_peer_connections{direction=\"dialled\"}")
            .await,
        Some(0.0)
    );
    let _sink = serve(folder.path(), "--sink", &bind_again(&to)).await;
    let _source = serve(folder.path(), "--pub", &bind_again(&from)).await;
    both("idle", ",").await;
    for route in ["push", "subscribe"] {
        let series = format!("weida_gateway_route_redials_total{{route=\"{route}\"}}");
        gateway.metric_reaches(&series, 1.0).await;
    }
}
