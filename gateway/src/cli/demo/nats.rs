//! A minimal NATS subscriber for the demo.

use std::io;
use std::net::SocketAddr;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::Message;

/// The longest protocol line or payload that is read.
const MAX_READ_BYTES: u64 = 1 << 20;

/// A connection with one subscription.
pub(super) struct Subscriber {
    stream: BufReader<TcpStream>,
}

impl Subscriber {
    /// Connects, subscribes, and waits until the server has processed the subscription.
    pub(super) async fn connect(server: SocketAddr, subject: &str) -> io::Result<Self> {
        let mut stream = BufReader::new(TcpStream::connect(server).await?);
        // The server strips message headers for a client that does not ask for them.
        let hello = format!("CONNECT {{\"verbose\":false}}\r\nSUB {subject} 1\r\nPING\r\n");
        stream.write_all(hello.as_bytes()).await?;
        let mut subscriber = Self { stream };
        while subscriber.next_line().await? != "PONG" {}
        Ok(subscriber)
    }

    pub(super) async fn recv(&mut self) -> io::Result<Message> {
        loop {
            let line = self.next_line().await?;
            // MSG <subject> <sid> [reply-to] <bytes>
            let fields: Vec<_> = line.split(' ').collect();
            let ["MSG", subject, .., length] = fields[..] else {
                continue;
            };
            let length: u64 = length.parse().map_err(io::Error::other)?;
            let mut payload = Vec::new();
            let mut body = (&mut self.stream).take(length.min(MAX_READ_BYTES));
            body.read_to_end(&mut payload).await?;
            return Ok(Message {
                topic: subject.to_owned(),
                payload: String::from_utf8_lossy(&payload).into_owned(),
            });
        }
    }

    /// Reads the next protocol line. Replies to `PING` and turns `-ERR` into an error.
    async fn next_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        let mut limited = (&mut self.stream).take(MAX_READ_BYTES);
        if limited.read_line(&mut line).await? == 0 {
            return Err(io::Error::other("the server closed the connection"));
        }
        match line.trim_end() {
            "PING" => self.stream.write_all(b"PONG\r\n").await?,
            error if error.starts_with("-ERR") => {
                return Err(io::Error::other(format!("the server returned {error:?}")));
            }
            _ => {}
        }
        Ok(line.trim_end().to_owned())
    }
}
