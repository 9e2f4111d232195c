//! Tests of programs that send and end.

use std::thread::JoinHandle;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Handle};
use weida::net::{DialOptions, EndpointAddr, Handshake, UnixAddr};
use weida::{ClientTls, Identity, Limits, Puller, Pusher, Runtime, RuntimeConfig, Trust};
use weida_testkit::{free_address, wait_until};

use crate::common::relay::Relay;
use crate::common::{Server, TEST_TIMEOUT, private_dir, with_timeout};

#[derive(Clone, Copy, Debug)]
enum Executor {
    CurrentThread,
    MultiThread,
    Owned,
}

#[derive(Clone, Copy, Debug)]
enum End {
    Drop,
    Shutdown,
    /// A task still holds the pusher when the Tokio runtime shuts down.
    HeldByTask,
}

/// More than fits the initial congestion window.
const MESSAGES: u8 = 20;
const MESSAGE_BYTES: usize = 10_000;

fn patient_config() -> RuntimeConfig {
    RuntimeConfig {
        linger: TEST_TIMEOUT,
        shutdown_timeout: TEST_TIMEOUT,
        ..RuntimeConfig::default()
    }
}

/// Runs a program on its own thread. It connects, sends and ends.
fn run_program(
    executor: Executor,
    end: End,
    url: String,
    waits_for_connection: bool,
    on_connected: impl FnOnce() + Send + 'static,
) -> JoinHandle<()> {
    let main = async move {
        let config = patient_config();
        let runtime = match executor {
            Executor::Owned => Runtime::owned(config),
            Executor::CurrentThread | Executor::MultiThread => Runtime::new(config),
        };
        let runtime = runtime.unwrap();
        let pusher = runtime.pusher(Trust::by_address());
        if waits_for_connection {
            pusher.connect(&url).await.unwrap();
        } else {
            pusher.connect_lazy(&url).unwrap();
        }
        on_connected();
        send_all(&pusher).await;
        match end {
            End::Drop => {}
            End::Shutdown => runtime.shutdown().await,
            End::HeldByTask => drop(Handle::current().spawn(async move {
                let _pusher = pusher;
                std::future::pending::<()>().await;
            })),
        }
    };
    std::thread::spawn(move || {
        let mut builder = match executor {
            Executor::MultiThread => Builder::new_multi_thread(),
            Executor::CurrentThread | Executor::Owned => Builder::new_current_thread(),
        };
        let tokio = builder.worker_threads(2).enable_all().build().unwrap();
        tokio.block_on(Box::pin(main));
    })
}

async fn send_all(pusher: &Pusher) {
    for number in 0..MESSAGES {
        pusher.send(&[number; MESSAGE_BYTES]).await.unwrap();
    }
}

async fn receive_all(puller: &Puller) {
    for number in 0..MESSAGES {
        let message = with_timeout(puller.recv_message(MESSAGE_BYTES)).await;
        assert!(message.unwrap().payload() == [number; MESSAGE_BYTES]);
    }
}

async fn join(program: JoinHandle<()>) {
    let joined = tokio::task::spawn_blocking(move || program.join());
    with_timeout(joined).await.unwrap().unwrap();
}

#[tokio::test]
async fn program_that_ends_delivers_what_it_has_sent() {
    let server = Server::start().await;
    let puller = server.listener.puller("/x").unwrap();
    for executor in [
        Executor::CurrentThread,
        Executor::MultiThread,
        Executor::Owned,
    ] {
        for end in [End::Drop, End::Shutdown, End::HeldByTask] {
            for waits_for_connection in [true, false] {
                let url = server.url("/x");
                join(run_program(executor, end, url, waits_for_connection, || {})).await;
                receive_all(&puller).await;
            }
        }
    }
    wait_until(|| server.binding.connection_count() == 0).await;
    assert_eq!(server.binding.stats().closed_idle, 0);
}

/// Retransmitting needs timers, and incoming packets, after the Tokio runtime has shut down.
#[tokio::test]
async fn lost_packets_are_sent_again_after_main_has_returned() {
    let server = Server::start().await;
    let puller = server.listener.puller("/x").unwrap();
    for executor in [
        Executor::CurrentThread,
        Executor::MultiThread,
        Executor::Owned,
    ] {
        let relay = std::sync::Arc::new(Relay::start(server.binding.local_addr()).await);
        let url = server.url_via(relay.addr(), "/x");
        let (partitioned, is_partitioned) = tokio::sync::oneshot::channel();
        let line = std::sync::Arc::clone(&relay);
        let program = run_program(executor, End::Drop, url, true, move || {
            line.partition();
            partitioned.send(()).unwrap();
        });
        let mut joined = Box::pin(join(program));
        with_timeout(is_partitioned).await.unwrap();
        assert!(
            crate::common::stays_pending(&mut joined).await,
            "{executor:?}"
        );
        relay.heal();
        tokio::join!(joined, receive_all(&puller));
    }
}

#[tokio::test]
async fn program_waits_for_a_peer_that_starts_while_it_lingers() {
    let identity = Identity::generate().unwrap();
    let address = free_address();
    let url = format!("weida://{}@{address}/x", identity.fingerprint().unwrap());
    let program = run_program(Executor::CurrentThread, End::Drop, url, false, || {});
    let mut joined = Box::pin(join(program));
    assert!(crate::common::stays_pending(&mut joined).await);
    let server = Server::bind(RuntimeConfig::default(), identity, address).await;
    let puller = server.listener.puller("/x").unwrap();
    tokio::join!(joined, receive_all(&puller));
}

/// The message does not fit the socket's buffer, so its write has begun to wait when `main` returns.
#[tokio::test]
async fn write_to_a_unix_socket_continues_after_main_has_returned() {
    const BYTES: usize = 4 << 20;

    let server = Server::start().await;
    let folder = private_dir();
    let socket = folder.path().join("s");
    let _binding = server.listener.bind_unix(&socket).unwrap();
    let puller = server.listener.puller("/x").unwrap();
    let address = UnixAddr {
        socket: socket.to_str().unwrap().to_owned(),
        path: "/x".to_owned(),
    };
    for builder in [Builder::new_current_thread, Builder::new_multi_thread] {
        let url = address.to_string();
        let (end_main, main_may_end) = tokio::sync::oneshot::channel();
        let main = async move {
            let runtime = Runtime::new(patient_config()).unwrap();
            let pusher = runtime.pusher(Trust::by_address());
            pusher.connect_lazy(&url).unwrap();
            pusher.send(&vec![7; BYTES]).await.unwrap();
            main_may_end.await.unwrap();
        };
        let program = std::thread::spawn(move || {
            let tokio = builder().worker_threads(2).enable_all().build().unwrap();
            tokio.block_on(Box::pin(main));
        });
        let transfer = with_timeout(puller.recv()).await.unwrap();
        end_main.send(()).unwrap();
        let mut joined = Box::pin(join(program));
        assert!(crate::common::stays_pending(&mut joined).await);
        let ((), payload) = tokio::join!(joined, with_timeout(transfer.collect(BYTES)));
        assert_eq!(payload.unwrap().len(), BYTES);
    }
}

#[tokio::test]
async fn shutdown_delivers_through_a_tcp_tunnel() {
    const BYTES: usize = 500_000;

    let server = Server::start().await;
    let replier = server.listener.replier("/x").unwrap();
    let tunnels = server.listener.bind_tunnels(server.identity.clone());
    let tunnels = tunnels.unwrap();
    let tcp = TcpListener::bind(crate::common::loopback()).await.unwrap();
    let program = async {
        let runtime = Runtime::new(patient_config()).unwrap();
        let stream = TcpStream::connect(tcp.local_addr().unwrap()).await.unwrap();
        let address = EndpointAddr::parse(&server.url("/x")).unwrap();
        let tls = ClientTls::new(Trust::by_address());
        let limits = Limits::default();
        let options = DialOptions::new(limits.keep_alive, limits.idle_timeout, Handshake::Repeated);
        let dialed = runtime.dial_tunnel(&address, &tls, &options, stream).await;
        let connection = dialed.unwrap();
        let (mut request, _reply) = connection.open_bi("/x").await.unwrap();
        request.write_chunk(vec![7; BYTES]).await.unwrap();
        request.finish().unwrap();
        runtime.shutdown().await;
    };
    let receive = async {
        let mut request = replier.accept().await.unwrap();
        request.take_body().collect(BYTES).await.unwrap().len()
    };
    let serve = async {
        let (stream, remote) = tcp.accept().await.unwrap();
        drop(tunnels.serve_tunnel(stream, remote).await);
        std::future::pending::<()>().await;
    };
    let both = Box::pin(async { tokio::join!(program, receive) });
    tokio::select! {
        ((), received) = with_timeout(both) => assert_eq!(received, BYTES),
        () = serve => {}
    }
}

/// The relay runs on the same thread, so a drop that blocked would deliver nothing.
#[tokio::test]
async fn drop_does_not_block_the_executor() {
    let server = Server::start().await;
    let puller = server.listener.puller("/x").unwrap();
    let relay = Relay::start(server.binding.local_addr()).await;
    let pusher = Runtime::new(patient_config())
        .unwrap()
        .pusher(Trust::by_address());
    let url = server.url_via(relay.addr(), "/x");
    with_timeout(pusher.connect(&url)).await.unwrap();
    send_all(&pusher).await;
    drop(pusher);
    receive_all(&puller).await;
    wait_until(|| server.binding.connection_count() == 0).await;
    assert_eq!(server.binding.stats().closed_idle, 0);
}

#[tokio::test]
async fn lingering_ends_without_a_peer() {
    let config = RuntimeConfig {
        linger: Duration::from_millis(50),
        ..RuntimeConfig::default()
    };
    let runtime = Runtime::new(config).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    pusher
        .connect_lazy("weida+inproc://unbound-linger/x")
        .unwrap();
    send_all(&pusher).await;
    with_timeout(runtime.clone().shutdown()).await;
    assert_eq!(runtime.abandoned_bodies(), u64::from(MESSAGES));
}
