//! A rumqttd broker with one rumqttc client. The gateway is the broker's other client.

use rumqttc::v5::mqttbytes::QoS;
use rumqttc::v5::{AsyncClient, Event, EventLoop, Incoming as Packet, MqttOptions};
use weida_compat_tests::peers::rumqttd;
use weida_testkit::TIMEOUT;

use super::{Incoming, Outgoing, RouteEndFixture};

async fn start_broker(name: &str) -> (String, AsyncClient, EventLoop) {
    let (_, port) = rumqttd::start().await;
    let tables =
        format!("[[broker]]\nname = '{name}'\nprotocol = 'mqtt'\nurl = 'mqtt://127.0.0.1:{port}'");
    let mut options = MqttOptions::new("peer", "127.0.0.1", port);
    options.set_connection_timeout(TIMEOUT.as_secs());
    let (client, events) = AsyncClient::new(options, 16);
    (tables, client, events)
}

pub(crate) async fn source(mut outgoing: Outgoing) -> RouteEndFixture {
    let (tables, client, mut events) = start_broker("source").await;
    RouteEndFixture::new(
        tables,
        "{ broker = 'source', topic = 'plant/#' }",
        async move {
            let publish = async {
                while let Some(payload) = outgoing.recv().await {
                    let published = client.publish("plant/temp", QoS::AtLeastOnce, false, payload);
                    published.await.unwrap();
                }
            };
            let drive = async { while events.poll().await.is_ok() {} };
            tokio::select! { () = publish => {}, () = drive => {} }
        },
    )
}

pub(crate) async fn destination(incoming: Incoming) -> RouteEndFixture {
    let (tables, client, mut events) = start_broker("destination").await;
    RouteEndFixture::new(
        tables,
        "{ broker = 'destination', topic = 'out' }",
        async move {
            client.subscribe("out", QoS::AtLeastOnce).await.unwrap();
            loop {
                if let Event::Incoming(Packet::Publish(publish)) = events.poll().await.unwrap() {
                    incoming.send(publish.payload.to_vec()).await.unwrap();
                }
            }
        },
    )
}
