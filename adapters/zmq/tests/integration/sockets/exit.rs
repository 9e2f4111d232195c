//! Queued messages are sent when the program or its runtime ends without closing the socket.

use tokio::net::TcpListener;
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};
use weida_testkit::{free_address, wait_until};
use weida_zmq::{
    Bytes, Context, ContextOptions, CurveAuth, Error, EventKind, PullSocket, PushSocket, RepSocket,
    ReqSocket, Security, SocketOptions, curve_keypair,
};

use crate::sockets::support::{
    GREETING, RawPeer, TIMEOUT, ready_command, wait_for_event, with_timeout,
};

const FLAVORS: [fn() -> Builder; 2] = [Builder::new_current_thread, Builder::new_multi_thread];

/// Runs `program` on a runtime of its own. Returns its result, and a task that ends when that
/// runtime has shut down.
async fn run_and_exit<T: Send + 'static>(
    flavor: fn() -> Builder,
    program: impl Future<Output = T> + Send + 'static,
) -> (T, JoinHandle<()>) {
    let (sender, result) = oneshot::channel();
    let exited = spawn_blocking(move || {
        let runtime = flavor().worker_threads(2).enable_all().build().unwrap();
        assert!(sender.send(runtime.block_on(program)).is_ok());
    });
    (with_timeout(result).await.unwrap(), exited)
}

/// Waits until the shutdown of the socket's runtime has closed the socket.
async fn wait_until_lingering(push: &PushSocket) {
    let closed = with_timeout(push.wait_for_peers(usize::MAX)).await;
    assert_eq!(closed, Err(Error::Terminated));
}

fn connect(context: &Context, options: SocketOptions, endpoint: impl AsRef<str>) -> PushSocket {
    let push = PushSocket::with_options(context, options).unwrap();
    push.connect(endpoint).unwrap();
    push
}

fn long_linger() -> SocketOptions {
    SocketOptions::new().linger(TIMEOUT * 3)
}

#[tokio::test]
async fn handshake_continues_on_the_same_connection() {
    for flavor in FLAVORS {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("tcp://{}", listener.local_addr().unwrap());
        let (push, exited) = run_and_exit(flavor, async {
            let push = PushSocket::with_options(&Context::new(), long_linger()).unwrap();
            let mut monitor = push.monitor(EventKind::CONNECTED);
            push.connect(endpoint).unwrap();
            push.send("last words").await.unwrap();
            monitor.next().await;
            push
        })
        .await;
        wait_until_lingering(&push).await;
        let (stream, _) = listener.accept().await.unwrap();
        let mut raw = RawPeer { stream };
        raw.send(&GREETING).await;
        raw.send(&ready_command("PULL", b"")).await;
        raw.read_handshake().await;
        assert_eq!(raw.read_frame().await, (0, b"last words".to_vec()));
        drop(raw);
        with_timeout(exited).await.unwrap();
    }
}

#[tokio::test]
async fn blocked_write_continues() {
    let (secret, server) = curve_keypair();
    let auth = CurveAuth::Any;
    let curve_server = Security::CurveServer { secret, auth };
    let secret = curve_keypair().0;
    let curve_client = Security::CurveClient { secret, server };
    for (flavor, transport, server, client) in [
        (
            FLAVORS[0],
            "tcp://127.0.0.1:*",
            Security::Null,
            Security::Null,
        ),
        (FLAVORS[1], "ipc://*", curve_server, curve_client),
    ] {
        let options = SocketOptions::new().recv_hwm(1).security(server);
        let pull = PullSocket::with_options(&Context::new(), options).unwrap();
        let endpoint = pull.bind(transport).unwrap();
        let frame = Bytes::from(vec![7; 32 * 1024]);
        let body = frame.clone();
        let (push, exited) = run_and_exit(flavor, async move {
            let options = long_linger().send_buffer_bytes(4096).security(client);
            let push = connect(&Context::new(), options, endpoint);
            for number in 0..50 {
                push.send((number.to_string(), &body)).await.unwrap();
            }
            wait_until(|| push.counters().sent > 0).await;
            push
        })
        .await;
        wait_until_lingering(&push).await;
        for number in 0..50 {
            let message = with_timeout(pull.recv()).await.unwrap();
            assert!(message == (number.to_string(), &frame).into(), "{number}");
        }
        with_timeout(exited).await.unwrap();
    }
}

#[tokio::test]
async fn peer_that_binds_during_the_linger_gets_the_message() {
    for flavor in FLAVORS {
        for endpoint in [format!("tcp://{}", free_address()), "inproc://late".into()] {
            let context = Context::new();
            let pull = PullSocket::new(&context).unwrap();
            let address = endpoint.clone();
            let (push, exited) = run_and_exit(flavor, async move {
                let push = PushSocket::with_options(&context, long_linger()).unwrap();
                let mut monitor = push.monitor(EventKind::CONNECT_RETRIED);
                push.connect(&address).unwrap();
                push.send("early").await.unwrap();
                if address.starts_with("tcp") {
                    wait_for_event(&mut monitor, EventKind::CONNECT_RETRIED).await;
                }
                push
            })
            .await;
            wait_until_lingering(&push).await;
            pull.bind(&endpoint).unwrap();
            assert_eq!(with_timeout(pull.recv()).await.unwrap()[0], "early");
            with_timeout(exited).await.unwrap();
        }
    }
}

#[tokio::test]
async fn bound_socket_delivers_its_last_reply() {
    for flavor in FLAVORS {
        let endpoint = format!("tcp://{}", free_address());
        let mut req = ReqSocket::new(&Context::new()).unwrap();
        req.connect(&endpoint).unwrap();
        req.send("?").await.unwrap();
        let ((), exited) = run_and_exit(flavor, async {
            let mut rep = RepSocket::with_options(&Context::new(), long_linger()).unwrap();
            rep.bind(endpoint).unwrap();
            rep.recv().await.unwrap();
            rep.send(vec![0; 8 << 20]).await.unwrap();
        })
        .await;
        assert_eq!(
            with_timeout(req.recv()).await.unwrap().size_bytes(),
            8 << 20
        );
        with_timeout(exited).await.unwrap();
    }
}

/// One after the other, these sockets would need more than `TIMEOUT`.
#[tokio::test]
async fn unreachable_peers_delay_the_exit_by_one_linger() {
    for flavor in FLAVORS {
        let (sockets, exited) = run_and_exit(flavor, async {
            let options = SocketOptions::new().linger(TIMEOUT / 40);
            let open = |_| connect(&Context::new(), options.clone(), "tcp://127.0.0.1:1");
            let sockets: Vec<_> = (0..50).map(open).collect();
            sockets.iter().for_each(|push| push.try_send("x").unwrap());
            sockets
        })
        .await;
        with_timeout(exited).await.unwrap();
        for push in sockets {
            assert_eq!(push.counters().lost_on_disconnect, 1);
        }
    }
}

#[tokio::test]
async fn exit_does_not_wait_without_linger_on_exit() {
    let ((), exited) = run_and_exit(FLAVORS[0], async {
        let context = Context::with_options(ContextOptions::new().linger_on_exit(false));
        let push = connect(&context, long_linger(), "tcp://127.0.0.1:1");
        push.send("x").await.unwrap();
    })
    .await;
    with_timeout(exited).await.unwrap();
}
