//! A client of a NATS server.

use async_nats::HeaderMap;
use futures_util::StreamExt as _;
use weida_testkit::NatsServer;

use super::{
    CORRELATION, EXPIRY, Message, Peer, Places, Plan, REPLY_TO, Side, TIME, broker, decode, encode,
};

const DELETION: &str = "`KV-Operation: DEL`";
const CONTENT_TYPE: &str = "header `Content-Type`";
pub(super) const PLACES: Places = [DELETION, REPLY_TO, CORRELATION, CONTENT_TYPE, EXPIRY, TIME];

pub(super) fn peer<'a>(plan: Plan<'a>, server: &NatsServer) -> Peer<'a> {
    let url = server.url();
    Peer {
        source: Side::new(broker("nats-in", &url), &plan.sources, |route| {
            format!("broker = 'nats-in', subject = '{route}'")
        }),
        destination: Side::new(broker("nats-out", &url), &plan.destinations, |_| {
            format!("broker = 'nats-out', subject = '{}'", plan.inbox)
        }),
        exchange: Box::pin(async move {
            let client = Box::pin(async_nats::connect(url)).await.unwrap();
            let subscriber = client.subscribe(plan.inbox.clone()).await.unwrap();
            client.flush().await.unwrap();
            plan.wait_for_routes().await;
            for message in &plan.outgoing {
                let payload = message.payload.clone().into();
                let publish = client.publish_with_headers(message.route(), write(message), payload);
                publish.await.unwrap();
            }
            let received = subscriber.take(plan.expected());
            received.map(|message| read(&message)).collect().await
        }),
    }
}

fn write(message: &Message) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in message.headers() {
        headers.insert(name, encode(value).as_str());
    }
    if message.get(DELETION).is_some() {
        headers.insert("KV-Operation", "DEL");
    }
    headers
}

fn read(received: &async_nats::Message) -> Message {
    let mut message = Message::new(&received.payload);
    // The gateway's own reply subject tells it whether there is a subscriber.
    assert_ne!(received.reply.as_deref(), Some("answers"));
    for (name, values) in received.headers.iter().flat_map(HeaderMap::iter) {
        match (name.as_ref(), values[0].as_str()) {
            ("KV-Operation", "DEL") => message.set(DELETION, Some("true")),
            (name, value) => message.set_header(name, decode(value)),
        }
    }
    message
}
