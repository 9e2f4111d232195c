//! Clients of two MQTT listeners.

use weida_mqtt::codec::{MessageProperties, Publish, TopicName, UserProperties, Utf8Bytes};
use weida_testkit::free_address;

use super::{Message, Peer, Places, Plan, Side, TIME, decode, encode, listener};
use crate::common::mqtt5_client::{self, Client};

const RETAIN: &str = "empty retained message";
const RESPONSE_TOPIC: &str = "Response Topic";
const CORRELATION: &str = "Correlation Data";
const CONTENT_TYPE: &str = "Content Type";
const EXPIRY: &str = "Message Expiry Interval";
pub(super) const PLACES: Places = [
    RETAIN,
    RESPONSE_TOPIC,
    CORRELATION,
    CONTENT_TYPE,
    EXPIRY,
    TIME,
];

pub(super) fn peer(plan: Plan<'_>) -> Peer<'_> {
    let source = free_address();
    let destination = free_address();
    let keys =
        |address, group| format!("protocol = 'mqtt'\nbind = '{address}'\nmqtt.group = '{group}'");
    Peer {
        source: Side::new(
            listener("mqtt-in", &keys(source, "in"), "publish = ['#']"),
            &plan.sources,
            |route| format!("listener = 'mqtt-in', topic = '{route}'"),
        ),
        destination: Side::new(
            listener("mqtt-out", &keys(destination, "out"), "subscribe = ['#']"),
            &plan.destinations,
            |route| format!("listener = 'mqtt-out', topic = 'out/{route}'"),
        ),
        exchange: Box::pin(async move {
            let mut subscriber = Client::subscribe(destination.port(), "out/#").await;
            plan.wait_for_routes().await;
            let mut received = Vec::new();
            // A publish is acknowledged once its destination has it, so receive meanwhile.
            let send = async {
                let mut publisher = Client::connect(source.port()).await;
                for message in &plan.outgoing {
                    publisher.publish(write(message)).await;
                }
            };
            let receive = async {
                while received.len() < plan.expected() {
                    received.push(read(&subscriber.next().await));
                }
            };
            tokio::join!(send, receive);
            received
        }),
    }
}

fn write(message: &Message) -> Publish {
    let mut publish = mqtt5_client::message(&message.route(), "", message.get(RETAIN).is_some());
    publish.payload = message.payload.clone().into();
    let string = |text: &str| Utf8Bytes::parse(text).unwrap();
    let mut user_properties = UserProperties::default();
    for (name, value) in message.headers() {
        user_properties.push(&string(name), &string(&encode(value)));
    }
    let response_topic = message.text(RESPONSE_TOPIC);
    let lifetime = message.lifetime(EXPIRY);
    let properties = MessageProperties {
        response_topic: response_topic.map(|topic| TopicName::parse(&topic).unwrap()),
        correlation_data: message.get(CORRELATION).map(|data| data.to_vec().into()),
        content_type: message.text(CONTENT_TYPE).as_deref().map(string),
        message_expiry_secs: lifetime.map(|millis| (millis / 1000).try_into().unwrap()),
        user_properties,
        ..MessageProperties::default()
    };
    publish.properties.message = properties.into();
    publish
}

fn read(publish: &Publish) -> Message {
    let mut message = Message::new(&publish.payload);
    let properties = &publish.properties.message;
    let response_topic = properties.response_topic.as_ref();
    let content_type = properties.content_type.as_ref();
    let seconds = properties.message_expiry_secs.map(u64::from);
    message.set(RETAIN, publish.retain.then_some("true"));
    message.set(RESPONSE_TOPIC, response_topic.map(TopicName::as_str));
    message.set(CORRELATION, properties.correlation_data.as_ref());
    message.set(CONTENT_TYPE, content_type.map(Utf8Bytes::as_str));
    message.set_lifetime(EXPIRY, seconds.map(|seconds| seconds * 1000));
    for (name, value) in properties.user_properties.iter() {
        message.set_header(name, decode(value));
    }
    message
}
