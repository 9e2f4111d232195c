//! The examples. Those that show recipes of the guide assert what they claim, and fail here when it is wrong.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[path = "../examples/clone.rs"]
mod clone;
#[path = "../examples/espresso.rs"]
mod espresso;
#[path = "../examples/freelance.rs"]
mod freelance;
#[path = "../examples/last_value_cache.rs"]
mod last_value_cache;
#[path = "../examples/lazy_pirate.rs"]
mod lazy_pirate;
#[path = "../examples/load_balancing_broker.rs"]
mod load_balancing_broker;
#[path = "../examples/perf.rs"]
mod perf;
#[path = "../examples/xpub_refuse.rs"]
mod xpub_refuse;

use std::time::Duration;

use tokio::time::timeout;
use weida_zmq::{Context, EventKind, SubSocket};

macro_rules! recipes {
    ($($test:ident: $example:ident,)*) => {$(
        #[test]
        fn $test() {
            $example::main().unwrap();
        }
    )*};
}

recipes! {
    zmq_guide_clone: clone,
    zmq_guide_espresso: espresso,
    zmq_guide_freelance: freelance,
    zmq_guide_last_value_cache: last_value_cache,
    zmq_guide_lazy_pirate: lazy_pirate,
    zmq_guide_load_balancing_broker: load_balancing_broker,
}

fn arguments<const N: usize>(words: [&str; N]) -> Vec<String> {
    words.map(str::to_owned).into()
}

/// A place of its own for a program that only takes an endpoint.
fn place() -> (tempfile::TempDir, String) {
    let folder = tempfile::tempdir().unwrap();
    let endpoint = format!("ipc://{}", folder.path().join("socket").display());
    (folder, endpoint)
}

#[tokio::test]
async fn perf_plays_its_four_roles() {
    for (binds, connects) in [("pull", "push"), ("rep", "req")] {
        let (_folder, endpoint) = place();
        let (there, here) = (
            arguments([binds, &endpoint, "64", "500"]),
            arguments([connects, &endpoint, "64", "500"]),
        );
        let both = async { tokio::join!(perf::play(&there), perf::play(&here)) };
        let (there, here) = timeout(Duration::from_secs(20), both).await.unwrap();
        there.unwrap();
        here.unwrap();
    }
    assert!(
        perf::play(&arguments(["pull", "ipc://*", "64", "1"]))
            .await
            .is_err()
    );
    // The programs themselves are started by `cargo run --example`.
    let _: [fn() -> _; 1] = [perf::main];
}

/// Whoever asks for what is allowed gets it, and whoever does not is told.
#[tokio::test]
async fn zmq_14_the_example_admits_and_refuses() {
    let (_folder, endpoint) = place();
    let running =
        xpub_refuse::run(arguments(["--bind", &endpoint, "--allow", "ticks."]).into_iter());
    let scene = async {
        let context = Context::new();
        let (ann, eve) = (
            SubSocket::new(&context).unwrap(),
            SubSocket::new(&context).unwrap(),
        );
        let mut told = eve.monitor(EventKind::PeerError as u32);
        ann.subscribe("ticks.").unwrap();
        ann.connect(&endpoint).unwrap();
        eve.subscribe("secrets.").unwrap();
        eve.connect(&endpoint).unwrap();
        assert!(ann.recv().await.unwrap().first().starts_with(b"ticks."));
        assert_eq!(told.next().await.unwrap().detail, "not allowed");
    };
    tokio::select! {
        scene = timeout(Duration::from_secs(20), scene) => scene.unwrap(),
        ended = running => panic!("{ended:?}"),
    }
    let _: [fn() -> _; 1] = [xpub_refuse::main];
}
