//! Drives rumqttc. Its MQTT 3.1.1 and 5.0 clients have the same API in different modules.

use std::collections::{HashMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Returns the host, port and transport for a listener. The host is a URL or a path where rumqttc
/// requires one.
async fn address(options: &Connect, tasks: &mut JoinSet<()>) -> (String, u16, rumqttc::Transport) {
    use rumqttc::Transport;
    let listener = &options.listener;
    if let Some(socket) = &listener.socket {
        return (socket.to_str().unwrap().to_owned(), 0, Transport::Unix);
    }
    let port = match &listener.ca {
        Some(ca) => tls_tunnel(ca, listener.port, tasks).await,
        None => listener.port,
    };
    if listener.websocket {
        (format!("ws://127.0.0.1:{port}/mqtt"), port, Transport::Ws)
    } else {
        ("127.0.0.1".to_owned(), port, Transport::Tcp)
    }
}

/// Returns a port that carries one connection to `port` over TLS, because rumqttc is built without.
async fn tls_tunnel(ca: &Path, port: u16, tasks: &mut JoinSet<()>) -> u16 {
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(ca).unwrap())
        .unwrap();
    let provider = Arc::new(weida_testkit::crypto_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider);
    let config = config.with_safe_default_protocol_versions().unwrap();
    let config = config.with_root_certificates(roots).with_no_client_auth();
    let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let handshake =
        TlsConnector::from(Arc::new(config)).connect("localhost".try_into().unwrap(), stream);
    let mut gateway = handshake.await.unwrap();
    let entrance = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = entrance.local_addr().unwrap().port();
    tasks.spawn(async move {
        let (mut client, _) = entrance.accept().await.unwrap();
        drop(tokio::io::copy_bidirectional(&mut client, &mut gateway).await);
    });
    port
}

macro_rules! peer {
    ($peer:ident, $client:ident, $library:ident, $codec:ident, $configure:expr) => {
        #[derive(Default)]
        pub(crate) struct $peer {
            clients: HashMap<String, $client::Client>,
        }

        mod $client {
            use super::{$codec as codec, $library as library, *};

            /// One client. Its event loop runs only while a step waits for an event.
            pub(super) struct Client {
                pub(super) requests: library::AsyncClient,
                connection: library::EventLoop,
                _tunnel: JoinSet<()>,
                pub(super) messages: VecDeque<Message>,
            }

            pub(super) fn qos(level: u8) -> codec::QoS {
                codec::qos(level).unwrap()
            }

            impl Client {
                pub(super) async fn open(id: &str, connect: &Connect) -> Self {
                    let mut tunnel = JoinSet::new();
                    let (host, port, transport) = address(connect, &mut tunnel).await;
                    let mut options = library::MqttOptions::new(id, host, port);
                    options.set_transport(transport);
                    options.set_keep_alive(Duration::from_secs(30));
                    let (requests, mut connection) = library::AsyncClient::new(options, 10);
                    let configure: fn(&mut library::EventLoop, &Connect) = $configure;
                    configure(&mut connection, connect);
                    let mut client = Self {
                        requests,
                        connection,
                        messages: VecDeque::new(),
                        _tunnel: tunnel,
                    };
                    client
                        .wait_for(|event| match event {
                            library::Event::Incoming(library::Incoming::ConnAck(_)) => Some(()),
                            _ => None,
                        })
                        .await;
                    client
                }

                /// Runs the event loop until `found` returns a value. Messages are buffered.
                pub(super) async fn wait_for<T>(
                    &mut self,
                    found: impl Fn(&library::Event) -> Option<T>,
                ) -> T {
                    let running = async {
                        loop {
                            let event = self.connection.poll().await.unwrap();
                            self.keep(&event);
                            if let Some(found) = found(&event) {
                                return found;
                            }
                        }
                    };
                    timeout(STEP_TIMEOUT, running)
                        .await
                        .expect("an event in time")
                }

                fn keep(&mut self, event: &library::Event) {
                    if let library::Event::Incoming(library::Incoming::Publish(publish)) = event {
                        self.messages.push_back(Message {
                            topic: String::from_utf8(publish.topic.clone().into()).unwrap(),
                            payload: String::from_utf8(publish.payload.to_vec()).unwrap(),
                            qos: publish.qos as u8,
                            retain: publish.retain,
                        });
                    }
                }
            }
        }

        impl $peer {
            fn client(&mut self, id: &str) -> &mut $client::Client {
                self.clients.get_mut(id).unwrap()
            }
        }

        impl ClientDriver for $peer {
            const WEBSOCKET: bool = true;

            async fn connect(&mut self, id: &str, connect: &Connect) {
                let client = $client::Client::open(id, connect).await;
                self.clients.insert(id.to_owned(), client);
            }

            async fn subscribe(&mut self, id: &str, filter: &str, qos: u8) -> u8 {
                use $codec::SubscribeReasonCode::Success;
                use $library::{Event, Incoming};
                let client = self.client(id);
                let result = client.requests.subscribe(filter, $client::qos(qos)).await;
                result.unwrap();
                let code = client.wait_for(|event| match event {
                    Event::Incoming(Incoming::SubAck(ack)) => Some(ack.return_codes[0]),
                    _ => None,
                });
                match code.await {
                    Success(granted) => granted as u8,
                    rejected => panic!("{rejected:?}"),
                }
            }

            async fn publish(&mut self, id: &str, message: &Message) {
                use $library::{Event, Incoming};
                let client = self.client(id);
                let qos = $client::qos(message.qos);
                let retain = message.retain;
                let topic = message.topic.clone();
                let payload = message.payload.clone();
                let result = client.requests.publish(topic, qos, retain, payload).await;
                result.unwrap();
                let done = client.wait_for(|event| {
                    let done = match event {
                        Event::Outgoing(rumqttc::Outgoing::Publish(_)) => message.qos == 0,
                        Event::Incoming(Incoming::PubAck(_)) => message.qos == 1,
                        Event::Incoming(Incoming::PubComp(_)) => message.qos == 2,
                        _ => false,
                    };
                    done.then_some(())
                });
                done.await;
            }

            async fn receive(&mut self, id: &str) -> Message {
                let client = self.client(id);
                if client.messages.is_empty() {
                    use $library::{Event, Incoming};
                    let received = client.wait_for(|event| match event {
                        Event::Incoming(Incoming::Publish(_)) => Some(()),
                        _ => None,
                    });
                    received.await;
                }
                client.messages.pop_front().unwrap()
            }

            async fn disconnect(&mut self, id: &str) {
                use $library::Event;
                let mut client = self.clients.remove(id).unwrap();
                client.requests.disconnect().await.unwrap();
                let sent = client.wait_for(|event| match event {
                    Event::Outgoing(rumqttc::Outgoing::Disconnect) => Some(()),
                    _ => None,
                });
                sent.await;
            }
        }
    };
}

use rumqttc as v4_library;
use rumqttc::v5 as v5_library;
use weida_compat_tests::clients::{ClientDriver, Connect, Message, STEP_TIMEOUT};

/// Re-exports that give both codecs the same names.
mod v4_codec {
    pub(super) use rumqttc::{QoS, SubscribeReasonCode, qos};
}

mod v5_codec {
    pub(super) use rumqttc::v5::mqttbytes::v5::SubscribeReasonCode;
    pub(super) use rumqttc::v5::mqttbytes::{QoS, qos};
}

peer!(V4, v4, v4_library, v4_codec, |connection, connect| {
    connection.mqtt_options.set_clean_session(connect.clean);
    connection
        .network_options
        .set_connection_timeout(STEP_TIMEOUT.as_secs());
});

peer!(V5, v5, v5_library, v5_codec, |connection, connect| {
    let options = &mut connection.options;
    options.set_connection_timeout(STEP_TIMEOUT.as_secs());
    options.set_clean_start(connect.clean);
    options.set_session_expiry_interval(Some(connect.expiry_secs));
});
