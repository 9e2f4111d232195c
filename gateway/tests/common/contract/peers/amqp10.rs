//! An AMQP 1.0 broker.

use std::net::SocketAddr;

use bytes::BytesMut;
use tokio::io::AsyncReadExt as _;
use tokio::task::JoinSet;
use tokio::time::Instant;
use weida_amqp::amqp10::codec::{Condition, DeliveryState, ErrorBody, Message, SaslCode, Section};
use weida_amqp::amqp10::state::{Connection, ConnectionLimits, Event, LinkParams};
use weida_engine::BoxFuture;

use super::{Peer, Stream, close, listen, write};
use crate::common::contract::script::{Answer, Login, Script};

pub(crate) struct Scripted;

impl Peer for Scripted {
    fn start(&self, address: SocketAddr, script: Script) -> BoxFuture<'static, JoinSet<()>> {
        listen(address, script, serve)
    }

    fn url(&self, address: &str, is_tls: bool) -> String {
        format!("{}://{address}", if is_tls { "amqps" } else { "amqp" })
    }

    fn route_keys(&self, _: &str) -> String {
        "to = { broker = 'peer', address = 'events' }".into()
    }

    fn broker_keys(&self, _: bool) -> Option<&'static str> {
        Some("protocol = 'amqp10'")
    }
}

async fn serve(mut stream: Stream, script: Script) -> Option<()> {
    let limits = ConnectionLimits {
        mechanisms: vec!["PLAIN".into()],
        ..ConnectionLimits::default()
    };
    let mut machine = Connection::new(limits, Instant::now());
    let mut input = BytesMut::new();
    let mut login = Login::Accept;
    let mut reply_link = None;
    loop {
        let Some(event) = machine.receive(&mut input, Instant::now()).ok()? else {
            write(&mut stream, &machine.output().split()).await?;
            stream.read_buf(&mut input).await.ok().filter(|n| *n > 0)?;
            continue;
        };
        match (event, login) {
            (Event::Login { response, .. }, _) => {
                login = script.on_login(response.rsplit(|byte| *byte == 0).next()?);
                if login == Login::Deny {
                    machine.finish_login(SaslCode::Auth);
                    break;
                }
                machine.finish_login(SaslCode::Ok);
            }
            (Event::Opened(_), Login::Unavailable(number)) => {
                let words = format!("error {number}");
                machine.close(Some(ErrorBody::new(Condition::ConnectionForced, &words)));
                break;
            }
            (Event::Attached(..), Login::HangUp) | (Event::Closed(_), _) => break,
            (Event::Attached(link, mut attach), _) => {
                if let Some(source) = attach.source.as_mut().filter(|source| source.dynamic) {
                    source.address = Some("replies".into());
                    reply_link = Some(link);
                }
                let params = LinkParams {
                    source: attach.source,
                    target: attach.target,
                    max_message_bytes: 1 << 20,
                    credit: 100,
                    snd_settle_mode: attach.snd_settle_mode,
                };
                machine.accept(link, params);
            }
            (Event::Delivered(link, delivery), _) => {
                let message = Message::decode(&delivery.message).unwrap();
                let [Section::Data(payload)] = &*message.body else {
                    panic!("unexpected body: {message:?}");
                };
                let state = match script.on_message(payload) {
                    Answer::Accept => DeliveryState::Accepted,
                    Answer::Throttle => rejected("com.microsoft:server-busy", 0),
                    Answer::Missing => rejected("amqp:not-found", 0),
                    Answer::Reject => rejected("amqp:decode-error", 0),
                    Answer::Unknown(number) => rejected("example:unknown", number),
                    Answer::HangUp => return None,
                    Answer::Ignore => continue,
                };
                machine.settle(link, &delivery, state);
                if let Some(reply_link) = reply_link {
                    assert!(message.header.ttl_millis.is_some());
                    script.work().await;
                    machine.send(reply_link, delivery.message.clone(), true);
                    write(&mut stream, &machine.output().split()).await?;
                }
            }
            _ => {}
        }
    }
    write(&mut stream, &machine.output().split()).await?;
    close(stream).await
}

fn rejected(condition: &str, number: u16) -> DeliveryState {
    DeliveryState::Rejected(Some(ErrorBody {
        condition: condition.into(),
        description: Some(format!("error {number}").into()),
    }))
}
