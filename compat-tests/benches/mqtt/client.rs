//! A minimal MQTT 3.1.1 client that uses little CPU and sends the same bytes to every broker.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::Notify;

/// A batch is written when it reaches this size.
const BATCH_BYTES: usize = 16 * 1024;
/// Longer than any run, because the clients never send PINGREQ.
const KEEP_ALIVE_SECONDS: u16 = 1000;
/// Read size.
const READ_BYTES: usize = 64 * 1024;

/// A counter of received packets that a sender can wait on without spinning.
#[derive(Default)]
pub(crate) struct ArrivalCounter {
    count: AtomicU64,
    changed: Notify,
}

impl ArrivalCounter {
    pub(crate) fn add(&self, count: u64) {
        if count > 0 {
            self.count.fetch_add(count, Ordering::Release);
            self.changed.notify_one();
        }
    }

    pub(crate) fn get(&self) -> u64 {
        self.count.load(Ordering::Acquire)
    }

    pub(crate) fn reset(&self) {
        self.count.store(0, Ordering::Release);
    }

    /// Waits until at least `count` have arrived.
    pub(crate) async fn wait_for(&self, count: u64) {
        while self.get() < count {
            self.changed.notified().await;
        }
    }
}

/// The sending half of a connection.
pub(crate) struct Publisher {
    stream: OwnedWriteHalf,
    batch: BytesMut,
    topic: &'static str,
    next_id: u16,
}

/// Connects a publisher. PUBACKs arrive on the returned read half.
pub(crate) async fn publisher(
    address: SocketAddr,
    topic: &'static str,
) -> io::Result<(Publisher, OwnedReadHalf)> {
    publisher_as(address, "bench-publisher", topic).await
}

/// Like [`publisher`], with a custom client ID.
pub(crate) async fn publisher_as(
    address: SocketAddr,
    name: &str,
    topic: &'static str,
) -> io::Result<(Publisher, OwnedReadHalf)> {
    let stream = TcpStream::connect(address).await?;
    let (reading, writing) = connect(stream, name, true).await?;
    Ok((
        Publisher {
            stream: writing,
            batch: BytesMut::with_capacity(2 * BATCH_BYTES),
            topic,
            next_id: 0,
        },
        reading,
    ))
}

impl Publisher {
    /// Adds one PUBLISH to the batch; QoS 1 when `acknowledged`.
    pub(crate) fn queue(&mut self, payload: &[u8], acknowledged: bool) {
        let length = 2 + self.topic.len() + payload.len() + if acknowledged { 2 } else { 0 };
        self.batch.put_u8(if acknowledged { 0x32 } else { 0x30 });
        put_length(&mut self.batch, length);
        self.batch.put_u16(self.topic.len() as u16);
        self.batch.put_slice(self.topic.as_bytes());
        if acknowledged {
            self.next_id = self.next_id.checked_add(1).unwrap_or(1);
            self.batch.put_u16(self.next_id);
        }
        self.batch.put_slice(payload);
    }

    /// Writes the batch if it is full or `force` is set.
    pub(crate) async fn flush(&mut self, force: bool) -> io::Result<()> {
        if !self.batch.is_empty() && (force || self.batch.len() >= BATCH_BYTES) {
            self.stream.write_all(&self.batch).await?;
            self.batch.clear();
        }
        Ok(())
    }
}

/// Connects, subscribes to `#` with this QoS, and waits for the SUBACK.
pub(crate) async fn subscriber(
    address: SocketAddr,
    name: &str,
    clean: bool,
    qos: u8,
) -> io::Result<(OwnedReadHalf, OwnedWriteHalf)> {
    let stream = TcpStream::connect(address).await?;
    subscribe(connect(stream, name, clean).await?, "#", qos).await
}

/// Connects from the address `from` and subscribes to the client's own topic, `cmd/NAME`.
pub(crate) async fn device(
    address: SocketAddr,
    from: SocketAddr,
    name: &str,
) -> io::Result<(OwnedReadHalf, OwnedWriteHalf)> {
    let halves = connect(connect_from(address, from).await?, name, true).await?;
    subscribe(halves, &format!("cmd/{name}"), 1).await
}

/// Connects and disconnects with as few system calls as possible.
pub(crate) async fn connect_and_disconnect(
    address: SocketAddr,
    from: SocketAddr,
    name: &str,
    token: Option<&str>,
) -> io::Result<()> {
    let mut stream = connect_from(address, from).await?;
    stream.write_all(&connect_packet(name, true, token)).await?;
    expect_connack(&mut stream).await?;
    stream.write_all(&[0xe0, 0]).await?;
    // Let the broker close first. Otherwise the client could reuse a port while the broker still
    // has the old connection.
    match stream.read(&mut [0]).await {
        Ok(0) | Err(_) => Ok(()),
        Ok(_) => Err(io::Error::other("unexpected data after DISCONNECT")),
    }
}

pub(crate) async fn connect_from(address: SocketAddr, from: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(from)?;
    socket.connect(address).await
}

pub(crate) async fn subscribe(
    (mut reading, mut writing): (OwnedReadHalf, OwnedWriteHalf),
    filter: &str,
    qos: u8,
) -> io::Result<(OwnedReadHalf, OwnedWriteHalf)> {
    let mut packet = BytesMut::new();
    packet.put_u8(0x82);
    put_length(&mut packet, 5 + filter.len());
    packet.put_u16(1);
    packet.put_u16(filter.len() as u16);
    packet.put_slice(filter.as_bytes());
    packet.put_u8(qos);
    writing.write_all(&packet).await?;
    let mut suback = [0; 5];
    reading.read_exact(&mut suback).await?;
    if suback[0] != 0x90 || suback[4] > 2 {
        return Err(io::Error::other(format!("refused: {suback:?}")));
    }
    Ok((reading, writing))
}

/// Reads packets one at a time.
pub(crate) struct Reader {
    reading: OwnedReadHalf,
    buffer: BytesMut,
}

impl Reader {
    pub(crate) fn new(reading: OwnedReadHalf) -> Self {
        Self {
            reading,
            buffer: BytesMut::with_capacity(READ_BYTES),
        }
    }

    /// Waits for the next packet, which must be of this type.
    pub(crate) async fn next(&mut self, kind: u8) -> io::Result<()> {
        loop {
            if let Some((header_len, length)) = packet_lengths(&self.buffer) {
                let got = self.buffer[0] >> 4;
                self.buffer.advance(header_len + length);
                return if got == kind {
                    Ok(())
                } else {
                    Err(io::Error::other(format!("a packet of type {got}")))
                };
            }
            if self.reading.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

/// Counts packets of one type until the connection ends; acknowledges QoS 1 publishes in batches.
pub(crate) async fn count_packets(
    mut reading: OwnedReadHalf,
    mut writing: Option<OwnedWriteHalf>,
    kind: u8,
    counter: Arc<ArrivalCounter>,
) {
    let mut buffer = BytesMut::with_capacity(2 * READ_BYTES);
    let mut acks = BytesMut::new();
    loop {
        buffer.reserve(READ_BYTES);
        match reading.read_buf(&mut buffer).await {
            Ok(0) | Err(_) => return,
            Ok(_) => {}
        }
        let mut seen = 0;
        while let Some((header_len, length)) = packet_lengths(&buffer) {
            let first = buffer[0];
            if first >> 4 == kind {
                seen += 1;
                if kind == 3 && first & 6 == 2 {
                    let topic = usize::from(u16::from_be_bytes([
                        buffer[header_len],
                        buffer[header_len + 1],
                    ]));
                    let id = &buffer[header_len + 2 + topic..header_len + 4 + topic];
                    acks.put_slice(&[0x40, 2, id[0], id[1]]);
                }
            }
            buffer.advance(header_len + length);
        }
        counter.add(seen);
        if let Some(writing) = &mut writing
            && !acks.is_empty()
        {
            if writing.write_all(&acks).await.is_err() {
                return;
            }
            acks.clear();
        }
    }
}

/// Returns the lengths of the next packet's fixed header and remainder, if the packet is complete.
fn packet_lengths(buffer: &[u8]) -> Option<(usize, usize)> {
    let mut length = 0;
    for (index, byte) in buffer.get(1..)?.iter().take(4).enumerate() {
        length |= usize::from(byte & 0x7f) << (7 * index);
        if byte & 0x80 == 0 {
            let header_len = index + 2;
            return (buffer.len() >= header_len + length).then_some((header_len, length));
        }
    }
    None
}

pub(crate) async fn connect(
    stream: TcpStream,
    name: &str,
    clean: bool,
) -> io::Result<(OwnedReadHalf, OwnedWriteHalf)> {
    stream.set_nodelay(true)?;
    let (mut reading, mut writing) = stream.into_split();
    writing
        .write_all(&connect_packet(name, clean, None))
        .await?;
    expect_connack(&mut reading).await?;
    Ok((reading, writing))
}

fn connect_packet(name: &str, clean: bool, token: Option<&str>) -> BytesMut {
    let login = token.into_iter().flat_map(|token| ["jwt", token]);
    let fields = std::iter::once(name).chain(login);
    let mut packet = BytesMut::with_capacity(64);
    packet.put_u8(0x10);
    let fields_len: usize = fields.clone().map(|field| 2 + field.len()).sum();
    put_length(&mut packet, 10 + fields_len);
    packet.put_slice(b"\x00\x04MQTT\x04");
    packet.put_u8(if clean { 2 } else { 0 } | token.map_or(0, |_| 0xc0));
    packet.put_u16(KEEP_ALIVE_SECONDS);
    for field in fields {
        packet.put_u16(field.len() as u16);
        packet.put_slice(field.as_bytes());
    }
    packet
}

async fn expect_connack(reading: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
    let mut connack = [0; 4];
    reading.read_exact(&mut connack).await?;
    if matches!(connack, [0x20, 2, _, 0]) {
        Ok(())
    } else {
        Err(io::Error::other(format!("refused: {connack:?}")))
    }
}

fn put_length(buffer: &mut BytesMut, mut length: usize) {
    loop {
        let byte = (length & 0x7f) as u8;
        length >>= 7;
        if length == 0 {
            return buffer.put_u8(byte);
        }
        buffer.put_u8(byte | 0x80);
    }
}
