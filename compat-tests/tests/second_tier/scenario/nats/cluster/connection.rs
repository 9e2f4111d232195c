//! An MQTT 3.1.1 or 5 connection that leaves acknowledgements and retries to its caller.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use weida_testkit::TIMEOUT;
use weida_testkit::raw_mqtt::{encode_string, packet, puback};

/// Where and how a client connects.
#[derive(Clone)]
pub(super) struct Login {
    pub(super) id: String,
    pub(super) source: Ipv4Addr,
    pub(super) server: SocketAddr,
    /// Sends a PROXY header, for a connection that bypasses the load balancer.
    pub(super) is_direct: bool,
    pub(super) is_v5: bool,
    pub(super) is_clean: bool,
}

pub(super) enum Packet {
    /// A PUBLISH, which has been acknowledged.
    Publish {
        topic: String,
        payload: Bytes,
        is_retained: bool,
    },
    PubAck {
        id: u16,
        reason: u8,
    },
    SubAck,
    PingResponse,
}

pub(super) struct Connection {
    stream: TcpStream,
    input: BytesMut,
    is_v5: bool,
    pub(super) has_session: bool,
}

impl Connection {
    /// Connects and waits for the CONNACK, without a timeout.
    pub(super) async fn open(login: &Login) -> io::Result<Self> {
        let Login {
            source,
            server,
            is_v5,
            ..
        } = *login;
        let socket = TcpSocket::new_v4()?;
        socket.bind((source, 0).into())?;
        let stream = socket.connect(server).await?;
        stream.set_nodelay(true)?;
        let mut connection = Self {
            stream,
            input: BytesMut::new(),
            is_v5,
            has_session: false,
        };
        if login.is_direct {
            let header = format!(
                "PROXY TCP4 {source} {} 1 {}\r\n",
                server.ip(),
                server.port()
            );
            connection.send(header.as_bytes()).await?;
        }
        let mut body = encode_string("MQTT");
        body.extend([4 + u8::from(is_v5), u8::from(login.is_clean) << 1, 0, 120]);
        match (is_v5, login.is_clean) {
            (true, false) => body.extend([5, 0x11, 0, 1, 0, 0]), // The session lasts 18 hours.
            (true, true) => body.push(0),
            (false, _) => {}
        }
        body.extend(encode_string(&login.id));
        connection.send(&packet(0x10, &body)).await?;
        match connection.read_frame().await? {
            (0x20, body) if body[1] == 0 => connection.has_session = body[0] == 1,
            refusal => return Err(io::Error::other(format!("refused: {refusal:?}"))),
        }
        Ok(connection)
    }

    /// Subscribes at QoS 1.
    pub(super) async fn subscribe(&mut self, filters: &[String]) -> io::Result<()> {
        let mut body = [&[0, 1], self.no_properties()].concat();
        for filter in filters {
            body.extend(encode_string(filter));
            body.push(1);
        }
        self.send(&packet(0x82, &body)).await
    }

    /// Publishes at QoS 1. `flags` can contain DUP (8) and RETAIN (1).
    pub(super) async fn publish(
        &mut self,
        topic: &str,
        id: u16,
        flags: u8,
        payload: &str,
    ) -> io::Result<()> {
        let topic = encode_string(topic);
        let body = [
            &topic[..],
            &id.to_be_bytes(),
            self.no_properties(),
            payload.as_bytes(),
        ];
        self.send(&packet(0x32 | flags, &body.concat())).await
    }

    pub(super) async fn ping(&mut self) -> io::Result<()> {
        self.send(&[0xC0, 0]).await
    }

    /// Returns the next packet. A DISCONNECT is an error.
    ///
    /// This is cancel safe, because it does not wait once it has taken a packet from the buffer.
    pub(super) async fn receive(&mut self) -> io::Result<Packet> {
        let (first, mut body) = self.read_frame().await?;
        match first >> 4 {
            3 => {
                let length = body.get_u16().into();
                let topic = String::from_utf8(body.split_to(length).into()).unwrap();
                assert_eq!(first & 6, 2, "{topic} did not arrive with QoS 1");
                let id = body.get_u16();
                if self.is_v5 {
                    let (length, size) = read_length(&body).unwrap();
                    body.advance(size + length);
                }
                // If this fails, the next read fails too, and the message is delivered again.
                drop(self.stream.try_write(&puback(id)));
                Ok(Packet::Publish {
                    topic,
                    payload: body,
                    is_retained: first & 1 == 1,
                })
            }
            4 => Ok(Packet::PubAck {
                id: body.get_u16(),
                reason: body.first().copied().unwrap_or(0),
            }),
            9 if body.last() == Some(&1) => Ok(Packet::SubAck),
            13 => Ok(Packet::PingResponse),
            _ => Err(io::Error::other(format!("received {first:#x} {body:?}"))),
        }
    }

    const fn no_properties(&self) -> &'static [u8] {
        if self.is_v5 { &[0] } else { &[] }
    }

    async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        timeout(TIMEOUT, self.stream.write_all(bytes)).await?
    }

    async fn read_frame(&mut self) -> io::Result<(u8, Bytes)> {
        loop {
            if let Some((length, size)) = self.input.get(1..).and_then(read_length)
                && self.input.len() > size + length
            {
                let first = self.input.split_to(1 + size)[0];
                return Ok((first, self.input.split_to(length).freeze()));
            }
            self.input.reserve(1024);
            if self.stream.read_buf(&mut self.input).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

/// Returns the value and the size of a complete Variable Byte Integer [MQTT5 1.5.5].
fn read_length(bytes: &[u8]) -> Option<(usize, usize)> {
    let size = bytes.iter().position(|byte| *byte < 0x80)? + 1;
    let digits = bytes[..size].iter().rev();
    Some((
        digits.fold(0, |sum, byte| sum << 7 | usize::from(byte & 0x7F)),
        size,
    ))
}
