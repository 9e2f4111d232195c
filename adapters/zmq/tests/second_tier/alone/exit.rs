//! A program that ends has the default linger, one real second, to send its messages.

use std::process::Command;

use tokio::runtime::Builder;
use weida_zmq::{Context, Error, PullSocket, PushSocket};

use crate::support::with_timeout;

/// Set in the child process to the runtime flavor and the endpoint.
const CHILD: &str = "WEIDA_ZMQ_TEST_CHILD";

async fn connect_and_send(endpoint: &str) -> Result<(), Error> {
    let push = PushSocket::new(&Context::new())?;
    push.connect(endpoint)?;
    push.send(std::process::id().to_string()).await
}

#[tokio::main]
async fn multi_thread_main(endpoint: &str) -> Result<(), Error> {
    connect_and_send(endpoint).await
}

#[tokio::main(flavor = "current_thread")]
async fn current_thread_main(endpoint: &str) -> Result<(), Error> {
    connect_and_send(endpoint).await
}

/// The test runs itself as the child process.
#[test]
fn program_that_returns_from_main_delivers_its_message() {
    if let Ok(child) = std::env::var(CHILD) {
        return match child.split_once(' ').unwrap() {
            ("multi", endpoint) => multi_thread_main(endpoint).unwrap(),
            (_, endpoint) => current_thread_main(endpoint).unwrap(),
        };
    }
    let runtime = Builder::new_multi_thread().enable_all().build().unwrap();
    let _entered = runtime.enter();
    let pull = PullSocket::new(&Context::new()).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    for flavor in ["multi", "current"].repeat(10) {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .arg("program_that_returns_from_main_delivers_its_message")
            .env(CHILD, format!("{flavor} {endpoint}"))
            .stdout(std::process::Stdio::null())
            .spawn()
            .unwrap();
        assert!(child.wait().unwrap().success());
        let message = runtime.block_on(with_timeout(pull.recv())).unwrap();
        assert_eq!(message[0], child.id().to_string(), "{flavor}");
    }
}
