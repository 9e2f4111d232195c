//! Drives rumqttc. Its MQTT 3.1.1 and 5.0 clients have the same API in different modules.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use tokio::time::timeout;

use super::peer::{ClientDriver, Connect, Message, STEP_TIMEOUT};

/// Returns the host and transport for a listener. The host is a URL or a path where rumqttc
/// requires one.
fn address(options: &Connect) -> (String, rumqttc::Transport) {
    use rumqttc::Transport;
    let listener = &options.listener;
    if let Some(socket) = &listener.socket {
        return (socket.to_str().unwrap().to_owned(), Transport::Unix);
    }
    let ca = listener
        .ca
        .as_ref()
        .map(|path| std::fs::read(path).unwrap());
    let url = |scheme| format!("{scheme}://localhost:{}/mqtt", listener.port);
    let host = "localhost".to_owned();
    match (ca, listener.websocket) {
        (None, false) => (host, Transport::Tcp),
        (Some(ca), false) => (host, Transport::tls(ca, None, None)),
        (None, true) => (url("ws"), Transport::Ws),
        (Some(ca), true) => (url("wss"), Transport::wss(ca, None, None)),
    }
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
                pub(super) messages: VecDeque<Message>,
            }

            pub(super) fn qos(level: u8) -> codec::QoS {
                codec::qos(level).unwrap()
            }

            impl Client {
                pub(super) async fn open(id: &str, connect: &Connect) -> Self {
                    let (host, transport) = address(connect);
                    let mut options = library::MqttOptions::new(id, host, connect.listener.port);
                    options.set_transport(transport);
                    options.set_keep_alive(Duration::from_secs(30));
                    let configure: fn(&mut library::MqttOptions, &Connect) = $configure;
                    configure(&mut options, connect);
                    let (requests, connection) = library::AsyncClient::new(options, 10);
                    let mut client = Self {
                        requests,
                        connection,
                        messages: VecDeque::new(),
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
                let (qos, retain) = ($client::qos(message.qos), message.retain);
                let (topic, payload) = (message.topic.clone(), message.payload.clone());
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

/// Re-exports that give both codecs the same names.
mod v4_codec {
    pub(super) use rumqttc::{QoS, SubscribeReasonCode, qos};
}

mod v5_codec {
    pub(super) use rumqttc::v5::mqttbytes::v5::SubscribeReasonCode;
    pub(super) use rumqttc::v5::mqttbytes::{QoS, qos};
}

peer!(V4, v4, v4_library, v4_codec, |options, connect| {
    options.set_clean_session(connect.clean);
});

peer!(V5, v5, v5_library, v5_codec, |options, connect| {
    options.set_clean_start(connect.clean);
    options.set_session_expiry_interval(Some(connect.expiry_secs));
});
