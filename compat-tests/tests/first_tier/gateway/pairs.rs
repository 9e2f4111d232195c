//! End-to-end tests of the gateway binary against independent implementations that are Rust crates:
//! rumqttd, fe2o3-amqp, zeromq and the released `weida` crate.
//!
//! Each test routes messages from one of these peers to another.

mod amqp;
mod mqtt;
mod published;
mod zmq;

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use tokio::sync::mpsc;
use tokio::time::timeout;
use weida_testkit::{Gateway, TIMEOUT};

const MESSAGES: usize = 200;
const PROBE: &[u8] = b"probe";

/// One end of a route, with the peer behind it.
struct RouteEndFixture {
    /// The configuration tables that this end needs.
    tables: String,
    /// The value of the route's `from` or `to`.
    route_end: String,
    /// Whether the end has acknowledgements, which an at-least-once route requires.
    acknowledges: bool,
    /// Connects the peer and moves payloads between it and the test's channel.
    peer: LocalBoxFuture<'static, ()>,
}

impl RouteEndFixture {
    fn new(tables: String, route_end: &str, peer: impl Future<Output = ()> + 'static) -> Self {
        Self {
            tables,
            route_end: route_end.to_owned(),
            acknowledges: true,
            peer: peer.boxed_local(),
        }
    }
}

type Outgoing = mpsc::Receiver<Vec<u8>>;
type Incoming = mpsc::Sender<Vec<u8>>;

/// Returns a distinct binary payload of up to 8 KiB.
fn payload(index: usize) -> Vec<u8> {
    let bytes = (0..=u8::MAX).cycle().skip(index).take(1 + index * 40);
    bytes.collect()
}

async fn assert_route_delivers_every_payload(
    source: impl AsyncFnOnce(Outgoing) -> RouteEndFixture,
    destination: impl AsyncFnOnce(Incoming) -> RouteEndFixture,
) {
    let (send, outgoing) = mpsc::channel(MESSAGES);
    let (incoming, mut received) = mpsc::channel(MESSAGES);
    let from = source(outgoing).await;
    let to = destination(incoming).await;
    let delivery = if from.acknowledges && to.acknowledges {
        "at-least-once"
    } else {
        "at-most-once"
    };
    let config = format!(
        "[gateway]\ndata_dir = 'data'\n[admin]\nbind = '127.0.0.1:0'\n{}\n{}\n\
         [[route]]\nname = 'test'\nfrom = {}\nto = {}\ndelivery = '{delivery}'\n",
        from.tables, to.tables, from.route_end, to.route_end,
    );
    let builder = Gateway::builder().config(&config).grace(Duration::ZERO);
    let _gateway = builder.start().await;

    let exchange = async {
        // The first probe that arrives shows that both peers are connected and subscribed.
        loop {
            send.send(PROBE.to_vec()).await.unwrap();
            if timeout(Duration::from_millis(50), received.recv())
                .await
                .is_ok()
            {
                break;
            }
        }
        let mut missing: BTreeSet<_> = (0..MESSAGES).map(payload).collect();
        for payload in &missing {
            send.send(payload.clone()).await.unwrap();
        }
        while !missing.is_empty() {
            let payload = received.recv().await.unwrap();
            let is_expected = payload == PROBE || missing.remove(&payload);
            assert!(is_expected, "duplicate or corrupt payload: {payload:?}");
        }
    };
    tokio::select! {
        () = from.peer => panic!("the sending peer stopped"),
        () = to.peer => panic!("the receiving peer stopped"),
        done = timeout(TIMEOUT, exchange) => done.expect("every payload arrives"),
    }
}

macro_rules! routes {
    ($($test:ident: $source:ident => $destination:ident,)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $test() {
            assert_route_delivers_every_payload($source::source, $destination::destination).await;
        }
    )*};
}

// `sites.rs` has the routes from weida to weida.
routes! {
    rumqttd_to_rumqttd: mqtt => mqtt,
    rumqttd_to_fe2o3: mqtt => amqp,
    rumqttd_to_zeromq: mqtt => zmq,
    rumqttd_to_published_weida: mqtt => published,
    fe2o3_to_rumqttd: amqp => mqtt,
    fe2o3_to_fe2o3: amqp => amqp,
    fe2o3_to_zeromq: amqp => zmq,
    fe2o3_to_published_weida: amqp => published,
    zeromq_to_rumqttd: zmq => mqtt,
    zeromq_to_fe2o3: zmq => amqp,
    zeromq_to_zeromq: zmq => zmq,
    zeromq_to_published_weida: zmq => published,
    published_weida_to_rumqttd: published => mqtt,
    published_weida_to_fe2o3: published => amqp,
    published_weida_to_zeromq: published => zmq,
}
