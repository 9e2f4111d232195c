//! A fake NATS server whose responses each test scripts step by step.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use weida_testkit::SteppedClock;
use weida_testkit::nats_wire::{
    ClientOp, Decoded, Decoder, Json, Limits, Message, Op, Publish, ServerOp,
};

pub(crate) use crate::support::TIMEOUT;

pub(crate) const INFO: &str =
    r#"{"server_id":"S","version":"2.9.10","max_payload":1048576,"headers":true}"#;

pub(crate) struct ScriptedServer {
    listener: TcpListener,
    _clock: Option<SteppedClock>,
}

impl ScriptedServer {
    /// Starts to listen, and switches the test to virtual time.
    pub(crate) async fn bind() -> Self {
        Self {
            listener: TcpListener::bind("127.0.0.1:0").await.unwrap(),
            _clock: Some(SteppedClock::start()),
        }
    }

    /// Starts a further server of a test.
    pub(crate) async fn bind_another() -> Self {
        Self {
            listener: TcpListener::bind("127.0.0.1:0").await.unwrap(),
            _clock: None,
        }
    }

    pub(crate) fn url(&self) -> String {
        format!("nats://{}", self.listener.local_addr().unwrap())
    }

    /// Accepts a connection, writes `line` and closes it.
    pub(crate) async fn write_and_close(&self, line: &[u8]) {
        let (mut socket, _) = timeout(TIMEOUT, self.listener.accept())
            .await
            .unwrap()
            .unwrap();
        socket.write_all(line).await.unwrap();
    }

    /// Accepts a connection, sends `INFO` and reads `CONNECT`.
    pub(crate) async fn accept(&self, info: &str) -> ServerConnection {
        let (socket, _) = timeout(TIMEOUT, self.listener.accept())
            .await
            .unwrap()
            .unwrap();
        socket.set_nodelay(true).unwrap();
        let mut peer = ServerConnection {
            socket,
            decoder: Decoder::new(Limits::default()),
            read: BytesMut::new(),
            inbox: None,
        };
        peer.send(&ServerOp::Info(Json::new(info.to_owned()).unwrap()))
            .await;
        assert!(matches!(peer.next().await, ClientOp::Connect(_)));
        peer
    }
}

/// The server's end of a client connection.
pub(crate) struct ServerConnection {
    socket: TcpStream,
    decoder: Decoder<ClientOp>,
    read: BytesMut,
    /// The first inbox subscription, which receives the client's echo messages.
    inbox: Option<(String, String)>,
}

impl ServerConnection {
    pub(crate) async fn write(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).await.unwrap();
    }

    /// Writes to the socket without yielding to other tasks.
    pub(crate) fn write_without_yielding(&self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let written = self.socket.try_write(bytes).unwrap();
            bytes = &bytes[written..];
        }
    }

    pub(crate) async fn send(&mut self, op: &ServerOp) {
        let mut wire = BytesMut::new();
        op.encode(&mut wire);
        self.write(&wire).await;
    }

    /// Returns the client's next operation. Pings and echo messages are handled automatically.
    pub(crate) async fn next(&mut self) -> ClientOp {
        loop {
            let op = loop {
                match self.decoder.decode(&mut self.read).unwrap() {
                    Decoded::Op(op) => break op,
                    Decoded::NeedMore(_) => {
                        let read = timeout(TIMEOUT, self.socket.read_buf(&mut self.read)).await;
                        assert!(read.unwrap().unwrap() > 0, "the client disconnected");
                    }
                }
            };
            match &op {
                ClientOp::Ping => self.send(&ServerOp::Pong).await,
                ClientOp::Subscribe { subject, sid, .. }
                    if self.inbox.is_none() && subject.as_str().starts_with("_INBOX") =>
                {
                    self.inbox = Some((subject.clone(), sid.clone()));
                }
                ClientOp::Publish(publish) => match self.inbox.clone() {
                    Some((inbox, sid)) if inbox == publish.subject => {
                        let echo = message(inbox.as_str(), &sid, None, &publish.payload);
                        self.write(&echo).await;
                    }
                    _ => return op,
                },
                _ => return op,
            }
        }
    }

    /// Reads without responding until the client closes or resets the connection.
    pub(crate) async fn read_to_end(mut self) -> String {
        while self.socket.read_buf(&mut self.read).await.unwrap_or(0) > 0 {}
        String::from_utf8_lossy(&self.read).into_owned()
    }

    /// Waits for a publish.
    pub(crate) async fn wait_for_publish(&mut self) -> Publish {
        loop {
            if let ClientOp::Publish(publish) = self.next().await {
                return publish;
            }
        }
    }

    /// Sends a reply to a publish.
    pub(crate) async fn reply(&mut self, publish: &Publish, payload: &str) {
        let (_, sid) = self.inbox.clone().unwrap();
        let subject = publish.reply.as_ref().unwrap().as_str();
        self.write(&message(subject, &sid, None, payload.as_bytes()))
            .await;
    }

    /// Sends the status "no responders" for a publish.
    pub(crate) async fn reply_no_responders(&mut self, publish: &Publish) {
        let (_, sid) = self.inbox.clone().unwrap();
        let subject = publish.reply.as_ref().unwrap().as_str();
        let status = format!("HMSG {subject} {sid} 16 16\r\nNATS/1.0 503\r\n\r\n\r\n");
        self.write(status.as_bytes()).await;
    }

    /// Waits for a subscription.
    pub(crate) async fn wait_for_subscription(&mut self, expected: &str) -> String {
        let sid = loop {
            if let ClientOp::Subscribe { subject, sid, .. } = self.next().await
                && subject.as_str() == expected
            {
                break sid;
            }
        };
        // Serve the client's round trip that confirms the subscription.
        let extra = timeout(Duration::from_millis(300), self.next()).await;
        assert!(extra.is_err(), "{extra:?}");
        sid
    }

    /// Responds to pings and echo messages from now on.
    pub(crate) fn serve_in_background(mut self) -> JoinSet<()> {
        let mut task = JoinSet::new();
        task.spawn(async move {
            loop {
                self.next().await;
            }
        });
        task
    }
}

/// Encodes a `MSG` operation.
pub(crate) fn message(subject: &str, sid: &str, reply: Option<&str>, payload: &[u8]) -> BytesMut {
    let mut wire = BytesMut::new();
    let message = Message {
        subject: subject.to_owned(),
        sid: sid.to_owned(),
        reply: reply.map(str::to_owned),
        headers: None,
        payload: Bytes::copy_from_slice(payload),
    };
    ServerOp::Message(message).encode(&mut wire);
    wire
}
