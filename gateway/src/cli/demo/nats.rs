//! As much of a NATS client as hears one line of text. `[NATS SUB]`

use std::io;
use std::net::SocketAddr;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

/// Of everything that the server says until then.
const MAX_READ_BYTES: u64 = 64 * 1024;

/// The payload of the next message with this subject.
pub(super) async fn next_message(server: SocketAddr, subject: &str) -> io::Result<String> {
    let (reader, mut writer) = TcpStream::connect(server).await?.into_split();
    // Who does not ask for headers gets messages without them.
    let hello = format!("CONNECT {{}}\r\nSUB {subject} 1\r\n");
    writer.write_all(hello.as_bytes()).await?;
    let mut lines = BufReader::new(reader.take(MAX_READ_BYTES)).lines();
    let mut is_payload = false;
    while let Some(line) = lines.next_line().await? {
        match line.split(' ').next() {
            _ if is_payload => return Ok(line),
            Some("MSG") => is_payload = true,
            Some("PING") => writer.write_all(b"PONG\r\n").await?,
            Some("-ERR") => return Err(io::Error::other(format!("the server says {line:?}"))),
            _ => {}
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}
