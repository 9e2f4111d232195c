//! The first bytes by which the server of each protocol is recognized.

use crate::{BrokerUrl, Disconnect};

/// The correlation ID of the request to Kafka.
const KAFKA_ID: &[u8] = b"weid";

/// A protocol that a port may serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// AMQP 0-9-1 or 1.0.
    Amqp,
    /// HTTP/1.1, which includes WebSocket.
    Http,
    /// Kafka.
    Kafka,
    /// MQTT.
    Mqtt,
    /// NATS.
    Nats,
    /// PostgreSQL.
    Postgres,
    /// ZeroMQ.
    Zmq,
}

impl Protocol {
    /// The protocols whose servers wait for the client. HTTP is last, because some brokers also
    /// answer it on their own port.
    pub(super) const ASKED: [Self; 5] = [
        Self::Mqtt,
        Self::Amqp,
        Self::Kafka,
        Self::Postgres,
        Self::Http,
    ];

    /// Returns a first message that every server answers, and that changes nothing there.
    pub(super) const fn greeting(self) -> &'static [u8] {
        match self {
            // The header of SASL, to which a server replies with a header of its own.
            Self::Amqp => b"AMQP\x03\x01\x00\x00",
            Self::Http => b"OPTIONS / HTTP/1.0\r\n\r\n",
            // `ApiVersions`, version 0.
            Self::Kafka => b"\0\0\0\x0a\0\x12\0\0weid\0\0",
            // A persistent session without a client ID, which is refused [MQTT-3.1.3-8].
            Self::Mqtt => b"\x10\x0c\0\x04MQTT\x04\0\0\x3c\0\0",
            // `SSLRequest`.
            Self::Postgres => b"\0\0\0\x08\x04\xd2\x16\x2f",
            Self::Nats | Self::Zmq => b"",
        }
    }

    /// Returns the protocol of the `answer` to this protocol's greeting.
    pub(super) fn recognize(self, answer: &[u8]) -> Option<Self> {
        Some(match answer {
            [b'A', b'M', b'Q', b'P', ..] => Self::Amqp,
            [b'H', b'T', b'T', b'P', b'/', ..] => Self::Http,
            [b'I', b'N', b'F', b'O', b' ', ..] => Self::Nats,
            [0xff, _, _, _, _, _, _, _, _, 0x7f, ..] => Self::Zmq,
            [0x20, 2, ..] if self == Self::Mqtt => self,
            [b'S' | b'N'] if self == Self::Postgres => self,
            _ if self == Self::Kafka && answer.get(4..8) == Some(KAFKA_ID) => self,
            _ => return None,
        })
    }

    pub(super) const fn alpn(self, over_websocket: bool) -> &'static [u8] {
        match self {
            _ if over_websocket => b"http/1.1",
            Self::Amqp => b"amqp",
            Self::Http | Self::Zmq => b"http/1.1",
            Self::Kafka => b"kafka",
            Self::Mqtt => b"mqtt",
            Self::Nats => b"nats",
            Self::Postgres => b"postgresql",
        }
    }

    /// Describes a port that serves this protocol instead of the expected one.
    pub(super) const fn description(self) -> &'static str {
        match self {
            Self::Amqp => "this port serves another protocol: AMQP",
            Self::Http => {
                "this port serves another protocol: HTTP, as for a management page or WebSocket"
            }
            Self::Kafka => "this port serves another protocol: Kafka",
            Self::Mqtt => "this port serves another protocol: MQTT",
            Self::Nats => "this port serves another protocol: NATS",
            Self::Postgres => "this port serves another protocol: PostgreSQL",
            Self::Zmq => "this port serves another protocol: ZeroMQ",
        }
    }

    /// Describes a port that starts with TLS, unlike the client.
    pub(super) const fn needs_tls(self, url: &BrokerUrl) -> Disconnect {
        Disconnect::NEEDS_TLS.with_remedy(match self {
            _ if url.websocket.is_some() => "Start `url` with wss://, or correct its port.",
            Self::Amqp => "Start `url` with amqps://, or correct its port.",
            Self::Http => "Start `url` with https://, or correct its port.",
            Self::Kafka => "Start `url` with kafkas://, or correct its port.",
            Self::Mqtt => "Start `url` with mqtts://, or correct its port.",
            Self::Nats => "Set `nats.tls_first = true`, or correct the port in `url`.",
            Self::Postgres | Self::Zmq => "Correct the port in `url`.",
        })
    }

    /// Describes a port that does not start with TLS, unlike the client.
    pub(super) const fn lacks_tls(self) -> Disconnect {
        match self {
            Self::Nats => Disconnect::NO_TLS
                .with_remedy("Remove `nats.tls_first`, or correct the port in `url`."),
            _ => Disconnect::NO_TLS,
        }
    }
}
