//! A fe2o3-amqp client of the gateway's AMQP 1.0 listener.

use std::net::SocketAddr;

use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::sasl_profile::SaslProfile;
use fe2o3_amqp::types::messaging::{Data, Message};
use fe2o3_amqp::types::primitives::Binary;
use fe2o3_amqp::{Connection, Receiver, Sender, Session};
use tokio::net::TcpStream;
use weida_testkit::free_address;

use super::{Incoming, Outgoing, RouteEndFixture};

fn listener(name: &str, permission: &str) -> (String, SocketAddr) {
    let address = free_address();
    let tables = format!(
        "[[listener]]\nname = '{name}'\nprotocol = 'amqp10'\nbind = '{address}'\n\
         auth = ['anonymous']\n\
         [[acl]]\nprincipals = ['anonymous']\nlistener = '{name}'\n{permission} = ['jobs']"
    );
    (tables, address)
}

async fn connect(address: SocketAddr) -> ConnectionHandle<()> {
    let stream = TcpStream::connect(address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let builder = Connection::builder()
        .container_id("peer")
        .sasl_profile(SaslProfile::Anonymous);
    builder.open_with_stream(stream).await.unwrap()
}

pub(crate) async fn source(mut outgoing: Outgoing) -> RouteEndFixture {
    let (tables, address) = listener("source", "publish");
    RouteEndFixture::new(
        tables,
        "{ listener = 'source', address = 'jobs' }",
        async move {
            let mut connection = connect(address).await;
            let mut session = Session::begin(&mut connection).await.unwrap();
            let mut sender = Sender::attach(&mut session, "sender", "jobs")
                .await
                .unwrap();
            while let Some(payload) = outgoing.recv().await {
                let message = Message::builder().data(Binary::from(payload)).build();
                // The test checks what arrives, so it does not wait for the outcome.
                drop(sender.send_batchable(message).await.unwrap());
            }
        },
    )
}

pub(crate) async fn destination(incoming: Incoming) -> RouteEndFixture {
    let (tables, address) = listener("destination", "subscribe");
    RouteEndFixture::new(
        tables,
        "{ listener = 'destination', address = 'jobs' }",
        async move {
            let mut connection = connect(address).await;
            let mut session = Session::begin(&mut connection).await.unwrap();
            let mut receiver = Receiver::attach(&mut session, "receiver", "jobs")
                .await
                .unwrap();
            loop {
                let delivery = receiver.recv::<Data>().await.unwrap();
                receiver.accept(&delivery).await.unwrap();
                incoming.send(delivery.body().0.to_vec()).await.unwrap();
            }
        },
    )
}
