//! A PULL socket that requires PLAIN (ZeroMQ RFC 23 and 24).

use std::net::SocketAddr;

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

    fn url(&self, address: &str, _: bool) -> String {
        format!("tcp://{address}")
    }

    fn route_keys(&self, _: &str) -> String {
        "to = { socket = 'peer' }".into()
    }

    fn broker_keys(&self, _: bool) -> Option<&'static str> {
        Some("protocol = 'zmq'\npattern = 'push'\nplain = true")
    }

    fn retries_refusals_slowly(&self) -> bool {
        true
    }
}

const MORE: u8 = 1;
const COMMAND: u8 = 4;

async fn serve(mut stream: Stream, script: Script) -> Option<()> {
    let mut greeting = b"\xff\0\0\0\0\0\0\0\0\x7f\x03\0PLAIN".to_vec();
    greeting.resize(64, 0);
    write(&mut stream, &greeting).await?;
    stream.read_exact(&mut greeting).await.ok()?;
    loop {
        // No frame of these tests is longer than 255 bytes.
        let flags = stream.read_u8().await.ok()?;
        let mut frame = vec![0; stream.read_u8().await.ok()?.into()];
        stream.read_exact(&mut frame).await.ok()?;
        if let Some([_, password @ ..]) = frame.strip_prefix(b"\x05HELLO\x07gateway") {
            let reason = match script.on_login(password) {
                Login::Accept | Login::HangUp => {
                    command(&mut stream, "WELCOME", b"").await?;
                    continue;
                }
                Login::Deny => "400".into(),
                Login::Unavailable(number) => format!("error {number}"),
            };
            command(&mut stream, "ERROR", &short_string(reason)).await?;
            return close(stream).await;
        } else if frame.starts_with(b"\x08INITIATE") {
            command(&mut stream, "READY", b"\x0bSocket-Type\0\0\0\x04PULL").await?;
        } else if flags & (MORE | COMMAND) == 0 {
            assert_eq!(script.on_message(&frame), Answer::Accept);
        }
    }
}

async fn command(stream: &mut Stream, name: &str, body: &[u8]) -> Option<()> {
    let frame = short_string([&short_string(name), body].concat());
    write(stream, &[&[COMMAND][..], &frame].concat()).await
}
