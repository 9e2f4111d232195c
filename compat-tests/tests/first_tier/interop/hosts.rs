//! Servers on either transport and their clients, with datagrams enabled.

use super::{client, server};
use crate::common::config::TestConfig as _;
use crate::common::interop::{Transport, let_sockets_park, with_timeout};

/// Defines a server fixture for one implementation.
macro_rules! host {
    ($name:ident, $side:ident) => {
        pub(super) struct $name {
            pub(super) runtime: $side::Runtime,
            pub(super) listener: $side::Listener,
            /// The binding and the directory of its socket.
            _bound: (Box<dyn std::fmt::Debug>, Option<tempfile::TempDir>),
            base: String,
        }

        impl $name {
            pub(super) async fn start(via: Transport) -> Self {
                let mut config = $side::RuntimeConfig::for_test();
                config.limits.datagram_receive_bytes = 65_536;
                let runtime = $side::Runtime::new(config).unwrap();
                let listener = runtime.listener();
                match via {
                    Transport::Quic => {
                        let identity = $side::Identity::generate().unwrap();
                        let key = identity.fingerprint().unwrap().to_string();
                        let loopback = "127.0.0.1:0".parse().unwrap();
                        let binding = with_timeout(listener.bind_quic(loopback, identity))
                            .await
                            .unwrap();
                        let base = format!("weida://{key}@{}", binding.local_addr());
                        Self {
                            runtime,
                            listener,
                            _bound: (Box::new(binding), None),
                            base,
                        }
                    }
                    Transport::Unix => {
                        let dir = weida_testkit::private_dir();
                        let socket = dir.path().join("w.sock");
                        let binding = listener.bind_unix(&socket).unwrap();
                        let encoded = socket.to_str().unwrap().replace('/', "%2F");
                        Self {
                            runtime,
                            listener,
                            _bound: (Box::new(binding), Some(dir)),
                            base: format!("weida+unix://{encoded}"),
                        }
                    }
                }
            }

            pub(super) fn url(&self, path: &str) -> String {
                format!("{}{path}", self.base)
            }
        }
    };
}

host!(ServerHost, server);
host!(ClientHost, client);

pub(super) fn client_runtime() -> client::Runtime {
    let mut config = client::RuntimeConfig::for_test();
    config.limits.datagram_receive_bytes = 65_536;
    client::Runtime::new(config).unwrap()
}

pub(super) fn default_options() -> client::JoinTerms {
    client::JoinTerms::default()
}

pub(super) async fn connect_dish(
    remote: &ServerHost,
    runtime: &client::Runtime,
    joins: Vec<(&str, client::JoinTerms)>,
) -> client::Dish {
    let dish = runtime.dish(client::Trust::by_address());
    for (filter, options) in joins {
        with_timeout(dish.join(filter, options)).await.unwrap();
    }
    with_timeout(dish.connect(&remote.url("/r"))).await.unwrap();
    let_sockets_park().await;
    dish
}

/// Receives the next segment and returns its topic, number, layer and payload.
pub(super) async fn read_segment(dish: &client::Dish) -> (String, u64, u8, Vec<u8>) {
    let received = with_timeout(dish.recv()).await.unwrap();
    let client::Received::Segment(transfer) = received else {
        panic!("not a stream: {received:?}");
    };
    let meta = transfer.meta();
    let topic = meta.topic.clone();
    let segment = meta.segment;
    let layer = meta.layer;
    let payload = with_timeout(transfer.collect(8 << 20)).await.unwrap();
    (topic.unwrap(), segment.unwrap(), layer.unwrap(), payload)
}
