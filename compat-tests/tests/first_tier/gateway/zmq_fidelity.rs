//! Arbitrary multipart messages cross one gateway, and two, unchanged and in order.

use std::cell::RefCell;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use tokio::time::timeout;
use weida_compat_tests::zmq_config::{endpoint, listener, route, start};
use weida_testkit::{Gateway, TIMEOUT};
use weida_zmq::{
    Context, DealerSocket, Message, PairSocket, PubSocket, PullSocket, PushSocket, RouterSocket,
    SocketRecv, SocketSend, SubSocket,
};

/// The prefix of one subscriber. It ends with a separator, so a gateway narrows its weida filter.
const PREFIX: &str = "a.b.";

/// Returns the routes that connect socket `name` in both directions to the gateway at `url`. That
/// gateway itself passes an empty `url`.
fn two_way(name: &str, url: &str) -> String {
    let forward = format!("{url}/{name}");
    let back = format!("{url}/{name}-back");
    let (sent, received) = if url.is_empty() {
        (back, forward)
    } else {
        (forward, back)
    };
    route(&format!("{name}-from"), name, &sent) + &route(&format!("{name}-to"), &received, name)
}

fn messages() -> impl Strategy<Value = Vec<Message>> {
    let bytes = |sizes| vec(any::<u8>(), sizes);
    let frame = prop_oneof![
        3 => Just(Vec::new()),
        3 => "[ab.*#%2AE ]{1,12}".prop_map(String::into_bytes),
        3 => bytes(0..8).prop_map(|rest| [PREFIX.as_bytes(), &rest].concat()),
        3 => bytes(1..40),
        1 => (any::<u8>(), 200..100_000_usize).prop_map(|(byte, size)| vec![byte; size]),
    ];
    vec(vec(frame, 1..5).prop_map(Message::multipart), 1..8)
}

async fn recv(socket: &mut impl SocketRecv) -> Message {
    timeout(TIMEOUT, socket.recv())
        .await
        .expect("a message arrives")
        .unwrap()
}

async fn assert_crosses(from: &mut impl SocketSend, to: &mut impl SocketRecv, sent: &[Message]) {
    for message in sent {
        from.send(message.clone()).await.unwrap();
    }
    for message in sent {
        assert_eq!(recv(to).await, *message);
    }
}

/// Sends requests to an echo service, which must see two routing frames in front of each, and
/// replies twice.
async fn assert_echoes((client, service): &mut (DealerSocket, RouterSocket), sent: &[Message]) {
    for message in sent {
        client.send(message.clone()).await.unwrap();
        let request = recv(service).await;
        assert_eq!(request.frames()[2..], *message.frames());
        for _ in 0..2 {
            service.send(request.clone()).await.unwrap();
        }
        for _ in 0..2 {
            assert_eq!(recv(client).await, *message);
        }
    }
}

/// The peers on both sides of one gateway or two.
struct Peers {
    publisher: PubSocket,
    subscriber: SubSocket,
    pipeline: (PushSocket, PullSocket),
    pair: (PairSocket, PairSocket),
    proxied: (DealerSocket, RouterSocket),
    requests: (DealerSocket, RouterSocket),
}

impl Peers {
    /// Connects to the listeners of `near`, and to those of `far`, whose names end with `suffix`.
    async fn connect(near: &Gateway, far: &Gateway, suffix: &str, prefix: &'static str) -> Self {
        let context = Context::new();
        macro_rules! connected {
            ($socket:ident, $gateway:expr, $name:expr) => {{
                let socket = $socket::new(&context).unwrap();
                socket.connect(&endpoint($gateway, $name).await).unwrap();
                socket
            }};
        }
        macro_rules! both {
            ($name:literal, $near:ident, $far:ident) => {
                (
                    connected!($near, near, $name),
                    connected!($far, far, &format!("{}{suffix}", $name)),
                )
            };
        }
        let (subscriber, publisher) = both!("feed", SubSocket, PubSocket);
        subscriber.subscribe(prefix).unwrap();
        let mut peers = Self {
            publisher,
            subscriber,
            pipeline: both!("jobs", PushSocket, PullSocket),
            pair: both!("pair", PairSocket, PairSocket),
            proxied: both!("proxied", DealerSocket, RouterSocket),
            requests: both!("requests", DealerSocket, RouterSocket),
        };
        timeout(TIMEOUT, peers.wait_for_subscription())
            .await
            .unwrap();
        peers
    }

    /// Publishes probes until one arrives, and reads the rest of them.
    async fn wait_for_subscription(&mut self) {
        let [probe, last] = ["probe", "last"].map(|text| Message::from(format!("{PREFIX}{text}")));
        loop {
            self.publisher.send(probe.clone()).await.unwrap();
            if timeout(Duration::from_millis(50), self.subscriber.recv())
                .await
                .is_ok()
            {
                break;
            }
        }
        self.publisher.send(last.clone()).await.unwrap();
        while recv(&mut self.subscriber).await != last {}
    }

    async fn assert_unchanged(&mut self, sent: &[Message], prefix: &str) {
        for message in sent {
            self.publisher.send(message.clone()).await.unwrap();
        }
        let is_subscribed = |message: &&Message| message.first().starts_with(prefix.as_bytes());
        for message in sent.iter().filter(is_subscribed) {
            assert_eq!(recv(&mut self.subscriber).await, *message);
        }
        assert_crosses(&mut self.pipeline.0, &mut self.pipeline.1, sent).await;
        assert_crosses(&mut self.pair.0, &mut self.pair.1, sent).await;
        assert_crosses(&mut self.pair.1, &mut self.pair.0, sent).await;
        assert_echoes(&mut self.proxied, sent).await;
        assert_echoes(&mut self.requests, sent).await;
    }
}

/// The name of each pair of sockets, with the patterns of its near and its far socket.
const SOCKETS: [(&str, &str, &str); 5] = [
    ("feed", "pub", "sub"),
    ("jobs", "pull", "push"),
    ("pair", "pair", "pair"),
    ("proxied", "router", "dealer"),
    ("requests", "router", "dealer"),
];

async fn one_gateway() -> Gateway {
    let tables = SOCKETS.map(|(name, near, far)| {
        let other = format!("{name}2");
        let route = match name {
            "feed" => route(name, &other, name),
            "requests" => route(name, "socket = 'requests', on_error = 'frames'", &other),
            _ => route(name, name, &other),
        };
        listener(name, near) + &listener(&other, far) + &route
    });
    start(&tables).await
}

async fn two_gateways() -> (Gateway, Gateway) {
    let far = start(&[
        SOCKETS.map(|(name, _, far)| listener(name, far)).concat(),
        route("feed", "feed", "/feed"),
        route("jobs", "/jobs", "jobs"),
        two_way("pair", ""),
        two_way("proxied", ""),
        route(
            "requests",
            "weida = '/requests', pattern = 'reply'",
            "requests",
        ),
    ])
    .await;
    let url = &far.weida;
    let near = start(&[
        SOCKETS.map(|(name, near, _)| listener(name, near)).concat(),
        route("feed", &format!("{url}/feed"), "feed"),
        route("jobs", "jobs", &format!("{url}/jobs")),
        two_way("pair", url),
        two_way("proxied", url),
        route(
            "requests",
            "requests",
            &format!("weida = '{url}/requests', pattern = 'request'"),
        ),
    ])
    .await;
    (near, far)
}

#[test]
fn any_message_arrives_unchanged_directly_and_across_two_gateways() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let (only, (near, far)) =
        runtime.block_on(async { tokio::join!(one_gateway(), two_gateways()) });
    let direct = RefCell::new(runtime.block_on(Peers::connect(&only, &only, "2", "")));
    let across = RefCell::new(runtime.block_on(Peers::connect(&near, &far, "", PREFIX)));
    let mut runner = TestRunner::new(Config {
        cases: 48,
        // A failed case leaves messages in the sockets, which would fail every smaller one.
        max_shrink_iters: 0,
        failure_persistence: None,
        ..Config::default()
    });
    let result = runner.run(&messages(), |sent| {
        runtime.block_on(direct.borrow_mut().assert_unchanged(&sent, ""));
        runtime.block_on(across.borrow_mut().assert_unchanged(&sent, PREFIX));
        Ok(())
    });
    result.unwrap();
}
