//! Signals and exit codes of the gateway process.

use std::time::Duration;

use tokio::time::Instant;
use weida_testkit::{Signal, bin, eventually};

use crate::world::{Gateway, PATIENCE, ended, finish};

/// Ctrl-C drains like SIGTERM and exits 0.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_7_3_ctrl_c_drains() {
    let mut gateway = Gateway::quickstart(&[]).await;
    gateway.process.signal(Signal::Int).unwrap();
    assert_eq!(ended(&mut gateway, Duration::from_secs(10)).await, Some(0));
    let line = gateway.process.line("delivered", PATIENCE).await;
    assert!(line.is_some(), "{:?}", gateway.process.stderr());
}

/// SIGQUIT writes the state into the log, one line for the process and one for each route, and ends at once.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_7_3_sigquit_dumps_the_state_and_ends_at_once() {
    let mut gateway = Gateway::quickstart(&[]).await;
    let begun = Instant::now();
    gateway.process.signal(Signal::Quit).unwrap();
    assert_eq!(ended(&mut gateway, Duration::from_secs(5)).await, Some(4));
    assert!(begun.elapsed() < Duration::from_secs(3), "no drain");
    let dumped = |what: &str| {
        gateway
            .process
            .stderr()
            .iter()
            .any(|line| line.contains("state dump") && line.contains(what))
    };
    assert!(eventually(|| dumped("fingerprint"), PATIENCE).await);
    assert!(dumped("conservation") || dumped("difference"), "a route");
}

/// A configuration that cannot be honoured is exit 3, before anything is opened.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_3_a_bad_configuration_is_exit_3() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("gateway.toml");
    std::fs::write(&file, "[gateway]\ndata_dir = \"data\"\nnonsense = 1\n").unwrap();
    let arguments = ["--config", file.to_str().unwrap(), "run"];
    let (code, _, stderr) = finish(bin("weida-gateway").unwrap(), &arguments, b"").await;
    assert_eq!(code, Some(3), "{stderr}");
    assert!(stderr.contains("nonsense"), "{stderr}");
    assert!(!folder.path().join("data").exists());
}
