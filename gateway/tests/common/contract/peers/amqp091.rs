//! An AMQP 0-9-1 broker.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::task::JoinSet;
use weida_engine::BoxFuture;

use super::{Peer, Stream, close, listen, short_string, write};
use crate::common::contract::script::{Answer, Login, Script};

pub(crate) struct Scripted;

impl Peer for Scripted {
    fn start(&self, address: SocketAddr, script: Script) -> BoxFuture<'static, JoinSet<()>> {
        listen(address, script, serve)
    }

    fn url(&self, address: &str, is_tls: bool) -> String {
        format!("{}://{address}", if is_tls { "amqps" } else { "amqp" })
    }

    fn linger(&self) -> Duration {
        // The heartbeat task of `lapin` sleeps for half of the default interval.
        Duration::from_secs(5)
    }

    fn route_keys(&self, _: &str) -> String {
        "to = { broker = 'peer', exchange = 'events' }".into()
    }
}

/// A class ID and a method ID.
type Method = [u8; 2];

const START: Method = [10, 10];
const START_OK: Method = [10, 11];
const TUNE: Method = [10, 30];
const OPEN: Method = [10, 40];
const CLOSE: Method = [10, 50];
const CHANNEL_OPEN: Method = [20, 10];
const CHANNEL_CLOSE: Method = [20, 40];
const EXCHANGE_DECLARE: Method = [40, 10];
const CONSUME: Method = [60, 20];
const DELIVER: Method = [60, 60];
const ACK: Method = [60, 80];
const NACK: Method = [60, 120];
const SELECT: Method = [85, 10];

const METHOD_FRAME: u8 = 1;
const HEADER_FRAME: u8 = 2;
const BODY_FRAME: u8 = 3;

/// The byte of a content header whose lowest bit is the flag of the property `expiration`.
const EXPIRATION_FLAG: usize = 12;

async fn serve(mut stream: Stream, script: Script) -> Option<()> {
    stream.read_u64().await.ok()?;
    let start = b"\0\x09\0\0\0\0\0\0\0\x05PLAIN\0\0\0\x05en_US";
    send(&mut stream, 0, START, start).await?;
    // The number of publishes on each channel that is in confirm mode and open.
    let mut published = HashMap::<u16, u64>::new();
    let mut login = Login::Accept;
    // The tag of the consumer of replies.
    let mut consumer = None;
    let mut header = Vec::new();
    loop {
        let kind = stream.read_u8().await.ok()?;
        let channel = stream.read_u16().await.ok()?;
        let mut frame = vec![0; stream.read_u32().await.ok()? as usize];
        stream.read_exact(&mut frame).await.ok()?;
        stream.read_u8().await.ok()?;
        let (method, fields) = match (kind, &*frame) {
            (METHOD_FRAME, [_, class, _, number, fields @ ..]) => {
                let ok = [*class, number + 1];
                match ([*class, *number], login) {
                    (START_OK, _) => {
                        // The response is `\0USER\0PASSWORD`, and the locale follows it.
                        let response = fields.strip_suffix(b"\x05en_US")?;
                        login = script.on_login(response.rsplit(|byte| *byte == 0).next()?);
                        match login {
                            Login::Deny => (CLOSE, error(403, "ACCESS_REFUSED")),
                            _ => (TUNE, vec![0; 8]),
                        }
                    }
                    (OPEN, Login::Unavailable(number)) => (
                        CLOSE,
                        error(320, &format!("CONNECTION_FORCED - error {number}")),
                    ),
                    (OPEN, _) => (ok, vec![0]),
                    (CHANNEL_OPEN, Login::HangUp) => return close(stream).await,
                    (CHANNEL_OPEN, _) => (ok, vec![0; 4]),
                    (SELECT, _) => {
                        published.insert(channel, 0);
                        (ok, Vec::new())
                    }
                    (CONSUME, _) => (ok, consumer.insert(short_string("replies")).clone()),
                    (CLOSE | CHANNEL_CLOSE | EXCHANGE_DECLARE, _) => (ok, Vec::new()),
                    _ => continue,
                }
            }
            (HEADER_FRAME, _) => {
                header = frame;
                continue;
            }
            (BODY_FRAME, payload) => {
                let Some(count) = published.get_mut(&channel) else {
                    continue;
                };
                *count += 1;
                if let Some(consumer) = &consumer {
                    assert_eq!(header[EXPIRATION_FLAG] & 1, 1);
                    script.work().await;
                    // The reply is the request, which has the correlation ID.
                    let deliver = [&consumer[..], &count.to_be_bytes(), &[0; 3]].concat();
                    send(&mut stream, channel, DELIVER, &deliver).await?;
                    send_frame(&mut stream, HEADER_FRAME, channel, &header).await?;
                    send_frame(&mut stream, BODY_FRAME, channel, payload).await?;
                }
                let tag = [&count.to_be_bytes()[..], &[0]].concat();
                match script.on_message(payload) {
                    Answer::Accept => (ACK, tag),
                    Answer::Throttle => (NACK, tag),
                    Answer::Missing => (CHANNEL_CLOSE, error(404, "no exchange 'events'")),
                    Answer::Reject => (CHANNEL_CLOSE, error(406, "invalid expiration")),
                    Answer::Unknown(number) => {
                        (CHANNEL_CLOSE, error(406, &format!("error {number}")))
                    }
                    Answer::HangUp => return None,
                    Answer::Ignore => continue,
                }
            }
            _ => continue,
        };
        if method == CHANNEL_CLOSE {
            published.remove(&channel);
        }
        send(&mut stream, channel, method, &fields).await?;
    }
}

async fn send(
    stream: &mut Stream,
    channel: u16,
    [class, number]: Method,
    fields: &[u8],
) -> Option<()> {
    let payload = [&[0, class, 0, number], fields].concat();
    send_frame(stream, METHOD_FRAME, channel, &payload).await
}

async fn send_frame(stream: &mut Stream, kind: u8, channel: u16, payload: &[u8]) -> Option<()> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    let head = [&[kind][..], &channel.to_be_bytes(), &length].concat();
    write(stream, &[&head[..], payload, b"\xce"].concat()).await
}

/// Returns the fields of `connection.close` or `channel.close`.
fn error(code: u16, text: &str) -> Vec<u8> {
    [&code.to_be_bytes()[..], &short_string(text), &[0; 4]].concat()
}
