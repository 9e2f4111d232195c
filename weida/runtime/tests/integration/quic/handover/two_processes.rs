//! Tests of handing a bound UDP socket to a successor process, which inherits it as a file
//! descriptor.

use std::io::Write as _;
use std::net::UdpSocket;
use std::os::fd::{AsFd as _, OwnedFd};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use weida::{Identity, LossCause, Runtime, RuntimeConfig, Trust};

use super::one_process::{next_reconnect, reply_once, request_once};
use crate::common::{Server, TEST_TIMEOUT, client, private_dir, with_timeout};

/// Environment variable with the directory that holds the successor's identity and handover state.
const SUCCESSOR_DIR_ENV: &str = "WEIDA_TEST_SUCCESSOR";
const TEST_NAME: &str = "quic::handover::two_processes::successor_process_takes_over";

/// Kills the successor process on drop.
struct Successor(Child);

impl Drop for Successor {
    fn drop(&mut self) {
        let _: std::io::Result<()> = self.0.kill();
        let _: std::io::Result<std::process::ExitStatus> = self.0.wait();
    }
}

#[tokio::test]
async fn successor_process_takes_over() {
    if let Some(dir) = std::env::var_os(SUCCESSOR_DIR_ENV) {
        run_successor(dir.as_ref()).await;
        return;
    }
    let server = Server::start().await;
    let old = server.listener.replier("/x").unwrap();
    let url = server.url("/x");
    let runtimes: [Runtime; 3] = std::array::from_fn(|_| client());
    let mut clients = Vec::new();
    for runtime in &runtimes {
        let requester = runtime.requester(Trust::by_address());
        with_timeout(requester.connect(&url)).await.unwrap();
        let (body, ()) = tokio::join!(request_once(&requester), reply_once(&old, b"old"));
        assert_eq!(body, b"old");
        clients.push((requester.events(), requester));
    }
    let handoff = with_timeout(server.binding.hand_over()).await;
    assert_eq!(handoff.held(), clients.len());
    let (socket, state) = handoff.into_parts();
    // The handover state is secret; the temporary directory is private to this user.
    let dir = private_dir();
    let pem = server.identity.to_pem().unwrap();
    std::fs::write(dir.path().join("identity.pem"), pem).unwrap();
    let mut file = std::fs::File::create(dir.path().join("held")).unwrap();
    file.write_all(&state).unwrap();
    let successor = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", TEST_NAME, "--nocapture"])
        .env(SUCCESSOR_DIR_ENV, dir.path())
        .stdin(OwnedFd::from(socket))
        .stdout(Stdio::null())
        .stderr(Stdio::inherit())
        .spawn();
    let _successor = Successor(successor.unwrap());

    for (events, requester) in &mut clients {
        let (cause, delay) = next_reconnect(events).await;
        assert_eq!((cause, delay), (LossCause::PeerRestarting, Duration::ZERO));
        assert_eq!(request_once(requester).await, b"successor");
        assert_eq!(requester.connection_stats()[0].redials, 1);
    }
}

/// Runs the successor, which inherits the socket as its stdin.
async fn run_successor(dir: &std::path::Path) {
    let socket = std::io::stdin().as_fd().try_clone_to_owned().unwrap();
    let identity = Identity::from_pem_file(dir.join("identity.pem"));
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let binding = listener.bind_quic_socket(UdpSocket::from(socket), identity);
    let binding = binding.await.unwrap();
    let replier = listener.replier("/x").unwrap();
    let state = std::fs::read(dir.join("held")).unwrap();
    assert_eq!(binding.take_over(&state).await.unwrap(), 3);
    let serve = async {
        loop {
            reply_once(&replier, b"successor").await;
        }
    };
    // Serve until killed, with a timeout as a safeguard.
    let _: Result<(), _> = tokio::time::timeout(TEST_TIMEOUT, serve).await;
}
