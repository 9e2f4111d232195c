//! Clients of two AMQP 1.0 listeners.

use std::net::SocketAddr;

use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::sasl_profile::SaslProfile;
use fe2o3_amqp::types::messaging::{
    self, ApplicationProperties, Data, Header, MessageId, Properties,
};
use fe2o3_amqp::types::primitives::{Binary, SimpleValue, Timestamp};
use fe2o3_amqp::{Connection, Receiver, Sender, Session};
use futures_util::future::join_all;
use tokio::net::TcpStream;
use weida_testkit::free_address;

use super::{DELETION, Message, Peer, Places, Plan, SAMPLES, Side, listener};

const REPLY_TO: &str = "`reply-to`";
const CORRELATION: &str = "`correlation-id`";
const CONTENT_TYPE: &str = "`content-type`";
const EXPIRY: &str = "`ttl`";
const TIME: &str = "`creation-time`";
pub(super) const PLACES: Places = [DELETION, REPLY_TO, CORRELATION, CONTENT_TYPE, EXPIRY, TIME];

pub(super) fn peer(plan: Plan<'_>) -> Peer<'_> {
    let source = free_address();
    let destination = free_address();
    let side = |name: &str, address, permission: &str, routes: &[String]| {
        let keys = format!("protocol = 'amqp10'\nbind = '{address}'");
        let tables = listener(name, &keys, &format!("{permission} = {routes:?}"));
        Side::new(tables, routes, |route| {
            format!("listener = '{name}', address = '{route}'")
        })
    };
    Peer {
        source: side("amqp-in", source, "publish", &plan.sources),
        destination: side("amqp-out", destination, "subscribe", &plan.destinations),
        exchange: Box::pin(async move {
            let mut connection = connect(destination).await;
            let mut session = Session::begin(&mut connection).await.unwrap();
            let mut receivers = Vec::new();
            for route in &plan.destinations {
                let receiver = Box::pin(Receiver::attach(&mut session, route, &**route));
                receivers.push(receiver.await.unwrap());
            }
            plan.wait_for_routes().await;
            let receiving = join_all(receivers.iter_mut().map(receive_samples));
            let (received, ()) = tokio::join!(receiving, Box::pin(send(source, &plan.outgoing)));
            received.concat()
        }),
    }
}

async fn connect(address: SocketAddr) -> ConnectionHandle<()> {
    let stream = TcpStream::connect(address).await.unwrap();
    let builder = Connection::builder()
        .container_id("peer")
        .sasl_profile(SaslProfile::Anonymous);
    Box::pin(builder.open_with_stream(stream)).await.unwrap()
}

async fn send(address: SocketAddr, messages: &[Message]) {
    let mut connection = connect(address).await;
    let mut session = Session::begin(&mut connection).await.unwrap();
    for (index, message) in messages.iter().enumerate() {
        let sender = Sender::attach(&mut session, index.to_string(), message.route());
        let mut sender = Box::pin(sender).await.unwrap();
        Box::pin(sender.send(write(message))).await.unwrap();
        sender.close().await.unwrap();
    }
}

async fn receive_samples(receiver: &mut Receiver) -> Vec<Message> {
    let mut received = Vec::new();
    while received.len() < SAMPLES {
        let delivery = Box::pin(receiver.recv::<Data>()).await.unwrap();
        receiver.accept(&delivery).await.unwrap();
        received.push(read(delivery.into_message()));
    }
    received
}

fn write(message: &Message) -> messaging::Message<Data> {
    let binary = |bytes: &[u8]| Binary::from(bytes.to_vec());
    let headers = message.headers().map(|(name, value)| {
        let text = String::from_utf8(value.to_vec()).unwrap();
        (name.to_owned(), SimpleValue::String(text))
    });
    let timestamp = |millis: u64| Timestamp::from_milliseconds(millis.try_into().unwrap());
    let lifetime = message.lifetime(EXPIRY);
    messaging::Message {
        header: Some(Header {
            ttl: lifetime.map(|millis| millis.try_into().unwrap()),
            ..Header::default()
        }),
        delivery_annotations: None,
        message_annotations: None,
        properties: Some(Properties {
            reply_to: message.text(REPLY_TO),
            correlation_id: message.get(CORRELATION).map(binary).map(MessageId::Binary),
            content_type: message.text(CONTENT_TYPE).map(Into::into),
            creation_time: message.number(TIME).map(timestamp),
            ..Properties::default()
        }),
        application_properties: Some(ApplicationProperties(headers.collect())),
        body: Data(binary(&message.payload)),
        footer: None,
    }
}

fn read(received: messaging::Message<Data>) -> Message {
    let mut message = Message::new(&received.body.0);
    let properties = received.properties.unwrap_or_default();
    message.set(REPLY_TO, properties.reply_to);
    if let Some(MessageId::Binary(bytes)) = properties.correlation_id {
        message.set(CORRELATION, Some(bytes));
    }
    message.set(CONTENT_TYPE, properties.content_type.map(|symbol| symbol.0));
    let lifetime = received.header.and_then(|header| header.ttl);
    message.set_lifetime(EXPIRY, lifetime.map(u64::from));
    let created = properties.creation_time.map(Timestamp::into_inner);
    message.set_number(TIME, created.map(i64::unsigned_abs));
    for (name, value) in received.application_properties.unwrap_or_default().0 {
        match value {
            SimpleValue::String(text) => message.set_header(&name, text),
            SimpleValue::Binary(bytes) => message.set_header(&name, bytes),
            _ => {}
        }
    }
    message
}
