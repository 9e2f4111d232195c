//! Runs the examples that take arguments. Those from the ZeroMQ guide contain their own tests.

#[path = "../../examples/perf.rs"]
mod perf;
#[path = "../../examples/xpub_refuse.rs"]
mod xpub_refuse;

use tokio::time::timeout;
use weida_testkit::TIMEOUT;
use weida_zmq::{Context, EventKind, SubSocket};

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
        let (server, client) = timeout(TIMEOUT, both).await.unwrap();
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
        scenario = timeout(TIMEOUT, scenario) => scenario.unwrap(),
        result = running => panic!("{result:?}"),
    }
    let _: [fn() -> _; 1] = [xpub_refuse::main];
}
