//! A client of Kafka.

use serde_json::{Value, json};
use weida_compat_tests::peers::kafka::Kafka;

use super::{CORRELATION, EXPIRY, Message, Peer, Places, Plan, REPLY_TO, Side, broker};

const DELETION: &str = "null value";
const CONTENT_TYPE: &str = "header `content-type`";
const TIME: &str = "timestamp";
pub(super) const PLACES: Places = [DELETION, REPLY_TO, CORRELATION, CONTENT_TYPE, EXPIRY, TIME];

pub(super) async fn peer<'a>(plan: Plan<'a>, kafka: &'a Kafka) -> Peer<'a> {
    let client = &kafka.client;
    for topic in plan.sources.iter().chain([&plan.inbox]) {
        client.create(topic, 1).await;
    }
    let url = format!("kafka://{}", kafka.direct[0]);
    Peer {
        source: Side::new(broker("kafka-in", &url), &plan.sources, |route| {
            format!("broker = 'kafka-in', topic = '{route}'")
        }),
        destination: Side::new(broker("kafka-out", &url), &plan.destinations, |_| {
            format!("broker = 'kafka-out', topic = '{}'", plan.inbox)
        }),
        exchange: Box::pin(async move {
            plan.wait_for_routes().await;
            for message in &plan.outgoing {
                let call = json!(["produce", message.route(), [write(message)]]);
                client.call(call).await;
            }
            let mut received = Vec::new();
            while received.len() < plan.expected() {
                received.extend(client.read(&plan.inbox).await.unwrap().iter().map(read));
            }
            received
        }),
    }
}

fn write(message: &Message) -> Value {
    let latin1 = |bytes: &[u8]| String::from_iter(bytes.iter().copied().map(char::from));
    let headers = message.headers().map(|(name, value)| (name, latin1(value)));
    let has_value = message.get(DELETION).is_none();
    json!({
        "key": "k",
        "value": has_value.then(|| latin1(&message.payload)),
        "headers": Vec::from_iter(headers),
        "timestamp": message.number(TIME).unwrap_or(0),
    })
}

fn read(record: &Value) -> Message {
    let bytes = |text: &Value| {
        let symbols = text.as_str().unwrap_or_default().chars();
        Vec::from_iter(symbols.map(|symbol| u8::try_from(symbol).unwrap()))
    };
    let mut message = Message::new(&bytes(&record["value"]));
    message.set(DELETION, record["value"].is_null().then_some("true"));
    message.set_number(TIME, record["timestamp"].as_u64());
    for header in record["headers"].as_array().unwrap() {
        message.set_header(header[0].as_str().unwrap(), bytes(&header[1]));
    }
    message
}
