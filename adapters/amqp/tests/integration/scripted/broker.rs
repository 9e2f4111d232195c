//! A scripted broker. It handles opening and closing itself, and sends no heartbeats.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::scripted::harness::TIMEOUT;

const METHOD: u8 = 1;
const HEADER: u8 = 2;
pub(crate) const BODY: u8 = 3;

/// A class ID and a method ID.
pub(crate) type Method = (u8, u8);
const START: Method = (10, 10);
const START_OK: Method = (10, 11);
const TUNE: Method = (10, 30);
const TUNE_OK: Method = (10, 31);
const OPEN: Method = (10, 40);
pub(crate) const CLOSE: Method = (10, 50);
pub(crate) const BLOCKED: Method = (10, 60);
pub(crate) const UNBLOCKED: Method = (10, 61);
const CHANNEL_OPEN: Method = (20, 10);
pub(crate) const CHANNEL_CLOSE: Method = (20, 40);
pub(crate) const DECLARE: Method = (50, 10);
const QOS: Method = (60, 10);
pub(crate) const CONSUME: Method = (60, 20);
pub(crate) const CANCEL: Method = (60, 30);
const PUBLISH: Method = (60, 40);
const RETURN: Method = (60, 50);
const DELIVER: Method = (60, 60);
pub(crate) const ACK: Method = (60, 80);
pub(crate) const NACK: Method = (60, 120);
pub(crate) const SELECT: Method = (85, 10);

/// Accepts connections, and sends each to `ready` once a route starts to consume or publish on it.
/// Rejects new connections while `rejects_connections` is set.
pub(crate) async fn serve(
    listener: TcpListener,
    ready: mpsc::Sender<Peer>,
    rejects_connections: Arc<AtomicBool>,
) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let ready = ready.clone();
        let rejects_connections = rejects_connections.load(Ordering::SeqCst);
        connections.spawn(async move {
            stream.set_nodelay(true).ok()?;
            let mut peer = Peer {
                stream,
                channel: 0,
                tune_ok: Vec::new(),
                prefetch: 0,
            };
            peer.stream.read_u64().await.ok()?;
            peer.send_method(START, b"\0\x09\0\0\0\0\0\0\0\x05PLAIN\0\0\0\x05en_US")
                .await;
            if rejects_connections {
                peer.read_until(&[TUNE_OK]).await?;
                peer.stream.peek(&mut [0]).await.ok()?;
                peer.close_with(CLOSE, 530, "connection limit is reached")
                    .await;
                return peer
                    .stream
                    .read_to_end(&mut Vec::new())
                    .await
                    .ok()
                    .map(drop);
            }
            peer.read_until(&[CONSUME, SELECT]).await?;
            ready.send(peer).await.ok()
        });
    }
}

/// The client's acknowledgement of a delivery.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Settlement {
    Ack(u8),
    Requeue(u8),
    Reject(u8),
}

/// A message that the client published.
pub(crate) struct Message {
    pub(crate) routing_key: String,
    pub(crate) header: Vec<u8>,
    pub(crate) body: String,
}

/// One connection of the client.
pub(crate) struct Peer {
    stream: TcpStream,
    /// The channel that was opened last.
    channel: u16,
    /// The arguments of the client's `tune-ok`. The broker proposes no limits.
    pub(crate) tune_ok: Vec<u8>,
    pub(crate) prefetch: u16,
}

impl Peer {
    async fn write(&mut self, kind: u8, channel: u16, payload: &[u8]) {
        let frame = [
            &[kind][..],
            &channel.to_be_bytes(),
            &long_string(payload),
            b"\xce",
        ]
        .concat();
        // Some tests write to a client that has disconnected.
        let _: std::io::Result<()> = self.stream.write_all(&frame).await;
    }

    pub(crate) async fn frame(&mut self, kind: u8, payload: &[u8]) {
        self.write(kind, self.channel, payload).await;
    }

    pub(crate) async fn send_method(&mut self, (class, number): Method, fields: &[u8]) {
        let channel = if class == START.0 { 0 } else { self.channel };
        self.write(METHOD, channel, &[&[0, class, 0, number], fields].concat())
            .await;
    }

    /// Closes the connection or the channel.
    pub(crate) async fn close(&mut self, method: Method, code: u16) {
        self.close_with(method, code, "why").await;
    }

    pub(crate) async fn close_with(&mut self, method: Method, code: u16, text: &str) {
        let fields = [&code.to_be_bytes()[..], &short_string(text), &[0; 4]].concat();
        self.send_method(method, &fields).await;
    }

    /// Reads the next frame, and responds to the methods that every broker confirms.
    async fn read_frame(&mut self) -> Option<(u8, Vec<u8>)> {
        let kind = self.stream.read_u8().await.ok()?;
        let channel = self.stream.read_u16().await.ok()?;
        let mut payload = vec![0; self.stream.read_u32().await.ok()? as usize];
        self.stream.read_exact(&mut payload).await.ok()?;
        self.stream.read_u8().await.ok()?;
        if let (METHOD, [_, class, _, number, fields @ ..]) = (kind, &*payload) {
            let ok = (*class, number + 1);
            match (*class, *number) {
                START_OK => self.send_method(TUNE, &[0; 8]).await,
                TUNE_OK => self.tune_ok = fields.to_vec(),
                OPEN => self.send_method(ok, &[0]).await,
                CHANNEL_OPEN => {
                    self.channel = channel;
                    self.send_method(ok, &[0; 4]).await;
                }
                QOS => {
                    self.prefetch = u16::from_be_bytes([fields[4], fields[5]]);
                    self.send_method(ok, &[]).await;
                }
                DECLARE => self.send_method(ok, b"\x09amq.gen-1\0\0\0\0\0\0\0\0").await,
                CONSUME | CANCEL => self.send_method(ok, b"\x01c").await,
                SELECT => self.write(METHOD, channel, &[0, ok.0, 0, ok.1]).await,
                CLOSE | CHANNEL_CLOSE => self.send_method(ok, &[]).await,
                _ => {}
            }
        }
        Some((kind, payload))
    }

    /// Returns the next of these methods with its arguments, or `None` if the client disconnects.
    pub(crate) async fn read_until(&mut self, methods: &[Method]) -> Option<(Method, Vec<u8>)> {
        loop {
            let (kind, payload) = self.read_frame().await?;
            if kind == METHOD && methods.contains(&(payload[1], payload[3])) {
                return Some(((payload[1], payload[3]), payload[4..].to_vec()));
            }
        }
    }

    /// Sends `basic.deliver` and a content header for a body of `bytes`. `headers` are the encoded
    /// table entries.
    pub(crate) async fn send_content_header(&mut self, tag: u64, headers: &[u8], bytes: u64) {
        self.send_method(
            DELIVER,
            &[&b"\x01c"[..], &tag.to_be_bytes(), b"\0\0\x01k"].concat(),
        )
        .await;
        let header = [
            &[0, 60, 0, 0][..],
            &bytes.to_be_bytes(),
            &[0x20, 0],
            &long_string(headers),
        ];
        self.frame(HEADER, &header.concat()).await;
    }

    pub(crate) async fn deliver(&mut self, tag: u8, headers: &[u8]) {
        self.send_content_header(tag.into(), headers, 5).await;
        self.frame(BODY, b"whole").await;
    }

    pub(crate) async fn next_settlement(&mut self) -> Settlement {
        let received = timeout(TIMEOUT, self.read_until(&[ACK, NACK]))
            .await
            .unwrap();
        match received.expect("the connection is open") {
            (ACK, fields) => Settlement::Ack(fields[7]),
            (_, fields) if fields[8] & 2 != 0 => Settlement::Requeue(fields[7]),
            (_, fields) => Settlement::Reject(fields[7]),
        }
    }

    /// Returns the encoded properties of the next published message, including its ID.
    pub(crate) async fn next_published_header(&mut self) -> Vec<u8> {
        loop {
            if let (HEADER, header) = timeout(TIMEOUT, self.read_frame()).await.unwrap().unwrap() {
                assert_eq!(self.read_frame().await.unwrap().0, BODY);
                return header;
            }
        }
    }

    /// Waits for one of these methods, and returns the one that arrived.
    pub(crate) async fn wait_for_method(&mut self, methods: &[Method]) -> Method {
        let received = timeout(TIMEOUT, self.read_until(methods)).await.unwrap();
        received.expect("the connection is open").0
    }

    /// Returns the next message to exchange `events`, whose body must fit into one frame.
    pub(crate) async fn next_message(&mut self) -> Message {
        let publish = timeout(TIMEOUT, self.read_until(&[PUBLISH])).await.unwrap();
        let fields = publish.unwrap().1;
        let key = &fields[2 + short_string("events").len() + 1..fields.len() - 1];
        Message {
            routing_key: String::from_utf8(key.to_vec()).unwrap(),
            header: self.read_frame().await.unwrap().1,
            body: String::from_utf8(self.read_frame().await.unwrap().1).unwrap(),
        }
    }

    /// Returns whether the client sends nothing more for a moment.
    pub(crate) async fn is_idle(&self) -> bool {
        timeout(Duration::from_millis(5), self.stream.peek(&mut [0]))
            .await
            .is_err()
    }

    /// Returns a message as unroutable.
    pub(crate) async fn return_message(&mut self, message: &Message) {
        let names = [
            short_string("NO_ROUTE"),
            short_string("events"),
            short_string(&message.routing_key),
        ];
        self.send_method(
            RETURN,
            &[&312_u16.to_be_bytes()[..], &names.concat()].concat(),
        )
        .await;
        self.frame(HEADER, &message.header).await;
        self.frame(BODY, message.body.as_bytes()).await;
    }

    /// Nacks all messages of the channel up to this one.
    pub(crate) async fn nack(&mut self, nth: u64) {
        self.send_method(NACK, &[&nth.to_be_bytes()[..], &[1]].concat())
            .await;
    }

    /// Responds to one message of the channel with `ACK` or `NACK`.
    pub(crate) async fn respond(&mut self, method: Method, nth: u64) {
        self.send_method(method, &[&nth.to_be_bytes()[..], &[0]].concat())
            .await;
    }

    /// Delivers a message that expires after a millisecond.
    pub(crate) async fn deliver_expiring(&mut self, tag: u64) {
        self.send_method(
            DELIVER,
            &[&b"\x01c"[..], &tag.to_be_bytes(), b"\0\0\x01k"].concat(),
        )
        .await;
        let header = [&[0, 60, 0, 0][..], &[0; 8], &[0x01, 0], &short_string("1")];
        self.frame(HEADER, &header.concat()).await;
    }

    /// Confirms all messages of the channel up to this one.
    pub(crate) async fn confirm(&mut self, nth: u64) {
        self.send_method(ACK, &[&nth.to_be_bytes()[..], &[1]].concat())
            .await;
    }
}

fn short_string(text: &str) -> Vec<u8> {
    [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat()
}

/// Encodes `bytes` with a four-byte length prefix.
pub(crate) fn long_string(bytes: &[u8]) -> Vec<u8> {
    [&u32::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat()
}
