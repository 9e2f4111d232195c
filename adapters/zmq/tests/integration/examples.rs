//! Runs the examples. Those that implement patterns from the ZeroMQ guide contain their own
//! assertions.

#[path = "../../examples/clone.rs"]
mod clone;
#[path = "../../examples/espresso.rs"]
mod espresso;
#[path = "../../examples/freelance.rs"]
mod freelance;
#[path = "../../examples/last_value_cache.rs"]
mod last_value_cache;
#[path = "../../examples/lazy_pirate.rs"]
mod lazy_pirate;
#[path = "../../examples/load_balancing_broker.rs"]
mod load_balancing_broker;
#[path = "../../examples/perf.rs"]
mod perf;
#[path = "../../examples/xpub_refuse.rs"]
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
    clone_example_passes: clone,
    espresso_example_passes: espresso,
    freelance_example_passes: freelance,
    last_value_cache_example_passes: last_value_cache,
    lazy_pirate_example_passes: lazy_pirate,
    load_balancing_broker_example_passes: load_balancing_broker,
}

fn arguments<const N: usize>(words: [&str; N]) -> Vec<String> {
    words.map(str::to_owned).into()
}

/// Returns a unique `ipc` endpoint and its temporary directory.
fn ipc_endpoint() -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let endpoint = format!("ipc://{}", dir.path().join("socket").display());
    (dir, endpoint)
}

#[tokio::test]
async fn perf_example_runs_all_roles() {
    for (binds, connects) in [("pull", "push"), ("rep", "req")] {
        let (_dir, endpoint) = ipc_endpoint();
        let server = arguments([binds, &endpoint, "64", "500"]);
        let client = arguments([connects, &endpoint, "64", "500"]);
        let both = async { tokio::join!(perf::run(&server), perf::run(&client)) };
        let (server, client) = timeout(Duration::from_secs(20), both).await.unwrap();
        server.unwrap();
        client.unwrap();
    }
    assert!(
        perf::run(&arguments(["pull", "ipc://*", "64", "1"]))
            .await
            .is_err()
    );
    // Reference `main`, so that it does not count as dead code.
    let _: [fn() -> _; 1] = [perf::main];
}

#[tokio::test]
async fn xpub_refuse_example_admits_and_refuses() {
    let (_dir, endpoint) = ipc_endpoint();
    let running =
        xpub_refuse::run(arguments(["--bind", &endpoint, "--allow", "ticks."]).into_iter());
    let scenario = async {
        let context = Context::new();
        let ann = SubSocket::new(&context).unwrap();
        let eve = SubSocket::new(&context).unwrap();
        let mut errors = eve.monitor(EventKind::PEER_ERROR);
        ann.subscribe("ticks.").unwrap();
        ann.connect(&endpoint).unwrap();
        eve.subscribe("secrets.").unwrap();
        eve.connect(&endpoint).unwrap();
        assert!(ann.recv().await.unwrap().first().starts_with(b"ticks."));
        assert_eq!(errors.next().await.unwrap().detail, "not allowed");
    };
    tokio::select! {
        scenario = timeout(Duration::from_secs(20), scenario) => scenario.unwrap(),
        result = running => panic!("{result:?}"),
    }
    let _: [fn() -> _; 1] = [xpub_refuse::main];
}
