//! MQTT over WebSocket, tested at the frame level. [MQTT5 6.0]

use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use weida_engine::MemoryRouteTable;
use weida_engine::metrics::RefusedOp;
use weida_mqtt::codec::{
    Decoded, Decoder, Encoder, Limits, Packet, PacketId, QoS, ReasonCode, Version,
};
use weida_mqtt::config::{Config, WebSocket};
use weida_mqtt::metrics::CloseCause;
use weida_testkit::wait_for;

use crate::listener::common::{ConnectOptions, TestServer, config, password_config};
use weida_mqtt::testing::message;

const TIMEOUT: Duration = Duration::from_secs(10);
const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;
const FIN: u8 = 0x80;

fn with_websocket(mut config: Config) -> Config {
    config.listeners[0].options.mqtt.websocket = Some(WebSocket::default());
    config
}

async fn start_server() -> TestServer {
    TestServer::start(with_websocket(config()), MemoryRouteTable::new()).await
}

/// A WebSocket client that writes raw frames.
pub(crate) struct WebSocketClient<S> {
    stream: S,
    input: BytesMut,
    packets: BytesMut,
    decoder: Decoder,
    encoder: Encoder,
}

/// A frame received from the server.
#[derive(Debug, PartialEq, Eq)]
struct Frame {
    opcode: u8,
    payload: Vec<u8>,
}

impl WebSocketClient<TcpStream> {
    async fn open(addr: SocketAddr) -> Self {
        let stream = TcpStream::connect(addr).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Self::upgrade(stream, "mqtt").await
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> WebSocketClient<S> {
    pub(crate) async fn upgrade(mut stream: S, subprotocol: &str) -> Self {
        let request = format!(
            "GET /mqtt HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\
             Sec-WebSocket-Protocol: {subprotocol}\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut input = BytesMut::new();
        let end = loop {
            if let Some(at) = input.windows(4).position(|window| window == b"\r\n\r\n") {
                break at + 4;
            }
            assert!(stream.read_buf(&mut input).await.unwrap() > 0);
        };
        let head = String::from_utf8(input.split_to(end).to_vec()).unwrap();
        assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
        let protocol_header = format!("sec-websocket-protocol: {subprotocol}\r\n");
        assert!(
            head.to_ascii_lowercase().contains(&protocol_header),
            "{head}"
        );
        Self {
            stream,
            input,
            packets: BytesMut::new(),
            decoder: Decoder::client(Version::V5, Limits::default()),
            encoder: Encoder::new(Version::V5),
        }
    }

    async fn send_frame(&mut self, head: u8, payload: &[u8]) {
        self.send_raw_frame(head, payload, true).await;
    }

    async fn send_raw_frame(&mut self, head: u8, payload: &[u8], masked: bool) {
        let mut bytes = BytesMut::new();
        bytes.put_u8(head);
        let mask_bit = if masked { 0x80 } else { 0 };
        match payload.len() {
            short @ 0..126 => bytes.put_u8(mask_bit | short as u8),
            middle @ 126..65_536 => {
                bytes.put_u8(mask_bit | 126);
                bytes.put_u16(middle as u16);
            }
            long => {
                bytes.put_u8(mask_bit | 127);
                bytes.put_u64(long as u64);
            }
        }
        let mask = [0x11, 0x22, 0x33, 0x44];
        if masked {
            bytes.put_slice(&mask);
            bytes.extend(payload.iter().zip(mask.iter().cycle()).map(|(b, m)| b ^ m));
        } else {
            bytes.put_slice(payload);
        }
        // The server may have closed the connection.
        let _: std::io::Result<()> = self.stream.write_all(&bytes).await;
        let _: std::io::Result<()> = self.stream.flush().await;
    }

    fn encode(&self, packet: &Packet) -> Vec<u8> {
        let mut bytes = BytesMut::new();
        self.encoder.encode(packet, &mut bytes).unwrap();
        bytes.to_vec()
    }

    pub(crate) async fn send(&mut self, packet: &Packet) {
        let bytes = self.encode(packet);
        self.send_frame(FIN | BINARY, &bytes).await;
    }

    /// Returns the next frame, or `None` if the transport was closed.
    async fn next_frame(&mut self) -> Option<Frame> {
        timeout(TIMEOUT, self.read_frame())
            .await
            .expect("timed out waiting for a frame")
    }

    async fn read_frame(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = self.parse() {
                return Some(frame);
            }
            match self.stream.read_buf(&mut self.input).await {
                Ok(0) | Err(_) => return None,
                Ok(_) => {}
            }
        }
    }

    fn parse(&mut self) -> Option<Frame> {
        let mut rest = &self.input[..];
        if rest.len() < 2 {
            return None;
        }
        let head = rest.get_u8();
        let length = rest.get_u8();
        assert!(length < 128, "a server never masks");
        let length = match length {
            126 if rest.len() >= 2 => usize::from(rest.get_u16()),
            127 if rest.len() >= 8 => rest.get_u64() as usize,
            126 | 127 => return None,
            short => usize::from(short),
        };
        let payload = rest.get(..length)?.to_vec();
        let frame_len = self.input.len() - rest.len() + length;
        self.input.advance(frame_len);
        assert_eq!(head & 0xf0, FIN, "whole frames, no extensions");
        Some(Frame {
            opcode: head & 0x0f,
            payload,
        })
    }

    /// Returns the next MQTT packet, or `None` after a Close frame.
    pub(crate) async fn next(&mut self) -> Option<Packet> {
        loop {
            if let Decoded::Packet(packet) = self.decoder.decode(&mut self.packets).unwrap() {
                return Some(packet);
            }
            let frame = self.next_frame().await.expect("a Close before the end");
            match frame.opcode {
                BINARY => self.packets.extend_from_slice(&frame.payload),
                CLOSE => return None,
                other => panic!("unexpected opcode {other}"),
            }
        }
    }

    pub(crate) async fn connect(&mut self, options: ConnectOptions) -> ReasonCode {
        self.send(&Packet::Connect(Box::new(options.connect))).await;
        match self.next().await {
            Some(Packet::Connack(connack)) => connack.reason,
            other => panic!("expected CONNACK, got {other:?}"),
        }
    }

    async fn ping(&mut self) {
        self.send(&Packet::Pingreq).await;
        assert_eq!(self.next().await, Some(Packet::Pingresp));
    }

    /// Waits for the Close frame and the end of the transport, and returns the close code.
    async fn close_code(&mut self) -> u16 {
        loop {
            let frame = self.next_frame().await.expect("a Close before the end");
            if frame.opcode == CLOSE {
                assert_eq!(self.next_frame().await, None);
                return (&frame.payload[..]).get_u16();
            }
        }
    }
}

/// Clients such as ngx-mqtt, hbmqtt and Paho JavaScript send several packets per frame, split
/// packets across frames, or offer the `mqttv3.1` subprotocol.
#[tokio::test]
async fn packets_are_independent_of_frame_boundaries() {
    let server = start_server().await;
    let tcp = TcpStream::connect(server.addr).await.unwrap();
    let mut client = WebSocketClient::upgrade(tcp, "mqttv3.1").await;
    let connect = Packet::Connect(Box::new(ConnectOptions::v5("ws").connect));
    let mut publish = message("a/b", b"21.5", QoS::AtLeastOnce);
    publish.packet_id = PacketId::new(7);
    let stream = [
        client.encode(&connect),
        client.encode(&Packet::Publish(publish)),
        client.encode(&Packet::Pingreq),
    ]
    .concat();
    // All packets in one frame.
    client.send_frame(FIN | BINARY, &stream).await;
    let expect_all = async |client: &mut WebSocketClient<TcpStream>| {
        assert!(matches!(client.next().await, Some(Packet::Connack(_))));
        let mut rest = [client.next().await, client.next().await].map(Option::unwrap);
        rest.sort_by_key(|packet| matches!(packet, Packet::Pingresp));
        assert!(matches!(&rest[0], Packet::PubAck(ack) if ack.packet_id.get() == 7));
        assert_eq!(rest[1], Packet::Pingresp);
    };
    expect_all(&mut client).await;

    let mut split = WebSocketClient::open(server.addr).await;
    for byte in &stream {
        // One byte per frame, with empty frames in between.
        split.send_frame(FIN | BINARY, &[*byte]).await;
        split.send_frame(FIN | BINARY, &[]).await;
    }
    expect_all(&mut split).await;

    let mut fragments = WebSocketClient::open(server.addr).await;
    let (first, rest) = stream.split_at(5);
    let (middle, last) = rest.split_at(9);
    fragments.send_frame(BINARY, first).await;
    fragments.send_frame(CONTINUATION, middle).await;
    fragments.send_frame(FIN | PING, b"between").await;
    fragments.send_frame(FIN | CONTINUATION, last).await;
    let pong = fragments.next_frame().await.unwrap();
    assert_eq!((pong.opcode, &pong.payload[..]), (PONG, &b"between"[..]));
    expect_all(&mut fragments).await;
}

#[tokio::test]
async fn refused_connect_gets_a_connack_before_close() {
    let config = password_config();
    let server = TestServer::with_config(with_websocket(config)).await;
    let mut wrong = WebSocketClient::open(server.addr).await;
    let options = ConnectOptions::v5("ann").login("ann", "bob");
    let refused = wrong.connect(options).await;
    assert_eq!(refused, ReasonCode::BadUserNameOrPassword);
    assert_eq!(wrong.close_code().await, 1000);
    let mut right = WebSocketClient::open(server.addr).await;
    let options = ConnectOptions::v5("ann").login("ann", "ann");
    assert_eq!(right.connect(options).await, ReasonCode::Success);
}

#[tokio::test]
async fn invalid_frames_close_the_connection() {
    type InvalidFrame = (&'static str, u8, &'static [u8], bool, u16);
    let cases: [InvalidFrame; 6] = [
        ("text", FIN | TEXT, b"hello", true, 1003),
        ("invalid UTF-8 text", FIN | TEXT, b"\xff\xff", true, 1003),
        (
            "unexpected continuation",
            FIN | CONTINUATION,
            b"x",
            true,
            1002,
        ),
        ("unmasked", FIN | BINARY, b"\xc0\0", false, 1002),
        ("reserved bit", FIN | 0x40 | BINARY, b"\xc0\0", true, 1002),
        ("unknown opcode", FIN | 3, b"x", true, 1002),
    ];
    let server = start_server().await;
    for connected in [true, false] {
        for (name, head, payload, masked, code) in cases {
            let mut client = WebSocketClient::open(server.addr).await;
            if connected {
                assert_eq!(
                    client.connect(ConnectOptions::v5("w")).await,
                    ReasonCode::Success
                );
                client.ping().await;
            }
            client.send_raw_frame(head, payload, masked).await;
            assert_eq!(client.close_code().await, code, "{name}, {connected}");
        }
    }
    wait_for("every session ended", || server.metrics.sessions.get() == 0).await;
    assert_eq!(server.metrics.closed(CloseCause::Malformed).get(), 6);
}

/// The frame size is checked from its header, and the CONNECT size limit still applies.
#[tokio::test]
async fn oversized_frame_is_refused_before_its_payload_is_read() {
    let server = start_server().await;
    let max = config().listeners[0].max_packet_bytes() as u64;
    let mut attacker = WebSocketClient::open(server.addr).await;
    let head = [&[FIN | BINARY, 0xff][..], &(max + 1).to_be_bytes(), &[0; 4]].concat();
    attacker.stream.write_all(&head).await.unwrap();
    assert_eq!(attacker.close_code().await, 1009);

    // A CONNECT that declares 1 MiB.
    let mut attacker = WebSocketClient::open(server.addr).await;
    attacker
        .send_frame(FIN | BINARY, b"\x10\x80\x80\x40\0\x04MQTT")
        .await;
    assert_eq!(attacker.close_code().await, 1000);

    let mut client = WebSocketClient::open(server.addr).await;
    assert_eq!(
        client.connect(ConnectOptions::v5("big")).await,
        ReasonCode::Success
    );
    let payload = vec![7; 1 << 20];
    let mut publish = message("big", &payload, QoS::AtLeastOnce);
    publish.packet_id = PacketId::new(1);
    client.send(&Packet::Publish(publish)).await;
    assert!(matches!(client.next().await, Some(Packet::PubAck(_))));
}

#[tokio::test]
async fn a_large_message_reaches_a_client_that_reads_late() {
    let server = start_server().await;
    let mut client = WebSocketClient::open(server.addr).await;
    assert_eq!(
        client.connect(ConnectOptions::v5("late")).await,
        ReasonCode::Success
    );
    let subscribe = "82 07 00 01 00 00 01 23 01";
    let bytes: Vec<u8> = subscribe
        .split(' ')
        .map(|byte| u8::from_str_radix(byte, 16).unwrap())
        .collect();
    client.send_frame(FIN | BINARY, &bytes).await;
    assert!(matches!(client.next().await, Some(Packet::Suback(_))));
    let payload: Vec<u8> = (0..1u32 << 20).map(|at| (at / 251) as u8).collect();
    for id in 1..=4 {
        let mut publish = message("big", &payload, QoS::AtLeastOnce);
        publish.packet_id = PacketId::new(id);
        client.send(&Packet::Publish(publish)).await;
    }
    let mut acked = 0;
    let mut received = 0;
    while acked < 4 || received < 4 {
        match client.next().await.unwrap() {
            Packet::PubAck(ack) => {
                assert_eq!(ack.reason, ReasonCode::Success);
                acked += 1;
            }
            Packet::Publish(publish) => {
                assert!(publish.payload == payload);
                received += 1;
            }
            other => panic!("unexpected {other:?}"),
        }
    }
}

#[tokio::test]
async fn websocket_ping_does_not_reset_keep_alive() {
    let server = start_server().await;
    let mut client = WebSocketClient::open(server.addr).await;
    let options = ConnectOptions::v5("quiet").keep_alive(1);
    assert_eq!(client.connect(options).await, ReasonCode::Success);
    let disconnect = loop {
        client.send_frame(FIN | PING, b"?").await;
        let frame = client.next_frame().await.unwrap();
        if frame.opcode != PONG {
            break frame;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    assert_eq!(
        (disconnect.opcode, &disconnect.payload[..]),
        (BINARY, &[0xe0, 1, 0x8d][..])
    );
    assert_eq!(client.close_code().await, 1000);
}

#[tokio::test]
async fn close_without_disconnect_publishes_the_will() {
    let server = start_server().await;
    let mut watcher = WebSocketClient::open(server.addr).await;
    assert_eq!(
        watcher.connect(ConnectOptions::v5("w")).await,
        ReasonCode::Success
    );
    let bytes = [0x82, 7, 0, 1, 0, 0, 1, b'#', 0];
    watcher.send_frame(FIN | BINARY, &bytes).await;
    assert!(matches!(watcher.next().await, Some(Packet::Suback(_))));
    let mut client = WebSocketClient::open(server.addr).await;
    let options = ConnectOptions::v5("gone").will("will", "gone", None);
    assert_eq!(client.connect(options).await, ReasonCode::Success);
    client.send_frame(FIN | CLOSE, &1001u16.to_be_bytes()).await;
    assert_eq!(client.close_code().await, 1001);
    assert!(matches!(watcher.next().await, Some(Packet::Publish(will)) if will.payload == "gone"));
}

#[tokio::test]
async fn cross_origin_upgrade_is_forbidden() {
    let server = start_server().await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    let request = "GET /mqtt HTTP/1.1\r\nHost: localhost\r\n\
                   Connection: Upgrade\r\nUpgrade: websocket\r\n\
                   Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Protocol: mqtt\r\nOrigin: https://evil.example\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    timeout(TIMEOUT, stream.read_to_string(&mut response))
        .await
        .unwrap()
        .unwrap();
    assert!(
        response.starts_with("HTTP/1.1 403 Forbidden\r\n"),
        "{response}"
    );
    let refused = || {
        server
            .metrics
            .refused(
                RefusedOp::Connect,
                weida_engine::metrics::RefusedCause::NotAuthorized,
            )
            .get()
    };
    wait_for("the refusal is counted", || refused() == 1).await;
}
