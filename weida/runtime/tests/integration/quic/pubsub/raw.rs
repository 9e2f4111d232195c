//! A plain quinn peer that sends subscription frames, and encoders for those frames.

use std::net::SocketAddr;

use crate::common::raw::{HELLO, RawClient, RawServer};
use crate::common::{raw, with_timeout};

/// A raw QUIC connection.
pub(crate) struct RawPeer {
    pub(crate) connection: quinn::Connection,
}

impl RawPeer {
    /// Connects to `server` and exchanges HELLOs.
    pub(crate) async fn dial(server: SocketAddr) -> Self {
        Self::dial_with(server, quinn::TransportConfig::default(), HELLO).await
    }

    pub(crate) async fn dial_with(
        server: SocketAddr,
        transport: quinn::TransportConfig,
        hello: &[u8],
    ) -> Self {
        let raw = Self::connect(server, transport).await;
        raw.send_frame(hello).await;
        assert_eq!(raw.next_frame().await, HELLO);
        raw
    }

    async fn connect(server: SocketAddr, mut transport: quinn::TransportConfig) -> Self {
        // On a busy machine, a test can outlast the idle timeout.
        transport.keep_alive_interval(Some(std::time::Duration::from_secs(5)));
        let dial = RawClient::dial_with_config(server, b"weida/0", transport);
        let connection = with_timeout(dial).await.unwrap().connection;
        Self { connection }
    }

    /// Accepts a connection on `server` and exchanges HELLOs.
    pub(crate) async fn accept(server: &RawServer) -> Self {
        let connection = server.accept_with_hello().await;
        Self { connection }
    }

    /// Connects without reading the server's HELLO, which uses up the stream credit until
    /// [`RawPeer::grant_credit`].
    pub(crate) async fn stalled(server: SocketAddr, transport: quinn::TransportConfig) -> Self {
        let raw = Self::connect(server, transport).await;
        raw.send_frame(HELLO).await;
        raw
    }

    /// Grants the server more stream credit.
    pub(crate) fn grant_credit(&self) {
        self.connection
            .set_max_concurrent_uni_streams(4096u32.into());
    }

    /// Sends `bytes` and a FIN on a new unidirectional stream.
    pub(crate) async fn send_frame(&self, bytes: &[u8]) {
        let mut stream = self.connection.open_uni().await.unwrap();
        stream.write_all(bytes).await.unwrap();
        stream.finish().unwrap();
    }

    pub(crate) async fn subscribe(&self, path: &str, filter: &str) {
        self.send_frame(&subscription_frame(3, path, filter)).await;
    }

    pub(crate) async fn unsubscribe(&self, path: &str, filter: &str) {
        self.send_frame(&subscription_frame(4, path, filter)).await;
    }

    /// Reads the next unidirectional stream to its end.
    pub(crate) async fn next_frame(&self) -> Vec<u8> {
        raw::next_frame(&self.connection).await
    }

    /// Asserts that the peer neither opens a stream nor closes the connection for 150 ms.
    pub(crate) async fn assert_idle(&self) {
        let timeout = std::time::Duration::from_millis(150);
        tokio::select! {
            stream = self.connection.accept_uni() => panic!("{stream:?}"),
            stream = self.connection.accept_bi() => panic!("{stream:?}"),
            () = tokio::time::sleep(timeout) => {}
        }
        self.assert_open();
    }

    pub(crate) fn assert_open(&self) {
        let closed = self.connection.close_reason();
        assert!(closed.is_none(), "{closed:?}");
    }

    /// Waits for the peer to close, and returns the error code and reason phrase.
    pub(crate) async fn wait_for_close(&self) -> (u64, String) {
        match with_timeout(self.connection.closed()).await {
            quinn::ConnectionError::ApplicationClosed(close) => (
                close.error_code.into_inner(),
                String::from_utf8(close.reason.to_vec()).unwrap(),
            ),
            other => panic!("{other}"),
        }
    }
}

/// Encodes a SUBSCRIBE (kind 3) or UNSUBSCRIBE (kind 4) frame.
pub(crate) fn subscription_frame(kind: u8, path: &str, filter: &str) -> Vec<u8> {
    let mut header = vec![0xA2, 0x00];
    append_cbor_text(&mut header, path);
    header.push(0x01);
    append_cbor_text(&mut header, filter);
    frame_with_header(kind, &header)
}

/// Encodes a frame of type `kind`: the magic byte, the type, the length of `header`, and `header`
/// itself.
pub(crate) fn frame_with_header(kind: u8, header: &[u8]) -> Vec<u8> {
    let mut frame = vec![0x57, kind];
    match header.len() {
        short @ 0..64 => frame.push(u8::try_from(short).unwrap()),
        long => frame.extend((0x4000 | u16::try_from(long).unwrap()).to_be_bytes()),
    }
    frame.extend_from_slice(header);
    frame
}

/// Appends a CBOR text string.
pub(crate) fn append_cbor_text(out: &mut Vec<u8>, text: &str) {
    match text.len() {
        short @ 0..24 => out.push(0x60 | u8::try_from(short).unwrap()),
        byte @ 24..256 => out.extend([0x78, u8::try_from(byte).unwrap()]),
        long => {
            out.push(0x79);
            out.extend(u16::try_from(long).unwrap().to_be_bytes());
        }
    }
    out.extend_from_slice(text.as_bytes());
}
