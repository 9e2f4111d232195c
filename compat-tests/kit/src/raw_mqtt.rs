//! A minimal MQTT 3.1.1 client, for tests that control every packet.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::TIMEOUT;

/// An MQTT 3.1.1 client that acknowledges nothing automatically.
#[derive(Debug)]
pub struct Client(TcpStream);

impl Client {
    /// Connects with a clean session.
    pub async fn connect(port: u16, id: &str) -> Self {
        let mut client = Self(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
        let mut connect = vec![0x10, 12 + id.len() as u8, 0, 4];
        connect.extend_from_slice(b"MQTT\x04\x02\x00\x00\x00");
        connect.push(id.len() as u8);
        connect.extend_from_slice(id.as_bytes());
        client.send(&connect).await;
        client.expect_bytes(&[0x20, 0x02, 0x00, 0x00]).await;
        client
    }

    /// Connects with a persistent session, and also returns whether that session existed. Returns
    /// `None` if the connection ends without a CONNACK.
    pub async fn resume(port: u16, id: &str) -> Option<(Self, bool)> {
        let mut client = Self(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
        let body = [encode_string("MQTT"), vec![4, 0, 0, 0], encode_string(id)];
        client.send(&packet(0x10, &body.concat())).await;
        let mut connack = [0; 4];
        let read = tokio::time::timeout(TIMEOUT, client.0.read_exact(&mut connack));
        read.await.expect("a response in time").ok()?;
        assert_eq!(connack[3], 0, "{id} is refused");
        Some((client, connack[2] == 1))
    }

    /// Sends DISCONNECT, and waits until the server closes the connection.
    pub async fn disconnect(mut self) {
        self.send(&[0xe0, 0]).await;
        let mut rest = Vec::new();
        let read = tokio::time::timeout(TIMEOUT, self.0.read_to_end(&mut rest));
        read.await.expect("a close in time").unwrap();
    }

    /// Acknowledges the next packet, a short QoS 1 message on `topic`, and returns its payload.
    pub async fn acknowledge_next(&mut self, topic: &str) -> String {
        let mut header = [0; 2];
        let read = tokio::time::timeout(TIMEOUT, self.0.read_exact(&mut header));
        read.await.expect("a message in time").unwrap();
        let mut length = usize::from(header[1] & 0x7f);
        if header[1] > 0x7f {
            length += usize::from(self.0.read_u8().await.unwrap()) << 7;
        }
        self.expect_bytes(&encode_string(topic)).await;
        let id = self.0.read_u16().await.unwrap();
        let mut payload = vec![0; length - topic.len() - 4];
        self.0.read_exact(&mut payload).await.unwrap();
        self.send(&puback(id)).await;
        String::from_utf8(payload).unwrap()
    }

    /// Sends these bytes unchanged.
    pub async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.unwrap();
    }

    /// Asserts that exactly these bytes arrive next.
    pub async fn expect_bytes(&mut self, expected: &[u8]) {
        let mut found = vec![0; expected.len()];
        let read = tokio::time::timeout(TIMEOUT, self.0.read_exact(&mut found));
        read.await.expect("a response in time").unwrap();
        assert_eq!(found, expected);
    }

    /// Asserts that this QoS 1 message arrives next, and returns its packet ID.
    pub async fn expect_publish(&mut self, topic: &str, payload: &[u8]) -> u16 {
        let expected = publish(topic, 0, payload);
        let mut found = vec![0; expected.len()];
        let read = tokio::time::timeout(TIMEOUT, self.0.read_exact(&mut found));
        read.await.expect("a message in time").unwrap();
        let id_end = topic.len() + 5;
        let id = [id_end - 1, id_end].map(|index| std::mem::take(&mut found[index]));
        assert_eq!(found, expected);
        u16::from_be_bytes(id)
    }

    /// Asserts that nothing arrives within `duration`.
    pub async fn expect_silence(&mut self, duration: Duration) {
        let mut found = [0; 64];
        let read = tokio::time::timeout(duration, self.0.read(&mut found)).await;
        assert!(read.is_err(), "{found:?}");
    }

    /// Subscribes, and waits for the SUBACK.
    pub async fn subscribe(&mut self, filter: &str) {
        let mut subscribe = vec![0x82, 5 + filter.len() as u8, 0, 1, 0, filter.len() as u8];
        subscribe.extend_from_slice(filter.as_bytes());
        subscribe.push(1);
        self.send(&subscribe).await;
        self.expect_bytes(&[0x90, 3, 0, 1, 1]).await;
    }
}

/// Encodes a QoS 1 PUBLISH.
pub fn publish(topic: &str, id: u16, payload: &[u8]) -> Vec<u8> {
    let len = (topic.len() + payload.len()) as u8 + 4;
    let mut packet = vec![0x32, len, 0, topic.len() as u8];
    packet.extend_from_slice(topic.as_bytes());
    packet.extend_from_slice(&id.to_be_bytes());
    packet.extend_from_slice(payload);
    packet
}

/// Encodes a PUBACK.
pub fn puback(id: u16) -> [u8; 4] {
    let [high, low] = id.to_be_bytes();
    [0x40, 2, high, low]
}

/// Encodes a CONNECT with a clean session and an optional login.
pub fn connect(client: &str, login: Option<(&str, &str)>) -> Vec<u8> {
    let flags = if login.is_some() { 0xC2 } else { 0x02 };
    let mut body = encode_string("MQTT");
    body.extend([4, flags, 0, 60]);
    body.extend(encode_string(client));
    if let Some((user, password)) = login {
        body.extend(encode_string(user));
        body.extend(encode_string(password));
    }
    packet(0x10, &body)
}

/// Encodes a string with its length prefix.
pub fn encode_string(text: &str) -> Vec<u8> {
    let length = u16::try_from(text.len()).unwrap();
    [&length.to_be_bytes(), text.as_bytes()].concat()
}

/// Encodes a packet from its first byte and its body.
pub fn packet(first: u8, body: &[u8]) -> Vec<u8> {
    let mut packet = vec![first];
    let mut rest = body.len();
    loop {
        let low = u8::try_from(rest % 128).unwrap();
        rest /= 128;
        packet.push(if rest > 0 { low | 0x80 } else { low });
        if rest == 0 {
            break;
        }
    }
    packet.extend_from_slice(body);
    packet
}

/// Sends `connect`, and returns the stream and the CONNACK return code.
pub async fn session(port: u16, connect: &[u8]) -> (TcpStream, u8) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    stream.write_all(connect).await.unwrap();
    let mut connack = [0; 4];
    let read = tokio::time::timeout(TIMEOUT, stream.read_exact(&mut connack));
    read.await.unwrap().unwrap();
    (stream, connack[3])
}
