//! Signals and exit codes of the gateway process.

use weida_testkit::{Gateway, Signal, TIMEOUT};

#[tokio::test(flavor = "multi_thread")]
async fn sigint_exits_0() {
    let mut gateway = Gateway::quickstart(&[]).await;
    gateway.process.signal(Signal::Int).unwrap();
    assert_eq!(gateway.wait_for_exit(TIMEOUT).await, Some(0));
}
