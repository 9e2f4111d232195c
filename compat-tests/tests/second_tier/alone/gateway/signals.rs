//! How quickly a signal ends the gateway process.

use std::time::Duration;

use tokio::time::Instant;
use weida_testkit::{Gateway, Signal, TIMEOUT, eventually};

/// The dump has one log line for the process and one for each route.
#[tokio::test(flavor = "multi_thread")]
async fn sigquit_dumps_the_state_and_exits_immediately() {
    let mut gateway = Gateway::quickstart(&[]).await;
    let start = Instant::now();
    gateway.process.signal(Signal::Quit).unwrap();
    assert_eq!(gateway.wait_for_exit(Duration::from_secs(5)).await, Some(4));
    assert!(start.elapsed() < Duration::from_secs(3), "no drain");
    let dumped = |text: &str| {
        gateway
            .process
            .stderr()
            .iter()
            .any(|line| line.contains("state dump") && line.contains(text))
    };
    assert!(eventually(|| dumped("fingerprint"), TIMEOUT).await);
    let has_route = || dumped("conservation") || dumped("difference");
    assert!(eventually(has_route, TIMEOUT).await, "a route");
}

/// The process waits only half a second for its last log lines, which a busy machine can exceed.
#[tokio::test(flavor = "multi_thread")]
async fn sigint_drains_and_logs_the_result() {
    let mut gateway = Gateway::quickstart(&[]).await;
    gateway.process.signal(Signal::Int).unwrap();
    assert_eq!(gateway.wait_for_exit(TIMEOUT).await, Some(0));
    let line = gateway.process.wait_for_line("delivered", TIMEOUT).await;
    assert!(line.is_some(), "{:?}", gateway.process.stderr());
}
