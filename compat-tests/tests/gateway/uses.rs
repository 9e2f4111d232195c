//! Runs the examples of the README. `cargo test --workspace` builds them; before a run with
//! `--test gateway` alone, use `cargo build --workspace --examples`.

use weida_testkit::{Process, bin};

use crate::world::PATIENCE;

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_peers_and_refuse_run_to_their_end() {
    for (name, says) in [
        ("examples/peers", "answered IS ANYBODY THERE?"),
        ("examples/refuse", "not allowed"),
    ] {
        let mut example = Process::builder(bin(name).unwrap()).spawn().await.unwrap();
        assert!(example.line(says, PATIENCE).await.is_some(), "{name}");
        let ended = example.wait(PATIENCE).await.unwrap();
        assert!(ended.is_some_and(|it| it.success()), "{name}");
    }
}
