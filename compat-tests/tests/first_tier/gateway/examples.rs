//! Runs the example programs. `cargo test --workspace` builds them; before a run with
//! `--test gateway` alone, use `cargo build --workspace --examples`.

use weida_testkit::{Process, TIMEOUT, bin};

#[tokio::test(flavor = "multi_thread")]
async fn peers_and_refuse_examples_run_to_completion() {
    for (name, expected) in [
        ("examples/peers", "reply: HELLO"),
        ("examples/refuse", "not allowed"),
    ] {
        let mut example = Process::builder(bin(name).unwrap()).spawn().await.unwrap();
        assert!(
            example.wait_for_line(expected, TIMEOUT).await.is_some(),
            "{name}"
        );
        let ended = example.wait(TIMEOUT).await.unwrap();
        assert!(ended.is_some_and(|status| status.success()), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn example_bridges_both_ports_of_rumqttd() {
    let received = crate::gateway::example::run().await.unwrap();
    assert_eq!(received, ["plant.7.temp 21.5", "valves/7 open"]);
}
