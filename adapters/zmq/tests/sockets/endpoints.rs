//! Where sockets bind and connect, and how they go on dialling. [zmq 1.3, 10, 20]

use std::net::TcpListener;
use std::time::Duration;

use weida_testkit::free_address;
use weida_zmq::{
    Context, EndpointState, Error, EventKind, PairSocket, PullSocket, PushSocket, SocketOptions,
};

use crate::support::{Raw, event, eventually, soon};

fn with(change: impl FnOnce(&mut SocketOptions)) -> SocketOptions {
    let mut options = SocketOptions::default();
    options.reconnect_ivl = Some(Duration::from_millis(5));
    change(&mut options);
    options
}

async fn passes(push: &PushSocket, pull: &PullSocket) {
    push.send("x").await.unwrap();
    assert_eq!(soon(pull.recv()).await.unwrap().first(), "x");
}

#[tokio::test]
async fn zmq_20_last_endpoint_and_zmq_20_unbind_wildcard() {
    let context = Context::new();
    for wildcard in ["tcp://*:*", "tcp://127.0.0.1:0", "ipc://*"] {
        let pull = PullSocket::new(&context).unwrap();
        assert_eq!(pull.last_endpoint(), None);
        let endpoint = pull.bind(wildcard).unwrap();
        assert_eq!(pull.last_endpoint().as_deref(), Some(endpoint.as_str()));
        assert!(!endpoint.as_str().contains('*'), "{endpoint}");
        let push = PushSocket::new(&context).unwrap();
        push.connect(&endpoint).unwrap();
        passes(&push, &pull).await;
        pull.unbind(&endpoint).unwrap();
        assert!(matches!(
            pull.unbind(&endpoint),
            Err(Error::NoSuchEndpoint { .. })
        ));
        if wildcard.starts_with("ipc") {
            continue; // its place went with it
        }
        // Free again for somebody else.
        let other = PullSocket::new(&context).unwrap();
        eventually(|| other.bind(&endpoint).is_ok()).await;
    }
}

#[tokio::test]
async fn zmq_20_ipc_wildcard_makes_a_place_of_its_own() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let first = pull.bind("ipc://*").unwrap();
    let second = pull.bind("ipc://*").unwrap();
    assert_ne!(first, second);
    let folder = std::path::Path::new(&first.as_str()["ipc://".len()..])
        .parent()
        .unwrap()
        .to_owned();
    assert!(folder.exists());
    drop(pull);
    eventually(|| !folder.exists()).await;
}

#[tokio::test]
async fn zmq_20_bind_src_address_is_what_the_peer_sees() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let target = endpoint.as_str().trim_start_matches("tcp://");
    let push = PushSocket::new(&context).unwrap();
    push.connect(format!("tcp://127.0.0.9:0;{target}")).unwrap();
    push.send("x").await.unwrap();
    let message = soon(pull.recv()).await.unwrap();
    let from = message.peer().unwrap().remote_address.unwrap();
    assert_eq!(from.ip().to_string(), "127.0.0.9");
}

#[tokio::test]
async fn zmq_20_connect_resolve_takes_names() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let port = endpoint.as_str().rsplit(':').next().unwrap();
    let push = PushSocket::new(&context).unwrap();
    push.connect(format!("tcp://localhost:{port}")).unwrap();
    passes(&push, &pull).await;
}

#[tokio::test]
async fn zmq_20_use_fd_takes_a_listener_that_is_there() {
    let context = Context::new();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind_listener(listener).unwrap();
    assert_eq!(endpoint.as_str(), format!("tcp://{address}"));
    let push = PushSocket::new(&context).unwrap();
    push.connect(&endpoint).unwrap();
    passes(&push, &pull).await;
}

#[tokio::test]
async fn zmq_1_3_an_interface_can_be_named() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://lo:*").unwrap();
    assert!(endpoint.as_str().starts_with("tcp://127."), "{endpoint}");
    let push = PushSocket::new(&context).unwrap();
    push.connect(&endpoint).unwrap();
    passes(&push, &pull).await;
    let nowhere = "tcp://nosuchif0:*";
    assert_eq!(
        pull.bind(nowhere),
        Err(Error::AddrNotAvailable {
            endpoint: nowhere.to_owned()
        })
    );
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn zmq_10_9_a_socket_can_be_kept_to_a_device() {
    let context = Context::new();
    let on = |device: &str| with(|o| o.bind_to_device = Some(device.to_owned()));
    let pull = PullSocket::with_options(&context, on("lo")).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let push = PushSocket::with_options(&context, on("lo")).unwrap();
    push.connect(&endpoint).unwrap();
    passes(&push, &pull).await;
    let nowhere = PullSocket::with_options(&context, on("nosuchif0")).unwrap();
    assert!(nowhere.bind(format!("tcp://{}", free_address())).is_err());
}

#[tokio::test]
async fn zmq_20_disconnect_inproc_and_connect_again() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("inproc://again").unwrap();
    let push = PushSocket::new(&context).unwrap();
    for _ in 0..3 {
        push.connect(&endpoint).unwrap();
        passes(&push, &pull).await;
        push.disconnect(&endpoint).unwrap();
        eventually(|| pull.peers().is_empty()).await;
        assert_eq!(push.try_send("x").unwrap_err().reason, Error::Again);
    }
}

/// With no interval the first lost connection is the last.
#[tokio::test]
async fn zmq_20_reconnect_ivl_can_be_none() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind(format!("tcp://{}", free_address())).unwrap();
    let push = PushSocket::with_options(&context, with(|o| o.reconnect_ivl = None)).unwrap();
    push.connect(&endpoint).unwrap();
    passes(&push, &pull).await;
    pull.close(None).await;
    let failed = |state: &EndpointState| matches!(state, EndpointState::Failed { .. });
    eventually(|| failed(&push.endpoints()[0].state)).await;
    let pull = PullSocket::new(&context).unwrap();
    pull.bind(&endpoint).unwrap();
    // Asked for again, it is there again.
    push.connect(&endpoint).unwrap();
    passes(&push, &pull).await;
}

/// Each of the three causes can end the dialling.
#[tokio::test]
async fn zmq_20_reconnect_options_and_zmq_10_3_what_stops_the_dialling() {
    let context = Context::new();
    let state = |push: &PushSocket| push.endpoints()[0].state.clone();
    let failed = |state: EndpointState| matches!(state, EndpointState::Failed { .. });

    let free = free_address();
    let refused = with(|o| o.reconnect_stop_conn_refused = true);
    let push = PushSocket::with_options(&context, refused).unwrap();
    push.connect(format!("tcp://{free}")).unwrap();
    eventually(|| failed(state(&push))).await;

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let handshake = with(|o| o.reconnect_stop_handshake_failed = true);
    let push = PushSocket::with_options(&context, handshake).unwrap();
    push.connect(format!("tcp://{}", listener.local_addr().unwrap()))
        .unwrap();
    drop(soon(listener.accept()).await.unwrap());
    eventually(|| failed(state(&push))).await;

    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let disconnected = with(|o| o.reconnect_stop_after_disconnect = Some(true));
    let push = PushSocket::with_options(&context, disconnected).unwrap();
    push.connect(&endpoint).unwrap();
    passes(&push, &pull).await;
    drop(pull);
    eventually(|| failed(state(&push))).await;
}

/// The other end of a conversation that was cut is dialled again only where that is asked for.
#[tokio::test]
async fn zmq_5_a_pair_is_not_dialled_again_unless_asked() {
    let context = Context::new();
    for (options, returns) in [
        (with(|_| {}), false),
        (
            with(|o| o.reconnect_stop_after_disconnect = Some(false)),
            true,
        ),
    ] {
        let here = PairSocket::new(&context).unwrap();
        let endpoint = here.bind(format!("tcp://{}", free_address())).unwrap();
        let there = PairSocket::with_options(&context, options).unwrap();
        there.connect(&endpoint).unwrap();
        there.send("hello").await.unwrap();
        assert_eq!(soon(here.recv()).await.unwrap().first(), "hello");
        drop(here);
        let state = || there.endpoints()[0].state.clone();
        if returns {
            let successor = PairSocket::new(&context).unwrap();
            eventually(|| successor.bind(&endpoint).is_ok()).await;
            there.send("again").await.unwrap();
            assert_eq!(soon(successor.recv()).await.unwrap().first(), "again");
        } else {
            eventually(|| matches!(state(), EndpointState::Failed { .. })).await;
        }
    }
}

/// A server that accepts and closes is not called faster and faster.
#[tokio::test]
async fn zmq_10_2_a_server_that_closes_at_once_is_called_more_and_more_slowly() {
    let context = Context::new();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let options = with(|o| {
        o.reconnect_ivl = Some(Duration::from_millis(4));
        o.reconnect_ivl_max = Duration::from_millis(64);
    });
    let push = PushSocket::with_options(&context, options).unwrap();
    let mut monitor = push.monitor(EventKind::ConnectRetried as u32);
    push.connect(format!("tcp://{}", listener.local_addr().unwrap()))
        .unwrap();
    let closing = async {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            drop(Raw { stream });
        }
    };
    let delays = async {
        let mut delays = Vec::new();
        for _ in 0..6 {
            delays.push(event(&mut monitor, EventKind::ConnectRetried).await.value);
        }
        delays
    };
    let delays = tokio::select! {
        delays = delays => delays,
        never = closing => never,
    };
    assert!(delays[0] <= 6 && delays[5] >= 32, "{delays:?}");
}

/// A host that does not answer is given up after `connect_timeout`, and tried again. [zmq 10.1]
#[tokio::test]
async fn zmq_10_1_a_silent_host_is_given_up_and_tried_again() {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let silent = socket.listen(0).unwrap();
    let address = silent.local_addr().unwrap();
    // Nobody accepts: with a full queue the system does not answer any more.
    let mut queue = Vec::new();
    let limit = Duration::from_millis(50);
    while let Ok(queued) =
        tokio::time::timeout(limit, tokio::net::TcpStream::connect(address)).await
    {
        queue.push(queued.unwrap());
        assert!(queue.len() < 100, "the accept queue never filled");
    }
    let context = Context::new();
    let push = PushSocket::with_options(&context, with(|o| o.connect_timeout = limit)).unwrap();
    let mut monitor = push.monitor(u32::MAX);
    push.connect(format!("tcp://{address}")).unwrap();
    for _ in 0..2 {
        let given_up = event(&mut monitor, EventKind::Closed).await;
        assert_eq!(given_up.detail, "timed out");
        event(&mut monitor, EventKind::ConnectRetried).await;
    }
}
