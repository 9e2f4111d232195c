//! An MQTT 5.0 broker.

use std::net::SocketAddr;

use bytes::BytesMut;
use tokio::io::AsyncReadExt as _;
use tokio::task::JoinSet;
use weida_engine::BoxFuture;
use weida_mqtt::codec::{
    Ack, Connack, Decoded, Decoder, Encoder, Limits, Packet, QoS, ReasonCode, Suback, Utf8Bytes,
    Version,
};

use super::{Peer, Stream, close, listen, write};
use crate::common::contract::script::{Answer, Login, Script};

pub(crate) struct Scripted;

impl Peer for Scripted {
    fn start(&self, address: SocketAddr, script: Script) -> BoxFuture<'static, JoinSet<()>> {
        listen(address, script, serve)
    }

    fn url(&self, address: &str, is_tls: bool) -> String {
        format!("{}://{address}", if is_tls { "mqtts" } else { "mqtt" })
    }

    fn answer_timeout_key(&self) -> Option<&'static str> {
        Some("stall_timeout")
    }

    fn route_keys(&self, _: &str) -> String {
        "to = { broker = 'peer' }".into()
    }
}

async fn serve(mut stream: Stream, script: Script) -> Option<()> {
    let mut decoder = Decoder::server(Limits::default());
    let mut input = BytesMut::new();
    let words = |number| Utf8Bytes::parse(&format!("error {number}")).ok();
    loop {
        let Decoded::Packet(packet) = decoder.decode(&mut input).unwrap() else {
            stream.read_buf(&mut input).await.ok().filter(|n| *n > 0)?;
            continue;
        };
        let mut login = Login::Accept;
        let mut reply = None;
        let response = match packet {
            Packet::Connect(connect) => {
                login = script.on_login(connect.password?.expose());
                let mut connack = Connack::refusal(ReasonCode::Success);
                (connack.reason, connack.properties.reason_string) = match login {
                    Login::Accept | Login::HangUp => (ReasonCode::Success, None),
                    Login::Deny => (ReasonCode::BadUserNameOrPassword, None),
                    Login::Unavailable(number) => (ReasonCode::ServerUnavailable, words(number)),
                };
                Packet::Connack(Box::new(connack))
            }
            Packet::Subscribe(subscribe) => Packet::Suback(Suback {
                packet_id: subscribe.packet_id,
                properties: Default::default(),
                codes: vec![ReasonCode::GrantedQos1; subscribe.filters.iter().count()],
            }),
            Packet::Publish(publish) => {
                let request = &publish.properties.message;
                if let Some(topic) = &request.response_topic {
                    assert!(request.message_expiry_secs.is_some());
                    script.work().await;
                    let mut echo = publish.clone();
                    echo.topic = topic.clone();
                    echo.qos = QoS::AtMostOnce;
                    echo.packet_id = None;
                    reply = Some(Packet::Publish(echo));
                }
                let mut ack = Ack::new(publish.packet_id.unwrap(), ReasonCode::Success);
                (ack.reason, ack.properties.reason_string) =
                    match script.on_message(&publish.payload) {
                        Answer::Accept => (ReasonCode::Success, None),
                        Answer::Throttle => (ReasonCode::QuotaExceeded, None),
                        Answer::Reject => (ReasonCode::PayloadFormatInvalid, None),
                        Answer::Unknown(number) => (ReasonCode::UnspecifiedError, words(number)),
                        Answer::HangUp => return None,
                        Answer::Ignore => continue,
                        Answer::Missing => unreachable!("every topic exists"),
                    };
                Packet::PubAck(ack)
            }
            Packet::Pingreq => Packet::Pingresp,
            _ => return None,
        };
        let mut output = BytesMut::new();
        for packet in std::iter::once(response).chain(reply) {
            Encoder::new(Version::V5)
                .encode(&packet, &mut output)
                .unwrap();
        }
        write(&mut stream, &output).await?;
        if login != Login::Accept {
            return close(stream).await;
        }
    }
}
