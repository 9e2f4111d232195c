//! A minimal NATS client, so that the load generator uses little processor time.

use std::io::{self, Write as _};
use std::sync::Arc;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::client::ArrivalCounter;

const READ_BYTES: usize = 256 << 10;

pub(crate) struct NatsClient {
    stream: BufReader<TcpStream>,
    batch: Vec<u8>,
}

impl NatsClient {
    pub(crate) async fn connect(port: u16) -> io::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        let mut client = Self {
            stream: BufReader::with_capacity(READ_BYTES, stream),
            batch: Vec::new(),
        };
        let connect = "CONNECT {\"verbose\":false,\"headers\":true}\r\nPING\r\n";
        client.request(connect, "PONG").await?;
        Ok(client)
    }

    /// Sends `operations` and waits for a line that contains `reply`.
    async fn request(&mut self, operations: &str, reply: &str) -> io::Result<()> {
        self.stream.write_all(operations.as_bytes()).await?;
        let mut received = String::new();
        while !received.contains(reply) {
            let read = self.stream.read_line(&mut received).await?;
            if read == 0 || received.contains("\"error\"") {
                return Err(io::Error::other(format!("no {reply} in {received:?}")));
            }
        }
        Ok(())
    }

    /// Creates a stream on disk for the subjects below `prefix`.
    pub(crate) async fn create_stream(mut self, name: &str, prefix: &str) -> io::Result<()> {
        let config = format!(r#"{{"name":"{name}","subjects":["{prefix}.>"],"max_msgs":100000}}"#);
        let operations = format!(
            "SUB reply 1\r\nPUB $JS.API.STREAM.CREATE.{name} reply {}\r\n{config}\r\n",
            config.len()
        );
        self.request(&operations, "stream_create_response").await
    }

    pub(crate) async fn subscribe(&mut self, subject: &str) -> io::Result<()> {
        let operations = format!("SUB {subject} 1\r\nPING\r\n");
        self.request(&operations, "PONG").await
    }

    /// Adds a message to the batch that [`flush`](Self::flush) writes.
    pub(crate) fn queue(&mut self, subject: &str, payload: &str) {
        let size = payload.len();
        write!(self.batch, "PUB {subject} {size}\r\n{payload}\r\n").unwrap();
    }

    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        self.stream.write_all(&self.batch).await?;
        self.batch.clear();
        Ok(())
    }

    /// Counts messages until the connection ends.
    pub(crate) async fn count(mut self, arrived: Arc<ArrivalCounter>) -> io::Result<()> {
        let mut line = String::new();
        let mut body = Vec::new();
        let mut received = 0;
        while self.stream.read_line(&mut line).await? > 0 {
            if line.starts_with("MSG ") || line.starts_with("HMSG ") {
                let size = line.trim_end().rsplit(' ').next().unwrap();
                body.resize(size.parse::<usize>().unwrap() + "\r\n".len(), 0);
                self.stream.read_exact(&mut body).await?;
                received += 1;
            } else if line.starts_with("PING") {
                self.stream.write_all(b"PONG\r\n").await?;
            }
            line.clear();
            if self.stream.buffer().is_empty() || received == 256 {
                arrived.add(std::mem::take(&mut received));
            }
        }
        Ok(())
    }
}
