//! A bound socket goes to a successor process while clients are connected. Predecessor and successor are of one implementation:
//! what they tell each other is their own. [wire 22, 30 item 18]

use std::io::Write as _;
use std::net::UdpSocket;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tokio::task::JoinSet;

use super::{client, server};
use crate::patience::{PATIENCE, soon};

/// Names the folder with the successor's identity and the held packets.
const FOLDER: &str = "WEIDA_INTEROP_SUCCESSOR";
const TEST: &str = "clients_move_to_a_successor_process";

const CLIENTS: usize = 3;

/// Ends the successor with the test.
struct Successor(Child);

impl Drop for Successor {
    fn drop(&mut self) {
        let _: std::io::Result<()> = self.0.kill();
        let _: std::io::Result<std::process::ExitStatus> = self.0.wait();
    }
}

async fn answer(replier: &server::Replier, body: &[u8]) {
    let request = replier.accept().await.unwrap();
    let mut reply = request
        .reply(server::TransferMeta::default())
        .await
        .unwrap();
    reply.write_all(body).await.unwrap();
    drop(reply.finish().unwrap());
}

async fn ask(requester: &client::Requester) -> Vec<u8> {
    let reply = soon(requester.request(b"who?")).await.unwrap();
    soon(reply.collect(64)).await.unwrap()
}

/// A client that waits an hour before it dials again, unless it is told to come
/// at once.
fn patient() -> client::Runtime {
    let mut config = client::RuntimeConfig::default();
    config.reconnect.initial = Duration::from_secs(3600);
    config.reconnect.max = Duration::from_secs(3600);
    client::Runtime::new(config).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn wire_30_18_clients_move_to_a_successor_process() {
    if let Some(folder) = std::env::var_os(FOLDER) {
        succeed(folder.as_ref()).await;
        return;
    }
    let runtime = server::Runtime::new(server::RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let old = listener.replier("/x").unwrap();
    let identity = server::Identity::generate().unwrap();
    let loopback = "127.0.0.1:0".parse().unwrap();
    let binding = listener.bind_quic(loopback, identity.clone());
    let binding = soon(binding).await.unwrap();
    let key = identity.fingerprint().unwrap();
    let url = format!("weida://{key}@{}/x", binding.local_addr());
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        let runtime = patient();
        let requester = runtime.requester(client::Trust::by_address());
        soon(requester.connect(&url)).await.unwrap();
        let (body, ()) = tokio::join!(ask(&requester), answer(&old, b"old"));
        assert_eq!(body, b"old");
        clients.push((requester.events(), requester, runtime));
    }
    let handoff = soon(binding.hand_over()).await;
    // One close for each, and one more for whatever a client sent meanwhile.
    assert!(handoff.held() >= CLIENTS, "{}", handoff.held());
    let (socket, held) = handoff.into_parts();
    // One that dials between the two waits in the kernel.
    let late = patient();
    let late = late.requester(client::Trust::by_address());
    let mut dial = JoinSet::new();
    dial.spawn(async move {
        late.connect(&url).await.unwrap();
        ask(&late).await
    });
    // Only the owner can read or write it, as the channel must be.
    let folder = tempfile::tempdir().unwrap();
    let pem = identity.to_pem().unwrap();
    std::fs::write(folder.path().join("identity.pem"), pem).unwrap();
    let mut file = std::fs::File::create(folder.path().join("held")).unwrap();
    file.write_all(&held).unwrap();
    let module = module_path!().split_once("::").unwrap().1;
    let successor = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", &format!("{module}::{TEST}"), "--nocapture"])
        .env(FOLDER, folder.path())
        .stdin(OwnedFd::from(socket))
        .stdout(Stdio::null())
        .stderr(Stdio::inherit())
        .spawn();
    let _successor = Successor(successor.unwrap());

    for (events, requester, _runtime) in &mut clients {
        let lost = soon(events.recv()).await.unwrap();
        assert!(format!("{lost:?}").contains("PeerRestarting"), "{lost:?}");
        let retrying = soon(events.recv()).await.unwrap();
        let client::PeerEvent::Retrying { delay, .. } = retrying else {
            panic!("{retrying:?}");
        };
        assert!(delay.is_zero(), "{delay:?}");
        let connected = soon(events.recv()).await.unwrap();
        let again = matches!(connected, client::PeerEvent::Connected { .. });
        assert!(again, "the client reconnects: {connected:?}");
        assert_eq!(ask(requester).await, b"successor");
    }
    assert_eq!(soon(dial.join_all()).await, [b"successor"]);
}

/// The successor: it inherits the socket as its standard input.
async fn succeed(folder: &Path) {
    let socket = std::io::stdin().as_fd().try_clone_to_owned().unwrap();
    let identity = server::Identity::from_pem_file(folder.join("identity.pem"));
    let runtime = server::Runtime::new(server::RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let replier = listener.replier("/x").unwrap();
    let binding = listener.bind_quic_socket(UdpSocket::from(socket), identity);
    let binding = binding.await.unwrap();
    let held = std::fs::read(folder.join("held")).unwrap();
    assert!(binding.take_over(&held).await.unwrap() >= CLIENTS);
    let serve = async {
        loop {
            answer(&replier, b"successor").await;
        }
    };
    // Until it is killed; never for ever.
    let _: Result<(), _> = tokio::time::timeout(PATIENCE, serve).await;
}
