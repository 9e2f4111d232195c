//! A NATS server with the stream `S`.

use std::net::SocketAddr;

use bytes::BytesMut;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::task::JoinSet;
use weida_engine::BoxFuture;
use weida_testkit::nats_wire::{ClientOp, Decoded, Decoder, Limits};

use super::{Peer, Stream, close, listen, with_replies, write};
use crate::common::contract::script::{Answer, Login, Script};

pub(crate) struct Scripted;

impl Peer for Scripted {
    fn start(&self, address: SocketAddr, script: Script) -> BoxFuture<'static, JoinSet<()>> {
        listen(address, script, serve)
    }

    fn url(&self, address: &str, is_tls: bool) -> String {
        format!("{}://{address}", if is_tls { "tls" } else { "nats" })
    }

    fn answer_timeout_key(&self) -> Option<&'static str> {
        Some("nats.answer_timeout")
    }

    fn route_keys(&self, _: &str) -> String {
        "to = { broker = 'peer', expect_stream = 'S' }".into()
    }

    fn call_keys(&self, _: &str, timeout: &str) -> (String, String) {
        (with_replies("to.broker = 'peer'", timeout), String::new())
    }

    fn broker_keys(&self, is_tls: bool) -> Option<&'static str> {
        Some(if is_tls { "nats.tls_first = true" } else { "" })
    }
}

const INFO: &str = r#"{"server_id":"S","version":"2.11.0","max_payload":1048576,"headers":true}"#;

async fn serve(mut stream: Stream, script: Script) -> Option<()> {
    write(&mut stream, format!("INFO {INFO}\r\n").as_bytes()).await?;
    let mut decoder = Decoder::new(Limits::default());
    let mut input = BytesMut::new();
    let mut inbox_id = String::new();
    let mut hangs_up = false;
    loop {
        let Decoded::Op(op) = decoder.decode(&mut input).unwrap() else {
            stream.read_buf(&mut input).await.ok().filter(|n| *n > 0)?;
            continue;
        };
        match op {
            ClientOp::Connect(options) => {
                let options: Value = serde_json::from_slice(options.as_bytes()).unwrap();
                let login = script.on_login(options["pass"].as_str()?.as_bytes());
                hangs_up = login == Login::HangUp;
                let error = match login {
                    Login::Accept | Login::HangUp => continue,
                    Login::Deny => "Authorization Violation".into(),
                    Login::Unavailable(number) => format!("maximum connections exceeded {number}"),
                };
                write(&mut stream, format!("-ERR '{error}'\r\n").as_bytes()).await?;
                return close(stream).await;
            }
            ClientOp::Ping => {
                write(&mut stream, b"PONG\r\n").await?;
                if hangs_up {
                    return close(stream).await;
                }
            }
            ClientOp::Subscribe { sid, .. } => inbox_id = sid,
            ClientOp::Publish(publish) => {
                let body = if publish.subject.starts_with("$JS.API.") {
                    Some(json!({ "config": { "discard": "old" } }))
                } else {
                    script.work().await;
                    match script.on_message(&publish.payload) {
                        Answer::Accept => Some(json!({ "stream": "S", "seq": 1 })),
                        Answer::Throttle => error(429, 10167, "too many requests"),
                        Answer::Missing => None,
                        Answer::Reject => error(400, 10054, "message size exceeds maximum allowed"),
                        Answer::Unknown(number) => error(400, 19999, &format!("error {number}")),
                        Answer::HangUp => return None,
                        Answer::Ignore => continue,
                    }
                };
                let target = format!("{} {inbox_id}", publish.reply?);
                let reply = match body.map(|body| body.to_string()) {
                    Some(body) => format!("MSG {target} {}\r\n{body}\r\n", body.len()),
                    None => format!("HMSG {target} 16 16\r\nNATS/1.0 503\r\n\r\n\r\n"),
                };
                write(&mut stream, reply.as_bytes()).await?;
            }
            _ => {}
        }
    }
}

fn error(status: u16, code: u16, description: &str) -> Option<Value> {
    Some(json!({ "error": { "code": status, "err_code": code, "description": description } }))
}
