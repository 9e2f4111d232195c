//! Binding, connecting and reconnecting.

use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use weida_testkit::{SteppedClock, free_address, wait_until};
use weida_zmq::{Context, EndpointState, Error, EventKind, PairSocket, PullSocket, PushSocket};

use crate::sockets::support::{RawPeer, options_with, wait_for_event, with_timeout};

async fn assert_delivers(push: &PushSocket, pull: &PullSocket) {
    push.send("x").await.unwrap();
    assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "x");
}

#[tokio::test]
async fn wildcard_bind_is_resolved_and_can_be_unbound() {
    let context = Context::new();
    for wildcard in ["tcp://*:*", "tcp://127.0.0.1:0", "ipc://*"] {
        let pull = PullSocket::new(&context).unwrap();
        assert_eq!(pull.last_endpoint(), None);
        let endpoint = pull.bind(wildcard).unwrap();
        assert_eq!(pull.last_endpoint().as_deref(), Some(endpoint.as_str()));
        assert!(!endpoint.as_str().contains('*'), "{endpoint}");
        let push = PushSocket::new(&context).unwrap();
        push.connect(&endpoint).unwrap();
        assert_delivers(&push, &pull).await;
        pull.unbind(&endpoint).unwrap().await;
        assert!(matches!(
            pull.unbind(&endpoint),
            Err(Error::NoSuchEndpoint { .. })
        ));
        if wildcard.starts_with("ipc") {
            continue; // the directory has been removed
        }
        // The address can be bound again.
        let other = PullSocket::new(&context).unwrap();
        other.bind(&endpoint).unwrap();
    }
}

#[tokio::test]
async fn ipc_wildcard_creates_a_private_directory() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let first = pull.bind("ipc://*").unwrap();
    let second = pull.bind("ipc://*").unwrap();
    assert_ne!(first, second);
    let dir = std::path::Path::new(&first.as_str()["ipc://".len()..])
        .parent()
        .unwrap()
        .to_owned();
    assert_eq!(dir.metadata().unwrap().mode() & 0o777, 0o700);
    drop(pull);
    wait_until(|| !dir.exists()).await;
}

#[tokio::test]
async fn connect_uses_the_source_address() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let target = endpoint.as_str().trim_start_matches("tcp://");
    let push = PushSocket::new(&context).unwrap();
    push.connect(format!("tcp://127.0.0.9:0;{target}")).unwrap();
    push.send("x").await.unwrap();
    let message = with_timeout(pull.recv()).await.unwrap();
    let from = message.peer().unwrap().remote_address.unwrap();
    assert_eq!(from.ip().to_string(), "127.0.0.9");
}

#[tokio::test]
async fn connect_resolves_host_names() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let port = endpoint.as_str().rsplit(':').next().unwrap();
    let push = PushSocket::new(&context).unwrap();
    push.connect(format!("tcp://localhost:{port}")).unwrap();
    assert_delivers(&push, &pull).await;
}

#[tokio::test]
async fn bind_listener_uses_an_existing_listener() {
    let context = Context::new();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind_listener(listener).unwrap();
    assert_eq!(endpoint.as_str(), format!("tcp://{address}"));
    let push = PushSocket::new(&context).unwrap();
    push.connect(&endpoint).unwrap();
    assert_delivers(&push, &pull).await;
}

#[tokio::test]
async fn bind_accepts_an_interface_name() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://lo:*").unwrap();
    assert!(endpoint.as_str().starts_with("tcp://127."), "{endpoint}");
    let push = PushSocket::new(&context).unwrap();
    push.connect(&endpoint).unwrap();
    assert_delivers(&push, &pull).await;
    let missing = "tcp://nosuchif0:*";
    assert_eq!(
        pull.bind(missing),
        Err(Error::AddrNotAvailable {
            endpoint: missing.to_owned()
        })
    );
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn bind_to_device_restricts_the_interface() {
    let context = Context::new();
    let options_for_device =
        |device: &str| options_with(|o| o.bind_to_device = Some(device.to_owned()));
    let pull = PullSocket::with_options(&context, options_for_device("lo")).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let push = PushSocket::with_options(&context, options_for_device("lo")).unwrap();
    push.connect(&endpoint).unwrap();
    assert_delivers(&push, &pull).await;
    let missing = PullSocket::with_options(&context, options_for_device("nosuchif0")).unwrap();
    assert!(missing.bind(format!("tcp://{}", free_address())).is_err());
}

#[tokio::test]
async fn inproc_can_reconnect_after_disconnect() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("inproc://again").unwrap();
    let push = PushSocket::new(&context).unwrap();
    for _ in 0..3 {
        push.connect(&endpoint).unwrap();
        assert_delivers(&push, &pull).await;
        push.disconnect(&endpoint).unwrap();
        wait_until(|| pull.peers().is_empty()).await;
        assert_eq!(push.try_send("x").unwrap_err().reason, Error::Again);
    }
}

#[tokio::test]
async fn reconnecting_can_be_disabled() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind(format!("tcp://{}", free_address())).unwrap();
    let push =
        PushSocket::with_options(&context, options_with(|o| o.reconnect_ivl = None)).unwrap();
    push.connect(&endpoint).unwrap();
    assert_delivers(&push, &pull).await;
    pull.close_within(Duration::MAX).await;
    let failed = |state: &EndpointState| matches!(state, EndpointState::Failed { .. });
    wait_until(|| failed(&push.endpoints()[0].state)).await;
    let pull = PullSocket::new(&context).unwrap();
    pull.bind(&endpoint).unwrap();
    // An explicit `connect` starts over.
    push.connect(&endpoint).unwrap();
    assert_delivers(&push, &pull).await;
}

#[tokio::test]
async fn reconnect_stop_options_end_reconnecting() {
    let context = Context::new();
    let state = |push: &PushSocket| push.endpoints()[0].state.clone();
    let failed = |state: EndpointState| matches!(state, EndpointState::Failed { .. });

    let free = free_address();
    let refused = options_with(|o| o.reconnect_stop_conn_refused = true);
    let push = PushSocket::with_options(&context, refused).unwrap();
    push.connect(format!("tcp://{free}")).unwrap();
    wait_until(|| failed(state(&push))).await;

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let handshake = options_with(|o| o.reconnect_stop_handshake_failed = true);
    let push = PushSocket::with_options(&context, handshake).unwrap();
    push.connect(format!("tcp://{}", listener.local_addr().unwrap()))
        .unwrap();
    drop(with_timeout(listener.accept()).await.unwrap());
    wait_until(|| failed(state(&push))).await;

    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let disconnected = options_with(|o| o.reconnect_stop_after_disconnect = true);
    let push = PushSocket::with_options(&context, disconnected).unwrap();
    push.connect(&endpoint).unwrap();
    assert_delivers(&push, &pull).await;
    drop(pull);
    wait_until(|| failed(state(&push))).await;
}

#[tokio::test]
async fn pair_reconnects() {
    let context = Context::new();
    let endpoint = format!("tcp://{}", free_address());
    let client = PairSocket::with_options(&context, options_with(|_| {})).unwrap();
    client.connect(&endpoint).unwrap();
    for round in ["first", "second"] {
        let server = PairSocket::new(&context).unwrap();
        server.bind(&endpoint).unwrap();
        client.send(round).await.unwrap();
        assert_eq!(with_timeout(server.recv()).await.unwrap().first(), round);
        server.close().await;
        wait_until(|| client.peers().is_empty()).await;
    }
}

#[tokio::test]
async fn backoff_grows_when_the_server_closes_immediately() {
    let context = Context::new();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let options = options_with(|o| {
        o.reconnect_ivl = Some(Duration::from_millis(4));
        o.reconnect_ivl_max = Duration::from_millis(64);
    });
    let push = PushSocket::with_options(&context, options).unwrap();
    let mut monitor = push.monitor(EventKind::CONNECT_RETRIED);
    push.connect(format!("tcp://{}", listener.local_addr().unwrap()))
        .unwrap();
    let closing = async {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            drop(RawPeer { stream });
        }
    };
    let delays = async {
        let mut delays = Vec::new();
        for _ in 0..6 {
            delays.push(
                wait_for_event(&mut monitor, EventKind::CONNECT_RETRIED)
                    .await
                    .value,
            );
        }
        delays
    };
    let delays = tokio::select! {
        delays = delays => delays,
        never = closing => never,
    };
    assert!(delays[0] <= 6 && delays[5] >= 32, "{delays:?}");
}

#[tokio::test]
async fn connect_times_out_and_retries() {
    let _clock = SteppedClock::start();
    let silent = weida_testkit::SilentPort::open().await;
    let address = silent.address;
    let limit = Duration::from_millis(500);
    let context = Context::new();
    let push =
        PushSocket::with_options(&context, options_with(|o| o.connect_timeout = limit)).unwrap();
    let mut monitor = push.monitor(EventKind::all());
    push.connect(format!("tcp://{address}")).unwrap();
    for _ in 0..2 {
        let closed = wait_for_event(&mut monitor, EventKind::CLOSED).await;
        assert_eq!(closed.detail, "timed out");
        wait_for_event(&mut monitor, EventKind::CONNECT_RETRIED).await;
    }
}
