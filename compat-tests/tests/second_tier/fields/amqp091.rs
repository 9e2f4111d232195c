//! A client of RabbitMQ.

use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use weida_compat_tests::peers::rabbit::Rabbit;

use super::{DELETION, Message, Peer, Places, Plan, Side, broker, decode};

const REPLY_TO: &str = "`reply-to`";
const CORRELATION: &str = "`correlation-id`";
const CONTENT_TYPE: &str = "`content-type`";
const EXPIRY: &str = "`expiration`";
const TIME: &str = "`timestamp`";
pub(super) const PLACES: Places = [DELETION, REPLY_TO, CORRELATION, CONTENT_TYPE, EXPIRY, TIME];

pub(super) async fn peer<'a>(plan: Plan<'a>, rabbit: &Rabbit) -> Peer<'a> {
    let client = rabbit.client().await;
    for queue in plan.sources.iter().chain([&plan.inbox]) {
        client.queue(queue).await;
    }
    let url = format!("amqp://127.0.0.1:{}", rabbit.port);
    let tables = |name| broker(name, &url) + "username = 'guest'\npassword = 'guest'\n";
    Peer {
        source: Side::new(tables("rabbit-in"), &plan.sources, |route| {
            format!("broker = 'rabbit-in', queue = '{route}'")
        }),
        destination: Side::new(tables("rabbit-out"), &plan.destinations, |_| {
            format!(
                "broker = 'rabbit-out', exchange = '', topic = '{}'",
                plan.inbox
            )
        }),
        exchange: Box::pin(async move {
            plan.wait_for_routes().await;
            for message in &plan.outgoing {
                let queue = message.route();
                client
                    .put_with(&queue, &message.payload, write(message))
                    .await;
            }
            let deliveries = client.take_many(&plan.inbox, plan.expected()).await;
            deliveries.iter().map(read).collect()
        }),
    }
}

fn write(message: &Message) -> BasicProperties {
    let mut headers = FieldTable::default();
    for (name, value) in message.headers() {
        headers.insert(name.into(), AMQPValue::LongString(value.to_vec().into()));
    }
    let properties = BasicProperties::default().with_headers(headers);
    let Some(millis) = message.number(TIME) else {
        return properties;
    };
    let short = |place| ShortString::from(message.text(place).unwrap());
    properties
        .with_reply_to(short(REPLY_TO))
        .with_correlation_id(short(CORRELATION))
        .with_content_type(short(CONTENT_TYPE))
        .with_expiration(message.lifetime(EXPIRY).unwrap().to_string().into())
        .with_timestamp(millis / 1000)
}

fn read(delivery: &Delivery) -> Message {
    let mut message = Message::new(&delivery.data);
    let properties = &delivery.properties;
    for (place, value) in [
        (REPLY_TO, properties.reply_to()),
        (CORRELATION, properties.correlation_id()),
        (CONTENT_TYPE, properties.content_type()),
    ] {
        message.set(place, value.as_ref().map(|text| decode(text.as_str())));
    }
    let lifetime = properties.expiration().as_ref();
    message.set_lifetime(EXPIRY, lifetime.map(|text| text.as_str().parse().unwrap()));
    message.set_number(TIME, properties.timestamp().map(|seconds| seconds * 1000));
    for (name, value) in properties.headers().iter().flat_map(FieldTable::inner) {
        match value {
            AMQPValue::LongString(text) => message.set_header(name.as_str(), text.as_bytes()),
            AMQPValue::ByteArray(bytes) => message.set_header(name.as_str(), bytes.as_slice()),
            _ => {}
        }
    }
    message
}
