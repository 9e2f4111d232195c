//! The receivers of what the fleet sends: a subscriber of the readings, and a webhook for the
//! pictures.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use weida::{ClientTls, Identity, Runtime, RuntimeConfig, Trust};
use weida_testkit::{Gateway, TIMEOUT, eventually};

use super::device::{Entrance, Session, label_of};
use super::plan::Reader;
use crate::common::config::TestConfig as _;

/// The configuration that passes the readings to weida subscribers.
pub(super) const WEIDA_PATH: &str = r#"
[[listener]]
name = "programs"
protocol = "weida"
bind = "127.0.0.1:0"
[[acl]]
principals = ["peer:*"]
subscribe = ["/plant"]
[[route]]
name = "readings"
from = { listener = "devices", topic = "plant/#" }
to = { weida = "/plant" }
"#;

pub(super) struct Readers {
    pub(super) webhook: SocketAddr,
    /// The labels that have arrived during the current moment.
    arrived: Arc<Mutex<HashSet<String>>>,
    tasks: JoinSet<()>,
}

impl Readers {
    /// Starts the webhook.
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut readers = Self {
            webhook: listener.local_addr().unwrap(),
            arrived: Arc::default(),
            tasks: JoinSet::new(),
        };
        let record = readers.recorder();
        let service = service_fn(move |request: Request<Incoming>| {
            let record = record.clone();
            async move {
                record(label_of(&request.into_body().collect().await?.to_bytes()));
                Ok::<_, hyper::Error>(Response::new(Empty::<Bytes>::new()))
            }
        });
        readers.tasks.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let stream = TokioIo::new(listener.accept().await.unwrap().0);
                connections.spawn(http1::Builder::new().serve_connection(stream, service.clone()));
            }
        });
        readers
    }

    fn recorder(&self) -> impl Fn(String) + Clone + use<> {
        let arrived = Arc::clone(&self.arrived);
        move |label| {
            arrived.lock().unwrap().insert(label);
        }
    }

    /// Starts the subscriber, and waits until it receives readings.
    pub(super) async fn subscribe(
        &mut self,
        reader: Reader,
        gateway: &Gateway,
        entrance: &Entrance,
    ) {
        let record = self.recorder();
        if reader == Reader::Weida {
            let runtime = Runtime::new(RuntimeConfig::for_test()).unwrap();
            let tls = ClientTls::new(Trust::by_address());
            let subscriber = runtime.subscriber(tls.with_identity(Identity::generate().unwrap()));
            subscriber.subscribe("").await.unwrap();
            let url = format!("{}/plant", gateway.weida);
            subscriber.connect(&url).await.unwrap();
            self.tasks.spawn(async move {
                let _runtime = runtime;
                loop {
                    let transfer = subscriber.recv().await.unwrap();
                    record(label_of(&transfer.collect(1 << 20).await.unwrap()));
                }
            });
        } else {
            let session = if reader == Reader::CleanSession {
                Session::Clean
            } else {
                Session::New
            };
            let mut subscriber = entrance.open("reader", session).await;
            subscriber.subscribe("plant/#").await;
            self.tasks.spawn(async move {
                loop {
                    record(subscriber.receive().await.0);
                }
            });
        }
        // A weida subscription is not confirmed.
        let mut probe = entrance.connect("probe").await;
        let arrives = async {
            while self.arrived.lock().unwrap().is_empty() {
                probe.announce("plant/probe", 100, false).await;
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, arrives).await.unwrap();
    }

    /// Asserts that the messages with these labels arrive.
    pub(super) async fn expect(&self, labels: &[String]) {
        let missing = || {
            let arrived = self.arrived.lock().unwrap();
            labels
                .iter()
                .filter(|label| !arrived.contains(*label))
                .count()
        };
        let is_complete = eventually(|| missing() == 0, TIMEOUT).await;
        assert!(is_complete, "{} of {} are missing", missing(), labels.len());
        self.arrived.lock().unwrap().clear();
    }
}
