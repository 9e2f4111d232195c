//! Tests handing a bound socket to a successor process while clients are connected.
//!
//! Both processes use the same implementation, because the handover state is not part of the wire
//! protocol.

use std::io::Write as _;
use std::net::UdpSocket;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tokio::task::JoinSet;
use weida_testkit::TIMEOUT;

use super::{client, server};
use crate::common::config::TestConfig as _;
use crate::common::interop::with_timeout;

/// Environment variable with the directory that holds the successor's identity and handover state.
const SUCCESSOR_DIR_ENV: &str = "WEIDA_INTEROP_SUCCESSOR";
const TEST_NAME: &str = "clients_move_to_a_successor_process";

const CLIENTS: usize = 3;

/// Kills the successor process on drop.
struct Successor(Child);

impl Drop for Successor {
    fn drop(&mut self) {
        let _: std::io::Result<()> = self.0.kill();
        let _: std::io::Result<std::process::ExitStatus> = self.0.wait();
    }
}

async fn reply_once(replier: &server::Replier, body: &[u8]) {
    let request = replier.accept().await.unwrap();
    let mut reply = request
        .reply(server::TransferMeta::default())
        .await
        .unwrap();
    reply.write_all(body).await.unwrap();
    drop(reply.finish().unwrap());
}

async fn request_once(requester: &client::Requester) -> Vec<u8> {
    let reply = with_timeout(requester.request(b"who?")).await.unwrap();
    with_timeout(reply.collect(64)).await.unwrap()
}

/// Creates a client whose backoff is one hour, so that only RESTARTING causes a reconnect.
fn long_backoff_client() -> client::Runtime {
    let mut config = client::RuntimeConfig::for_test();
    config.reconnect.initial = Duration::from_secs(3600);
    config.reconnect.max = Duration::from_secs(3600);
    client::Runtime::new(config).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_move_to_a_successor_process() {
    if let Some(dir) = std::env::var_os(SUCCESSOR_DIR_ENV) {
        run_successor(dir.as_ref()).await;
        return;
    }
    let runtime = server::Runtime::new(server::RuntimeConfig::for_test()).unwrap();
    let listener = runtime.listener();
    let old = listener.replier("/x").unwrap();
    let identity = server::Identity::generate().unwrap();
    let loopback = "127.0.0.1:0".parse().unwrap();
    let binding = listener.bind_quic(loopback, identity.clone());
    let binding = with_timeout(binding).await.unwrap();
    let key = identity.fingerprint().unwrap();
    let url = format!("weida://{key}@{}/x", binding.local_addr());
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        let runtime = long_backoff_client();
        let requester = runtime.requester(client::Trust::by_address());
        with_timeout(requester.connect(&url)).await.unwrap();
        let (body, ()) = tokio::join!(request_once(&requester), reply_once(&old, b"old"));
        assert_eq!(body, b"old");
        clients.push((requester.events(), requester, runtime));
    }
    let handoff = with_timeout(binding.hand_over()).await;
    // One close packet per client, plus any for packets that arrived in the meantime.
    assert!(handoff.held() >= CLIENTS, "{}", handoff.held());
    let (socket, state) = handoff.into_parts();
    // A handshake that starts during the handover waits in the socket buffer.
    let late = long_backoff_client();
    let late = late.requester(client::Trust::by_address());
    let mut dial = JoinSet::new();
    dial.spawn(async move {
        late.connect(&url).await.unwrap();
        request_once(&late).await
    });
    // The handover state is secret; the temporary directory is private to this user.
    let dir = weida_testkit::private_dir();
    let pem = identity.to_pem().unwrap();
    std::fs::write(dir.path().join("identity.pem"), pem).unwrap();
    let mut file = std::fs::File::create(dir.path().join("held")).unwrap();
    file.write_all(&state).unwrap();
    let module = module_path!().split_once("::").unwrap().1;
    let successor = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", &format!("{module}::{TEST_NAME}"), "--nocapture"])
        .env(SUCCESSOR_DIR_ENV, dir.path())
        .stdin(OwnedFd::from(socket))
        .stdout(Stdio::null())
        .stderr(Stdio::inherit())
        .spawn();
    let _successor = Successor(successor.unwrap());

    for (events, requester, _runtime) in &mut clients {
        let lost = with_timeout(events.recv()).await.unwrap();
        assert!(format!("{lost:?}").contains("PeerRestarting"), "{lost:?}");
        let retrying = with_timeout(events.recv()).await.unwrap();
        let client::PeerEvent::Retrying { delay, .. } = retrying else {
            panic!("{retrying:?}");
        };
        assert!(delay.is_zero(), "{delay:?}");
        let connected = with_timeout(events.recv()).await.unwrap();
        let reconnected = matches!(connected, client::PeerEvent::Connected { .. });
        assert!(reconnected, "the client reconnects: {connected:?}");
        assert_eq!(request_once(requester).await, b"successor");
    }
    assert_eq!(with_timeout(dial.join_all()).await, [b"successor"]);
}

/// Runs the successor, which inherits the socket as its stdin.
async fn run_successor(dir: &Path) {
    let socket = std::io::stdin().as_fd().try_clone_to_owned().unwrap();
    let identity = server::Identity::from_pem_file(dir.join("identity.pem"));
    let runtime = server::Runtime::new(server::RuntimeConfig::for_test()).unwrap();
    let listener = runtime.listener();
    let replier = listener.replier("/x").unwrap();
    let binding = listener.bind_quic_socket(UdpSocket::from(socket), identity);
    let binding = binding.await.unwrap();
    let state = std::fs::read(dir.join("held")).unwrap();
    assert!(binding.take_over(&state).await.unwrap() >= CLIENTS);
    let serve = async {
        loop {
            reply_once(&replier, b"successor").await;
        }
    };
    // Serve until killed, with a timeout as a safeguard.
    let _: Result<(), _> = tokio::time::timeout(TIMEOUT, serve).await;
}
