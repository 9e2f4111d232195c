//! Every compatible pair of socket types, with either side binding, over TCP and IPC, with every
//! mechanism.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::timeout;
use weida_zmq::{
    Context, CurveAuth, DealerSocket, Message, PairSocket, PlainAuth, PubSocket, PullSocket,
    PushSocket, RepSocket, ReqSocket, RouterSocket, Security, SocketOptions, SubSocket, XPubSocket,
    XSubSocket,
};

use crate::zmq::peer::{CurveKeys, Library, LibzmqPeer, TIMEOUT};

const COUNT: u64 = 10;
const SIZE: u64 = 300;

/// Defines an enum over all socket types.
macro_rules! any_socket {
    ($($name:ident($socket:ident)),* $(,)?) => {
        enum Any { $($name($socket),)* }

        impl Any {
            fn bind(&self, endpoint: &str) -> String {
                match self {
                    $(Self::$name(socket) => socket.bind(endpoint).unwrap().to_string(),)*
                }
            }

            fn connect(&self, endpoint: &str) {
                match self { $(Self::$name(socket) => socket.connect(endpoint).unwrap(),)* }
            }

            async fn connected(&self) {
                match self { $(Self::$name(socket) => socket.wait_for_peers(1).await.unwrap(),)* }
            }
        }
    };
}

any_socket! {
    Push(PushSocket), Pull(PullSocket), Req(ReqSocket), Rep(RepSocket), Dealer(DealerSocket),
    Router(RouterSocket),
    Pub(PubSocket), Sub(SubSocket), XPub(XPubSocket), XSub(XSubSocket), Pair(PairSocket),
}

impl Any {
    fn new(kind: &str, options: SocketOptions) -> Self {
        let context = Context::new();
        match kind {
            "PUSH" => Self::Push(PushSocket::with_options(&context, options).unwrap()),
            "PULL" => Self::Pull(PullSocket::with_options(&context, options).unwrap()),
            "REQ" => Self::Req(ReqSocket::with_options(&context, options).unwrap()),
            "REP" => Self::Rep(RepSocket::with_options(&context, options).unwrap()),
            "DEALER" => Self::Dealer(DealerSocket::with_options(&context, options).unwrap()),
            "ROUTER" => Self::Router(RouterSocket::with_options(&context, options).unwrap()),
            "PUB" => Self::Pub(PubSocket::with_options(&context, options).unwrap()),
            "XPUB" => Self::XPub(XPubSocket::with_options(&context, options).unwrap()),
            "XSUB" => Self::XSub(XSubSocket::with_options(&context, options).unwrap()),
            "PAIR" => Self::Pair(PairSocket::with_options(&context, options).unwrap()),
            "SUB" => {
                let sub = SubSocket::with_options(&context, options).unwrap();
                sub.subscribe("topic").unwrap();
                Self::Sub(sub)
            }
            other => panic!("{other}"),
        }
    }

    async fn send(&mut self, frames: Vec<Vec<u8>>) {
        let message = Message::multipart(frames);
        match self {
            Self::Push(socket) => socket.send(message).await,
            Self::Req(socket) => socket.send(message).await,
            Self::Rep(socket) => socket.send(message).await,
            Self::Dealer(socket) => socket.send(message).await,
            Self::Router(socket) => socket.send(message).await,
            Self::Pub(socket) => socket.send(message).await,
            Self::XPub(socket) => socket.send(message).await,
            Self::Pair(socket) => socket.send(message).await,
            Self::Pull(_) | Self::Sub(_) | Self::XSub(_) => panic!("receives only"),
        }
        .unwrap();
    }

    async fn recv(&mut self) -> Vec<Vec<u8>> {
        let message = match self {
            Self::Pull(socket) => socket.recv().await,
            Self::Req(socket) => socket.recv().await,
            Self::Rep(socket) => socket.recv().await,
            Self::Dealer(socket) => socket.recv().await,
            Self::Router(socket) => socket.recv().await,
            Self::Sub(socket) => socket.recv().await,
            Self::XSub(socket) => socket.recv().await,
            Self::Pair(socket) => socket.recv().await,
            Self::Push(_) | Self::Pub(_) | Self::XPub(_) => panic!("sends only"),
        };
        message
            .unwrap()
            .into_frames()
            .into_iter()
            .map(Vec::from)
            .collect()
    }

    /// Runs this side of a job.
    async fn run(&mut self, action: &str, prefix_frames: &[&str], size: u64) {
        let numbered = |number: u64| {
            let mut frames: Vec<Vec<u8>> = prefix_frames
                .iter()
                .map(|part| part.as_bytes().to_vec())
                .collect();
            let body = usize::try_from(size).unwrap();
            frames.extend([
                b"topic".to_vec(),
                number.to_string().into_bytes(),
                vec![b'x'; body],
            ]);
            frames
        };
        match self {
            Self::Pub(socket) => socket.wait_for_subscribers(b"topic", 1).await.unwrap(),
            Self::XPub(socket) => socket.wait_for_subscribers(b"topic", 1).await.unwrap(),
            Self::XSub(socket) => socket.subscribe("topic").unwrap(),
            Self::Router(_) if action == "ask" => self.connected().await,
            _ => {}
        }
        for number in 0..COUNT {
            match action {
                "send" => self.send(numbered(number)).await,
                "receive" => assert_eq!(self.recv().await, numbered(number)),
                "echo" => {
                    let frames = self.recv().await;
                    self.send(frames).await;
                }
                "ask" => {
                    self.send(numbered(number)).await;
                    assert_eq!(self.recv().await, numbered(number));
                }
                other => panic!("{other}"),
            }
        }
    }
}

/// Test cases: local socket type and action, libzmq's socket type and action, and the frames that
/// precede each request.
const PAIRINGS: &[(&str, &str, &str, &str, &[&str])] = &[
    ("PUSH", "send", "PULL", "receive", &[]),
    ("PULL", "receive", "PUSH", "send", &[]),
    ("REQ", "ask", "REP", "echo", &[]),
    ("REP", "echo", "REQ", "ask", &[]),
    ("REQ", "ask", "ROUTER", "echo", &[]),
    ("ROUTER", "echo", "REQ", "ask", &[]),
    ("DEALER", "ask", "REP", "echo", &[""]),
    ("REP", "echo", "DEALER", "ask", &[""]),
    ("DEALER", "ask", "ROUTER", "echo", &[]),
    ("ROUTER", "echo", "DEALER", "ask", &[]),
    ("DEALER", "ask", "DEALER", "echo", &[]),
    ("DEALER", "echo", "DEALER", "ask", &[]),
    ("ROUTER", "ask", "ROUTER", "echo", &["py"]),
    ("PUB", "send", "SUB", "receive", &[]),
    ("XPUB", "send", "SUB", "receive", &[]),
    ("SUB", "receive", "XPUB", "publish", &[]),
    ("XSUB", "receive", "XPUB", "publish", &[]),
    ("PAIR", "ask", "PAIR", "echo", &[]),
    ("PAIR", "echo", "PAIR", "ask", &[]),
];

fn security(mechanism: &str, server: bool, keys: &CurveKeys) -> Security {
    match (mechanism, server) {
        ("PLAIN", true) => {
            let users = BTreeMap::from([(b"ann".to_vec(), b"secret".to_vec().into())]);
            Security::PlainServer(PlainAuth::Users(users))
        }
        ("PLAIN", false) => Security::PlainClient {
            user: "ann".into(),
            password: b"secret".to_vec().into(),
        },
        ("CURVE", true) => Security::CurveServer {
            secret: keys.server.clone(),
            auth: CurveAuth::Keys([keys.client.public()].into()),
        },
        ("CURVE", false) => Security::CurveClient {
            secret: keys.client.clone(),
            server: keys.server.public(),
        },
        _ => Security::Null,
    }
}

async fn all_pairings(library: Library, mechanism: &str) {
    let mut peer = LibzmqPeer::start(library).await;
    let keys = CurveKeys::new();
    for (kind, action, their_kind, their_action, prefix_frames) in PAIRINGS {
        for transport in ["tcp", "ipc"] {
            for we_bind in [true, false] {
                let case = format!(
                    "{kind}-{their_kind} {their_action} {transport} {mechanism} we_bind={we_bind}"
                );
                if *their_kind == "REQ" && !we_bind && mechanism != "NULL" {
                    // A libzmq REQ that is the security server never receives a reply, not even
                    // from libzmq.
                    continue;
                }
                println!("{case}");
                let mut options = SocketOptions::default();
                options.security = security(mechanism, we_bind, &keys);
                let mut socket = Any::new(kind, options);
                let mut job = json!({
                    "type": their_kind, "do": their_action, "mechanism": mechanism,
                    "server": !we_bind,
                    "keys": keys.to_json(), "count": COUNT, "size": SIZE,
                });
                if *their_action == "ask" {
                    job["head"] = json!(prefix_frames);
                }
                if *their_kind == "SUB" {
                    job["subscribe"] = json!(["topic"]);
                }
                if *their_kind == "ROUTER" && *kind == "ROUTER" {
                    job["identity"] = json!("py");
                }
                if we_bind {
                    let endpoint = if transport == "tcp" {
                        "tcp://127.0.0.1:*"
                    } else {
                        "ipc://*"
                    };
                    job["connect"] = json!(socket.bind(endpoint));
                    peer.start_job(&job).await;
                } else {
                    let endpoint = if transport == "tcp" {
                        "tcp://127.0.0.1:*"
                    } else {
                        "ipc://*"
                    };
                    job["bind"] = json!(endpoint);
                    socket.connect(&peer.start_job(&job).await);
                }
                timeout(
                    TIMEOUT,
                    socket.run(
                        action,
                        if *action == "ask" { prefix_frames } else { &[] },
                        SIZE,
                    ),
                )
                .await
                .unwrap_or_else(|_| panic!("{case}"));
                assert_eq!(peer.finish_job().await, json!(COUNT), "{case}");
            }
        }
    }
}

macro_rules! pairings {
    ($($name:ident: $library:ident $mechanism:literal,)*) => {$(
        #[tokio::test]
        async fn $name() {
            all_pairings(Library::$library, $mechanism).await;
        }
    )*};
}

pairings! {
    every_pairing_with_libzmq_with_null: Wheel "NULL",
    every_pairing_with_libzmq_with_plain: Wheel "PLAIN",
    every_pairing_with_libzmq_with_curve: Wheel "CURVE",
    every_pairing_with_debian_libzmq_with_null: Debian "NULL",
    every_pairing_with_debian_libzmq_with_plain: Debian "PLAIN",
    every_pairing_with_debian_libzmq_with_curve: Debian "CURVE",
}

/// Sends messages of almost 64 MiB in both directions.
#[tokio::test]
async fn large_frames_pass_both_ways() {
    let mut peer = LibzmqPeer::start(Library::Wheel).await;
    let size = 64 * 1024 * 1024 - 100;
    for (kind, action, their_kind, their_action) in [
        ("PUSH", "send", "PULL", "receive"),
        ("PULL", "receive", "PUSH", "send"),
    ] {
        let mut options = SocketOptions::default();
        // Ten such messages exceed the default `queue_bytes`.
        options.queue_bytes = 1 << 30;
        let mut socket = Any::new(kind, options);
        let job: Value = json!({
            "type": their_kind, "do": their_action, "connect": socket.bind("tcp://127.0.0.1:*"),
            "count": COUNT, "size": size,
        });
        peer.start_job(&job).await;
        timeout(TIMEOUT, socket.run(action, &[], size))
            .await
            .unwrap();
        assert_eq!(peer.finish_job().await, json!(COUNT));
    }
}

/// Both sides reply to PINGs while a REQ/REP exchange is idle.
#[tokio::test]
async fn heartbeats_keep_an_idle_req_connected() {
    let mut peer = LibzmqPeer::start(Library::Wheel).await;
    let mut options = SocketOptions::default();
    options.heartbeat_ivl = Duration::from_millis(20);
    options.heartbeat_timeout = Some(Duration::from_secs(2));
    options.heartbeat_ttl = Duration::from_secs(2);
    let context = Context::new();
    let mut req = ReqSocket::with_options(&context, options).unwrap();
    let mut monitor = req.monitor(weida_zmq::EventKind::DISCONNECTED);
    let endpoint = peer
        .start_job(&json!({
            "type": "REP", "do": "echo", "bind": "tcp://127.0.0.1:*", "count": 2,
            "options": {"HEARTBEAT_IVL": 20, "HEARTBEAT_TIMEOUT": 2000, "HEARTBEAT_TTL": 2000},
        }))
        .await;
    req.connect(&endpoint).unwrap();
    req.send("before").await.unwrap();
    let reply = timeout(TIMEOUT, req.recv()).await.unwrap().unwrap();
    assert_eq!(reply.first(), b"before".as_slice());

    // Stay idle for longer than the timeout of either side.
    let event = timeout(Duration::from_secs(3), monitor.next()).await;
    assert!(event.is_err(), "{event:?}");

    req.send("after").await.unwrap();
    let reply = timeout(TIMEOUT, req.recv()).await.unwrap().unwrap();
    assert_eq!(reply.first(), b"after".as_slice());
    peer.finish_job().await;
}
