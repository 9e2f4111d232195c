//! An MQTT 3.1.1 client that holds no payload in memory, and panics if it is refused or
//! disconnected.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::TcpSocket;
use tokio_rustls::TlsConnector;
use weida_testkit::TestCa;
use weida_testkit::raw_mqtt::{encode_string, packet, puback};

use super::plan::Transport;
use crate::common::attacks::wire::tls_builder;

/// The login of the devices that have none of their own.
pub(super) const SHARED_LOGIN: &str = "fleet";
/// The size of the label with which each payload starts.
const LABEL_BYTES: usize = 16;
/// The size of a device's socket buffers, so that what it has not read stays with the gateway.
const SOCKET_BYTES: u32 = 32 << 10;
/// The source of the bytes after a label.
static PADDING: [u8; 16 << 10] = [b' '; _];
const CONNECTED: &str = "the client stays connected";
const UPGRADE: &str = "GET /mqtt HTTP/1.1\r\nHost: 127.0.0.1\r\nUpgrade: websocket\r\n\
    Connection: Upgrade\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: mqtt\r\n\
    Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Returns the label of a payload.
pub(super) fn label_of(payload: &[u8]) -> String {
    String::from_utf8_lossy(payload[..LABEL_BYTES].trim_ascii_end()).into_owned()
}

/// The session that a client expects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Session {
    Clean,
    /// A stored session that does not exist yet.
    New,
    Resumed,
}

/// A message that was read and not acknowledged.
pub(super) struct Incoming {
    qos: u8,
    id: u16,
    label: String,
    bytes: usize,
}

/// What a client needs to connect.
#[derive(Clone)]
pub(super) struct Entrance {
    address: SocketAddr,
    transport: Transport,
    tls: TlsConnector,
    passwords: HashMap<String, String>,
}

impl Entrance {
    pub(super) fn new(
        address: SocketAddr,
        transport: Transport,
        authority: &TestCa,
        passwords: HashMap<String, String>,
    ) -> Self {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(authority.der().to_vec().into()).unwrap();
        let config = tls_builder().with_root_certificates(roots);
        Self {
            address,
            transport,
            tls: Arc::new(config.with_no_client_auth()).into(),
            passwords,
        }
    }

    /// Returns the entrance of the same gateway after a restart.
    pub(super) fn moved_to(&self, address: SocketAddr) -> Self {
        Self {
            address,
            ..self.clone()
        }
    }

    /// Connects with a clean session.
    pub(super) async fn connect(&self, name: &str) -> Device {
        self.open(name, Session::Clean).await
    }

    pub(super) async fn open(&self, name: &str, session: Session) -> Device {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(SOCKET_BYTES).unwrap();
        socket.set_send_buffer_size(SOCKET_BYTES).unwrap();
        let tcp = socket.connect(self.address).await.unwrap();
        tcp.set_nodelay(true).unwrap();
        let stream: Box<dyn Stream> = if self.transport == Transport::Tls {
            let handshake = self.tls.connect(self.address.ip().into(), tcp);
            Box::new(Box::pin(handshake).await.unwrap())
        } else {
            Box::new(tcp)
        };
        let mut device = Device {
            name: name.to_owned(),
            stream: BufReader::with_capacity(256, stream),
            frame_bytes: None,
            sent: 0,
        };
        if self.transport == Transport::WebSocket {
            device.write(UPGRADE.as_bytes()).await;
            let mut response = String::new();
            while !response.ends_with("\r\n\r\n") {
                assert_ne!(device.stream.read_line(&mut response).await.unwrap(), 0);
            }
            assert!(response.starts_with("HTTP/1.1 101"), "{response}");
            device.frame_bytes = Some(0);
        }
        let shared = || self.passwords.get_key_value(SHARED_LOGIN);
        let (user, password) = self.passwords.get_key_value(name).or_else(shared).unwrap();
        let flags = if session == Session::Clean {
            0xc2
        } else {
            0xc0
        };
        let mut body = [encode_string("MQTT"), vec![4, flags, 0, 0]].concat();
        body.extend([name, user, password].map(encode_string).concat());
        device.write(&packet(0x10, &body)).await;
        let is_present = u8::from(session == Session::Resumed);
        device.expect(&[0x20, 2, is_present, 0]).await;
        device
    }
}

pub(super) struct Device {
    name: String,
    stream: BufReader<Box<dyn Stream>>,
    /// The unread bytes of the current frame, if the transport is a WebSocket.
    frame_bytes: Option<usize>,
    /// The number of messages that this connection has published.
    sent: u16,
}

impl Device {
    pub(super) async fn subscribe(&mut self, filter: &str) {
        self.subscribe_at(filter, 1).await;
    }

    pub(super) async fn subscribe_at(&mut self, filter: &str, qos: u8) {
        let body = [vec![0, 1], encode_string(filter), vec![qos]].concat();
        self.write(&packet(0x82, &body)).await;
        self.expect(&[0x90, 3, 0, 1, qos]).await;
    }

    pub(super) async fn ping(&mut self) {
        self.write(&[0xc0, 0]).await;
        self.expect(&[0xd0, 0]).await;
    }

    /// Publishes one message, and waits for its acknowledgement.
    pub(super) async fn announce(&mut self, topic: &str, bytes: usize, is_retained: bool) {
        let header = if is_retained { 0x33 } else { 0x32 };
        self.publish(topic, bytes, header, Duration::ZERO).await;
        self.expect(&puback(self.sent)).await;
    }

    /// Publishes one message at QoS 1 or 2, and completes its exchange.
    pub(super) async fn send_at(&mut self, topic: &str, bytes: usize, qos: u8) {
        if qos == 1 {
            return self.announce(topic, bytes, false).await;
        }
        self.publish(topic, bytes, 0x34, Duration::ZERO).await;
        let [high, low] = self.sent.to_be_bytes();
        self.expect(&[0x50, 2, high, low]).await;
        self.write(&[0x62, 2, high, low]).await;
        self.expect(&[0x70, 2, high, low]).await;
    }

    /// Publishes `count` messages below `root`, with a `delay` before the end of each. Returns their
    /// labels once all are acknowledged.
    pub(super) async fn report(
        &mut self,
        root: &str,
        count: usize,
        bytes: usize,
        delay: Duration,
    ) -> Vec<String> {
        let topic = format!("{root}/{}", self.name);
        let first = self.sent + 1;
        let mut labels = Vec::new();
        for _ in 0..count {
            labels.push(self.publish(&topic, bytes, 0x32, delay).await);
        }
        for id in first..=self.sent {
            self.expect(&puback(id)).await;
        }
        labels
    }

    async fn publish(&mut self, topic: &str, bytes: usize, header: u8, delay: Duration) -> String {
        self.sent += 1;
        let label = format!("{}/{}", self.name, self.sent);
        let mut start = vec![header];
        let mut length = 4 + topic.len() + bytes;
        while length > 0x7f {
            start.push(length.to_le_bytes()[0] | 0x80);
            length >>= 7;
        }
        start.push(length.to_le_bytes()[0]);
        start.extend(encode_string(topic));
        start.extend(self.sent.to_be_bytes());
        start.extend(format!("{label:LABEL_BYTES$}").bytes());
        self.write(&start).await;
        let mut unsent = bytes - LABEL_BYTES;
        while unsent > 0 {
            if unsent <= PADDING.len() && !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            let part = unsent.min(PADDING.len());
            self.write(&PADDING[..part]).await;
            unsent -= part;
        }
        label
    }

    /// Reads and acknowledges a message, and returns the label and the size of its payload.
    pub(super) async fn receive(&mut self) -> (String, usize) {
        let message = self.read_message().await;
        if message.qos == 1 {
            self.write(&puback(message.id)).await;
        } else {
            let [high, low] = message.id.to_be_bytes();
            self.write(&[0x50, 2, high, low]).await;
            self.expect(&[0x62, 2, high, low]).await;
            self.write(&[0x70, 2, high, low]).await;
        }
        (message.label, message.bytes)
    }

    /// Reads a message at QoS 1 or 2.
    pub(super) async fn read_message(&mut self) -> Incoming {
        let [first] = self.read().await;
        let is_message = matches!(first & 0xf6, 0x32 | 0x34);
        assert!(is_message, "{} expects a message", self.name);
        let qos = (first >> 1) & 3;
        let mut length = 0;
        for shift in [0, 7, 14, 21] {
            let [byte] = self.read().await;
            length += usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                break;
            }
        }
        let topic_bytes = usize::from(u16::from_be_bytes(self.read().await));
        self.skip(topic_bytes).await;
        let id = u16::from_be_bytes(self.read().await);
        let label = label_of(&self.read::<LABEL_BYTES>().await);
        let bytes = length - 4 - topic_bytes;
        self.skip(bytes - LABEL_BYTES).await;
        Incoming {
            qos,
            id,
            label,
            bytes,
        }
    }

    async fn write(&mut self, bytes: &[u8]) {
        let mut frame = Vec::new();
        if self.frame_bytes.is_some() {
            // A mask of zeros leaves the payload unchanged.
            match u16::try_from(bytes.len()).unwrap().to_be_bytes() {
                [0, length @ ..126] => frame.extend([0x82, 0x80 | length, 0, 0, 0, 0]),
                [high, low] => frame.extend([0x82, 0xfe, high, low, 0, 0, 0, 0]),
            }
        }
        frame.extend_from_slice(bytes);
        self.stream.write_all(&frame).await.expect(CONNECTED);
        self.stream.flush().await.expect(CONNECTED);
    }

    async fn expect<const N: usize>(&mut self, expected: &[u8; N]) {
        assert_eq!(&self.read().await, expected, "{}", self.name);
    }

    async fn read<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        self.fill(&mut bytes).await;
        bytes
    }

    async fn skip(&mut self, mut count: usize) {
        let mut buffer = vec![0; count.min(PADDING.len())];
        while count > 0 {
            let part = count.min(buffer.len());
            self.fill(&mut buffer[..part]).await;
            count -= part;
        }
    }

    async fn fill(&mut self, mut buffer: &mut [u8]) {
        while !buffer.is_empty() {
            if self.frame_bytes == Some(0) {
                self.frame_bytes = Some(self.read_frame_header().await.expect(CONNECTED));
            }
            let count = buffer.len().min(self.frame_bytes.unwrap_or(usize::MAX));
            let (part, rest) = buffer.split_at_mut(count);
            self.stream.read_exact(part).await.expect(CONNECTED);
            self.frame_bytes = self.frame_bytes.map(|bytes| bytes - count);
            buffer = rest;
        }
    }

    async fn read_frame_header(&mut self) -> std::io::Result<usize> {
        assert_eq!(self.stream.read_u8().await?, 0x82, "{CONNECTED}");
        Ok(match self.stream.read_u8().await? {
            126 => self.stream.read_u16().await?.into(),
            127 => self.stream.read_u64().await?.try_into().unwrap(),
            length => length.into(),
        })
    }
}
