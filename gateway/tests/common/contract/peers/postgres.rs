//! A PostgreSQL server with one table of one text column.

use std::future::pending;
use std::net::SocketAddr;

use bytes::{Buf as _, Bytes};
use tokio::io::AsyncReadExt as _;
use tokio::task::JoinSet;
use weida_engine::BoxFuture;

use super::{Peer, Stream, close, listen, write};
use crate::common::contract::script::{Answer, Login, Script};

const TABLE: &str = r#"{"name": "t", "columns": [{"name": "data", "type_name": "text"}]}"#;
const READY: &[u8] = b"Z\0\0\0\x05I";

pub(crate) struct Scripted;

impl Peer for Scripted {
    fn start(&self, address: SocketAddr, mut script: Script) -> BoxFuture<'static, JoinSet<()>> {
        script.tls_request = (8, b"S");
        listen(address, script, serve)
    }

    fn url(&self, address: &str, _: bool) -> String {
        format!("postgres://{address}/db")
    }

    fn route_keys(&self, _: &str) -> String {
        "to = { broker = 'peer', table = 't', columns.data = 'payload' }".into()
    }
}

async fn serve(mut stream: Stream, script: Script) -> Option<()> {
    read_body(&mut stream).await?;
    // Asks for the password in clear text.
    write(&mut stream, &message(b'R', &[0, 0, 0, 3])).await?;
    stream.read_u8().await.ok()?;
    let password = read_body(&mut stream).await?;
    let login = script.on_login(password.strip_suffix(b"\0")?);
    let greeting = match login {
        Login::Accept | Login::HangUp => [&message(b'R', &[0; 4]), READY].concat(),
        Login::Deny => error("FATAL", "28P01", 0),
        Login::Unavailable(number) => error("FATAL", "57P03", number),
    };
    write(&mut stream, &greeting).await?;
    if login != Login::Accept {
        return close(stream).await;
    }
    let mut statement = Bytes::new();
    loop {
        let kind = stream.read_u8().await.ok()?;
        let body = read_body(&mut stream).await?;
        let response = match kind {
            b'P' => {
                statement = body;
                continue;
            }
            b'B' if statement.starts_with(b"\0INSERT") => insert(body, &script).await?,
            b'B' if statement.starts_with(b"\0SHOW") => text_row("off"),
            b'B' => text_row(TABLE),
            b'Q' | b'S' => READY.to_vec(),
            _ => continue,
        };
        write(&mut stream, &response).await?;
    }
}

/// Answers the `Bind` message of an `INSERT`. The first row that fails decides.
async fn insert(mut bind: Bytes, script: &Script) -> Option<Vec<u8>> {
    // The names, formats and length before the only parameter, and then the start of that array.
    bind.advance(12 + 12);
    let rows = bind.get_u32();
    bind.advance(4);
    let mut failure = None;
    for _ in 0..rows {
        let length = bind.get_u32() as usize;
        let (code, number) = match script.on_message(&bind.split_to(length)) {
            Answer::Accept => continue,
            Answer::Throttle => ("55P03", 0),
            Answer::Missing => ("42P01", 0),
            Answer::Reject => ("22P02", 0),
            Answer::Unknown(number) => ("P0001", number),
            Answer::HangUp => return None,
            Answer::Ignore => return pending().await,
        };
        failure.get_or_insert_with(|| error("ERROR", code, number));
    }
    Some(failure.unwrap_or_else(|| message(b'n', b"")))
}

fn text_row(text: &str) -> Vec<u8> {
    // One column without a name, of the type 25.
    let description = [&[0, 1][..], &[0; 10], &[25], &[0; 8]].concat();
    let length = u32::try_from(text.len()).unwrap().to_be_bytes();
    let row = [&[0, 1][..], &length, text.as_bytes()].concat();
    [message(b'T', &description), message(b'D', &row)].concat()
}

fn error(severity: &str, code: &str, number: u16) -> Vec<u8> {
    message(
        b'E',
        format!("S{severity}\0C{code}\0Merror {number}\0\0").as_bytes(),
    )
}

fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
    [&[kind][..], &length, body].concat()
}

async fn read_body(stream: &mut Stream) -> Option<Bytes> {
    let mut body = vec![0; stream.read_u32().await.ok()? as usize - 4];
    stream.read_exact(&mut body).await.ok()?;
    Some(body.into())
}
