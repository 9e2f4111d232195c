//! A Kafka broker with one partition for every topic. It speaks the oldest versions of each request.

use std::future::pending;
use std::net::SocketAddr;

use bytes::{Buf as _, BufMut as _, Bytes};
use krafka::__private::protocol::{RecordBatch, RecordHeader};
use tokio::io::AsyncReadExt as _;
use tokio::task::JoinSet;
use weida_engine::BoxFuture;

use super::{Peer, Stream, close, listen, write};
use crate::common::contract::script::{Answer, Login, Script};

const PRODUCE: i16 = 0;
const METADATA: i16 = 3;
const SASL_HANDSHAKE: i16 = 17;
const API_VERSIONS: i16 = 18;
const INIT_PRODUCER_ID: i16 = 22;
const SASL_AUTHENTICATE: i16 = 36;

/// Azure Event Hubs closes the connection at a larger request.
pub(crate) const MAX_REQUEST_BYTES: usize = 1_046_528;

/// Numbers for [`Answer::Unknown`] that this peer sends as the error code.
pub(crate) const INVALID_TIMESTAMP: u16 = 32;
pub(crate) const UNSUPPORTED_COMPRESSION_TYPE: u16 = 76;

pub(crate) struct Scripted;

impl Peer for Scripted {
    fn start(&self, address: SocketAddr, script: Script) -> BoxFuture<'static, JoinSet<()>> {
        listen(address, script, move |stream, script| {
            serve(stream, script, address)
        })
    }

    fn url(&self, address: &str, is_tls: bool) -> String {
        format!("{}://{address}", if is_tls { "kafkas" } else { "kafka" })
    }

    fn route_keys(&self, _: &str) -> String {
        "to = { broker = 'peer', topic = 'out' }".into()
    }

    fn broker_keys(&self, _: bool) -> Option<&'static str> {
        Some("kafka.mechanism = 'PLAIN'")
    }

    fn is_reset_when_given_up(&self) -> bool {
        false
    }
}

async fn serve(mut stream: Stream, script: Script, address: SocketAddr) -> Option<()> {
    loop {
        let length = stream.read_u32().await.ok()? as usize;
        if length > MAX_REQUEST_BYTES {
            return None;
        }
        let mut request = vec![0; length];
        stream.read_exact(&mut request).await.ok()?;
        let mut request = Bytes::from(request);
        let api = request.get_i16();
        let version = request.get_i16();
        let mut out = request.split_to(4).to_vec();
        let _client_id = string(&mut request);
        let mut login = Login::Accept;
        match api {
            SASL_HANDSHAKE => {
                out.put_i16(0);
                out.put_i32(0);
            }
            SASL_AUTHENTICATE => {
                login = script.on_login(request.rsplit(|byte| *byte == 0).next()?);
                let (code, message) = match login {
                    Login::Accept | Login::HangUp => (0, String::new()),
                    Login::Deny => (58, "Invalid username or password".into()),
                    Login::Unavailable(number) => (-1, format!("unavailable {number}")),
                };
                out.put_i16(code);
                put_string(&mut out, &message);
                // No further challenge, and no limit on the session.
                out.put_bytes(0, 12);
            }
            API_VERSIONS => {
                // UNSUPPORTED_VERSION makes the client ask again with version 0.
                out.put_i16(if version == 0 { 0 } else { 35 });
                out.put_i32(4);
                for (api, version) in [
                    (PRODUCE, 3),
                    (METADATA, 1),
                    (API_VERSIONS, 0),
                    (INIT_PRODUCER_ID, 0),
                ] {
                    out.extend([api, version, version].map(i16::to_be_bytes).concat());
                }
            }
            METADATA => metadata(&mut out, address),
            INIT_PRODUCER_ID => out.put_bytes(0, 16),
            PRODUCE => produce(request, &mut out, &script).await?,
            _ => panic!("unexpected request {api}"),
        }
        let length = u32::try_from(out.len()).unwrap().to_be_bytes();
        write(&mut stream, &[&length[..], &out].concat()).await?;
        if login != Login::Accept {
            return close(stream).await;
        }
    }
}

fn metadata(out: &mut Vec<u8>, address: SocketAddr) {
    // One broker with ID 0 and an empty rack, which is also the controller.
    out.extend([1, 0].map(i32::to_be_bytes).concat());
    put_string(out, &address.ip().to_string());
    out.put_i32(address.port().into());
    out.put_bytes(0, 6);
    // One topic, without an error and not internal.
    out.put_i32(1);
    out.put_i16(0);
    put_string(out, "out");
    out.put_u8(0);
    // Partition 0, whose leader and only replica is that broker.
    out.put_i32(1);
    out.put_i16(0);
    out.extend([0, 0, 1, 0, 1, 0].map(i32::to_be_bytes).concat());
}

/// Gives a batch the answer of its first record that is not accepted.
async fn produce(mut request: Bytes, out: &mut Vec<u8>, script: &Script) -> Option<()> {
    let _transaction = string(&mut request);
    assert_eq!(request.get_i16(), -1, "acks");
    request.advance(8);
    let topic = string(&mut request);
    request.advance(12);
    // The codec is in the last bits of the batch's attributes.
    let is_compressed = request[22] & 0b111 != 0;
    let records = RecordBatch::decode(&mut request).unwrap().records;
    // The script sees a mark behind the payloads of the topic `z`, which says how they arrived.
    let values = records.into_iter().map(|record| {
        let is_restamped = |header: &RecordHeader| header.key == "kafka-original-timestamp";
        let value = record.value.unwrap();
        let mark = match value[0] {
            b'z' if record.headers.iter().any(is_restamped) => " restamped",
            b'z' if is_compressed => " compressed",
            _ => "",
        };
        [&*value, mark.as_bytes()].concat()
    });
    let mut answers = values.map(|value| script.on_message(&value));
    let code = match answers.find(|answer| *answer != Answer::Accept) {
        None | Some(Answer::Accept) => 0,
        Some(Answer::Throttle) => 19,
        Some(Answer::Missing) => 3,
        Some(Answer::Reject) => 87,
        Some(Answer::Unknown(code @ (INVALID_TIMESTAMP | UNSUPPORTED_COMPRESSION_TYPE))) => {
            code.cast_signed()
        }
        Some(Answer::Unknown(_)) => -1,
        Some(Answer::HangUp) => return None,
        Some(Answer::Ignore) => return pending().await,
    };
    out.put_i32(1);
    put_string(out, str::from_utf8(&topic).unwrap());
    out.extend([1, 0].map(i32::to_be_bytes).concat());
    out.put_i16(code);
    // The offset, the time and the throttle time.
    out.put_bytes(0, 20);
    Some(())
}

fn string(input: &mut Bytes) -> Bytes {
    let length = input.get_i16().try_into().unwrap_or(0);
    input.split_to(length)
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    out.put_u16(text.len().try_into().unwrap());
    out.put_slice(text.as_bytes());
}
