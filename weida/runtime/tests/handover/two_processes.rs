//! Predecessor and successor are two processes: the descriptor is inherited.

use std::io::Write as _;
use std::net::UdpSocket;
use std::os::fd::{AsFd as _, OwnedFd};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use weida::{Identity, LossCause, Runtime, RuntimeConfig, Trust};

use super::one_process::{answer, ask, told};
use crate::common::{PATIENCE, Server, client, soon};

/// Names the folder with the successor's identity and the held packets.
const FOLDER: &str = "WEIDA_TEST_SUCCESSOR";
const NAME: &str = "two_processes::successor_process_takes_over";

/// Ends the successor with the test.
struct Successor(Child);

impl Drop for Successor {
    fn drop(&mut self) {
        let _: std::io::Result<()> = self.0.kill();
        let _: std::io::Result<std::process::ExitStatus> = self.0.wait();
    }
}

#[tokio::test]
async fn dr_10_a_successor_process_takes_over() {
    if let Some(folder) = std::env::var_os(FOLDER) {
        succeed(folder.as_ref()).await;
        return;
    }
    let server = Server::start().await;
    let old = server.listener.replier("/x").unwrap();
    let url = server.url("/x");
    let runtimes: [Runtime; 3] = std::array::from_fn(|_| client());
    let mut clients = Vec::new();
    for runtime in &runtimes {
        let requester = runtime.requester(Trust::by_address());
        soon(requester.connect(&url)).await.unwrap();
        let (body, ()) = tokio::join!(ask(&requester), answer(&old, b"old"));
        assert_eq!(body, b"old");
        clients.push((requester.events(), requester));
    }
    let handoff = soon(server.binding.hand_over()).await;
    assert_eq!(handoff.held(), clients.len());
    let (socket, held) = handoff.into_parts();
    // Only the owner can read or write it, as the channel must be.
    let folder = tempfile::tempdir().unwrap();
    let pem = server.identity.to_pem().unwrap();
    std::fs::write(folder.path().join("identity.pem"), pem).unwrap();
    let mut file = std::fs::File::create(folder.path().join("held")).unwrap();
    file.write_all(&held).unwrap();
    let successor = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", NAME, "--nocapture"])
        .env(FOLDER, folder.path())
        .stdin(OwnedFd::from(socket))
        .stdout(Stdio::null())
        .stderr(Stdio::inherit())
        .spawn();
    let _successor = Successor(successor.unwrap());

    for (events, requester) in &mut clients {
        let (cause, delay) = told(events).await;
        assert_eq!((cause, delay), (LossCause::PeerRestarting, Duration::ZERO));
        assert_eq!(ask(requester).await, b"successor");
        assert_eq!(requester.connection_stats()[0].redials, 1);
    }
}

/// The successor: it inherits the socket as its standard input.
async fn succeed(folder: &std::path::Path) {
    let socket = std::io::stdin().as_fd().try_clone_to_owned().unwrap();
    let identity = Identity::from_pem_file(folder.join("identity.pem"));
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let binding = listener.bind_quic_socket(UdpSocket::from(socket), identity);
    let binding = binding.await.unwrap();
    let replier = listener.replier("/x").unwrap();
    let held = std::fs::read(folder.join("held")).unwrap();
    assert_eq!(binding.take_over(&held).await.unwrap(), 3);
    let serve = async {
        loop {
            answer(&replier, b"successor").await;
        }
    };
    // Until it is killed; never for ever.
    let _: Result<(), _> = tokio::time::timeout(PATIENCE, serve).await;
}
