//! A raw client for the Unix socket transport, and encoders for its chunks and frames.
//!
//! One weida connection is a group of sockets: a control socket plus one socket per stream. Each
//! socket starts with a preface, which is a type byte and, except on the control socket, the
//! group's token. See `docs/internals/wire-protocol.md#local-transports`.

use std::path::Path;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::common::with_timeout;

/// The HELLO that alpha.11 sends, in one chunk.
pub(crate) const HELLO: &str = "00 13000000 57 00 10 A5008100011940000219080003800480";

/// A HELLO with the datagram capability.
pub(crate) const DATAGRAM_HELLO: &str = "00 14000000 57 00 11 A5008100011940000219080003810104 80";

pub(crate) fn hex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
    digits
        .chunks(2)
        .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap())
        .collect()
}

/// Encodes a payload chunk.
pub(crate) fn chunk(bytes: &[u8]) -> Vec<u8> {
    let mut chunk = vec![0];
    chunk.extend_from_slice(&u32::try_from(bytes.len()).unwrap().to_le_bytes());
    chunk.extend_from_slice(bytes);
    chunk
}

/// Encodes a DATA frame for `path` with `body` as one chunk, followed by FIN.
pub(crate) fn data(path: &str, body: &[u8]) -> Vec<u8> {
    let mut chunks = chunk(&frame(path, body));
    chunks.push(1);
    chunks
}

/// Encodes a frame of `kind` with a header of less than 16 KiB.
pub(crate) fn frame_with_header(kind: u8, header: &[u8]) -> Vec<u8> {
    let mut frame = vec![0x57, kind];
    match u8::try_from(header.len()) {
        Ok(short) if short < 64 => frame.push(short),
        _ => {
            let length = u16::try_from(header.len()).unwrap();
            assert!(length < 1 << 14);
            frame.extend_from_slice(&(0x4000 | length).to_be_bytes());
        }
    }
    frame.extend_from_slice(header);
    frame
}

/// Encodes `bytes` as one chunk, followed by FIN.
pub(crate) fn chunk_with_fin(bytes: &[u8]) -> Vec<u8> {
    let mut chunks = chunk(bytes);
    chunks.push(1);
    chunks
}

/// Encodes a CBOR text string.
pub(crate) fn cbor_text(text: &str) -> Vec<u8> {
    let mut bytes = match u8::try_from(text.len()) {
        Ok(short) if short < 24 => vec![0x60 | short],
        Ok(middle) => vec![0x78, middle],
        Err(_) => {
            let length = u16::try_from(text.len()).unwrap().to_be_bytes();
            vec![0x79, length[0], length[1]]
        }
    };
    bytes.extend_from_slice(text.as_bytes());
    bytes
}

/// Encodes a SUBSCRIBE (kind 3) or UNSUBSCRIBE (kind 4) frame.
pub(crate) fn subscription(kind: u8, path: &str, filter: &str) -> Vec<u8> {
    let parts = [
        &[0xA2, 0x00][..],
        &cbor_text(path),
        &[0x01],
        &cbor_text(filter),
    ];
    frame_with_header(kind, &parts.concat())
}

/// Encodes a CREDIT frame with a limit of one.
pub(crate) fn credit(path: &str, filter: &str) -> Vec<u8> {
    let parts = [
        &[0xA3, 0x00][..],
        &cbor_text(path),
        &[0x01],
        &cbor_text(filter),
    ];
    frame_with_header(5, &[&parts.concat()[..], &[0x02, 0x01]].concat())
}

/// Encodes a DATA frame for `path`, followed by `body`.
pub(crate) fn frame(path: &str, body: &[u8]) -> Vec<u8> {
    let mut header = vec![0xA1, 0x00, 0x60 | u8::try_from(path.len()).unwrap()];
    assert!(path.len() < 24);
    header.extend_from_slice(path.as_bytes());
    let mut frame = vec![0x57, 1, u8::try_from(header.len()).unwrap()];
    frame.extend_from_slice(&header);
    frame.extend_from_slice(body);
    frame
}

/// A raw client: the control connection and the token of its group.
pub(crate) struct RawPeer {
    pub(crate) control: UnixStream,
    pub(crate) token: [u8; 16],
    socket: std::path::PathBuf,
}

impl RawPeer {
    /// Connects, reads the token and exchanges HELLOs.
    pub(crate) async fn connect(socket: &Path) -> Self {
        let (peer, server_hello) = Self::connect_with_hello(socket, HELLO).await;
        assert_eq!(server_hello[..5], hex("00 13000000")[..]);
        peer
    }

    /// Like [`Self::connect`], with a custom HELLO. Also returns the server's HELLO.
    pub(crate) async fn connect_with_hello(socket: &Path, hello: &str) -> (Self, Vec<u8>) {
        let mut peer = Self::connect_without_hello(socket).await;
        peer.control.write_all(&hex(hello)).await.unwrap();
        // The server sends its HELLO and a FIN, then shuts down its write half.
        let server_hello = read_remaining(&mut peer.control).await;
        assert_eq!(server_hello.last(), Some(&1));
        (peer, server_hello)
    }

    /// Connects and reads the token, without sending a HELLO.
    pub(crate) async fn connect_without_hello(socket: &Path) -> Self {
        let mut control = UnixStream::connect(socket).await.unwrap();
        control.write_all(&[1]).await.unwrap();
        let mut token = [0; 16];
        with_timeout(control.read_exact(&mut token)).await.unwrap();
        Self {
            control,
            token,
            socket: socket.into(),
        }
    }

    /// Opens another socket of the group with the type byte `kind`, and writes `bytes` after the
    /// preface.
    pub(crate) async fn open(&self, kind: u8, bytes: &[u8]) -> UnixStream {
        open(&self.socket, kind, &self.token, bytes).await
    }

    pub(crate) async fn transfer(&self, bytes: &[u8]) -> UnixStream {
        self.open(2, bytes).await
    }

    /// Sends a push and reads the RESET that the server responds with.
    pub(crate) async fn push(&self, path: &str, body: &[u8]) -> UnixStream {
        let mut stream = self.transfer(&data(path, body)).await;
        let mut response = [0; 9];
        with_timeout(stream.read_exact(&mut response))
            .await
            .unwrap();
        assert_eq!(response[..], hex("02 0300000000000000"));
        stream
    }

    /// Sends `bytes` on a transfer connection and returns the response.
    pub(crate) async fn exchange(&self, bytes: &[u8]) -> Vec<u8> {
        read_remaining(&mut self.transfer(bytes).await).await
    }
}

pub(crate) async fn open(socket: &Path, kind: u8, token: &[u8; 16], bytes: &[u8]) -> UnixStream {
    let mut stream = UnixStream::connect(socket).await.unwrap();
    let mut preface = vec![kind];
    preface.extend_from_slice(token);
    preface.extend_from_slice(bytes);
    // The write can fail if the server rejects the connection immediately.
    drop(stream.write_all(&preface).await);
    stream
}

/// Reads until the end of the stream or an error.
pub(crate) async fn read_remaining(stream: &mut UnixStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    drop(with_timeout(stream.read_to_end(&mut bytes)).await);
    bytes
}

/// Returns `true` if the stream stays open and idle for 150 ms.
pub(crate) async fn is_idle(stream: &mut UnixStream) -> bool {
    let mut byte = [0];
    tokio::time::timeout(Duration::from_millis(150), stream.read(&mut byte))
        .await
        .is_err()
}
