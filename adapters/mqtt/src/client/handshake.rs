//! The client side of the CONNECT/CONNACK handshake.

use std::future::poll_fn;
use std::io;
use std::num::{NonZeroU16, NonZeroU32};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use super::close_reason::{CloseReason, describe};
use super::dialect::Dialect;
use crate::broker::io::{ReadBuffer, WriteBuffer, close};
use crate::codec::{
    ClientId, Connack, Connect, ConnectProperties, Packet, Password, QoS, ReasonCode, UserName,
    Version, Violation, Will, WillProperties,
};
use crate::config::client::Broker;
use crate::remedy;
use crate::state::{
    ClientConnection, ClientLimits, HeartbeatAction, NegotiatedParams, ServerEvent,
};
use weida_net::DisconnectKind;

/// Payloads up to this size are read even if they exceed their route's share of the memory, so that
/// their dead letters are complete.
const MIN_READ_BYTES: usize = 8 << 20;
/// Allowance for the topic and the properties of a PUBLISH.
const HEADER_BYTES: usize = 512 << 10;

/// Returns the size of the largest packet that is read whole.
///
/// CONNECT does not announce it, because a broker silently discards what exceeds a client's
/// Maximum Packet Size [MQTT-3.1.2-25].
fn max_packet(max_read_bytes: usize) -> NonZeroU32 {
    let bytes = max_read_bytes.max(MIN_READ_BYTES) + HEADER_BYTES;
    let bytes = u32::try_from(bytes).ok().and_then(NonZeroU32::new);
    bytes.unwrap_or(NonZeroU32::MAX)
}

/// Builds the CONNECT packet.
pub(super) fn connect_packet(
    broker: &Broker,
    client_id: &ClientId,
    dialect: Dialect,
    persistent: bool,
) -> Connect {
    let version = dialect.version();
    let state = dialect.state_message(broker.mqtt(), client_id);
    let user_name = broker.common.username.as_deref();
    let password = broker.common.password.as_ref();
    Connect {
        clean_start: !persistent,
        keep_alive_secs: u16::try_from(broker.mqtt().keep_alive.get().as_secs())
            .unwrap_or(u16::MAX),
        user_name: user_name.and_then(|name| UserName::parse(name).ok()),
        password: password.map(|secret| Password::new(secret.current().expose().to_owned().into())),
        bridge: dialect.is_bridge,
        legacy: dialect.is_legacy(),
        will: state.map(|state| Will {
            topic: state.topic,
            payload: bytes::Bytes::from_static(state.disconnected),
            qos: QoS::AtMostOnce,
            retain: true,
            properties: WillProperties::default(),
        }),
        properties: match version {
            Version::V311 => ConnectProperties::default(),
            Version::V5 => ConnectProperties {
                session_expiry_secs: persistent.then_some(dialect.expiry_secs),
                receive_maximum: NonZeroU16::new(broker.mqtt().receive_maximum.as_u16()),
                ..ConnectProperties::default()
            },
        },
        ..Connect::new(version, client_id.clone())
    }
}

/// Sends CONNECT and waits for the CONNACK.
pub(super) async fn handshake<S>(
    mut stream: S,
    broker: &Broker,
    (connect, dialect): (Connect, Dialect),
    max_read_bytes: usize,
) -> Result<AcceptedConnection<S>, CloseReason>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let limits = ClientLimits {
        max_packet_bytes: max_packet(max_read_bytes),
        max_inflight: broker.max_inflight,
    };
    let mut connection = ClientConnection::new(&connect, limits, Instant::now().into_std());
    let connect = Packet::Connect(Box::new(connect));
    let mut read = ReadBuffer::new();
    let timed_out = CloseReason::new(DisconnectKind::Handshake, "timed out waiting for CONNACK");
    let deadline = match connection.poll_keep_alive(Instant::now().into_std()) {
        HeartbeatAction::WaitUntil(Some(at)) => {
            Instant::from_std(at).saturating_duration_since(Instant::now())
        }
        _ => Duration::ZERO,
    };
    let mut out = bytes::BytesMut::new();
    if connection.write(&connect, &mut out).is_err() {
        return Err(CloseReason::new(
            DisconnectKind::Refused,
            "the client ID or credentials cannot be encoded in this MQTT version",
        ));
    }
    let exchange = async {
        stream.write_all(&out).await?;
        stream.flush().await?;
        loop {
            match connection.receive(&mut read.bytes, Instant::now().into_std()) {
                Ok(None) => {}
                Ok(Some(event)) => return io::Result::Ok(Some(Ok(event))),
                Err(violation) => return Ok(Some(Err(violation))),
            }
            if poll_fn(|cx| read.poll_fill(&mut stream, cx)).await? == 0 {
                return Ok(None);
            }
        }
    };
    let closed = CloseReason::new(
        DisconnectKind::Handshake,
        "the broker closed the connection before sending CONNACK",
    );
    let answer = match timeout(deadline, exchange).await {
        Err(_elapsed) => return Err(timed_out),
        Ok(Err(error)) => {
            let alert = weida_net::Disconnect::if_tls_error(&error);
            return Err(
                alert.map_or_else(|| closed.with_detail(&error), CloseReason::from_transport)
            );
        }
        Ok(Ok(None)) => return Err(closed),
        Ok(Ok(Some(answer))) => answer,
    };
    match answer {
        Ok(ServerEvent::Accepted(granted)) => {
            if let Some(limit) = broker.mqtt().max_packet_bytes {
                connection.limit_packet_size(u32::try_from(limit.get()).unwrap_or(u32::MAX));
            }
            Ok(AcceptedConnection {
                stream,
                read,
                connection,
                granted,
                dialect,
            })
        }
        Ok(ServerEvent::Refused(connack)) => Err(connack_error(*connack)),
        // A 3.1.1 broker rejects a 5.0 client with a 3.1.1 CONNACK, which is malformed in MQTT 5.
        Err(Violation::AckCode { .. } | Violation::Truncated { .. }) => Err(CloseReason {
            code: Some(ReasonCode::UnsupportedProtocolVersion),
            remedy: Some(remedy::CORRECT_VERSION),
            ..CloseReason::new(
                DisconnectKind::Refused,
                "the broker does not support this MQTT version",
            )
        }),
        Ok(_) | Err(_) => Err(CloseReason::new(
            DisconnectKind::ProtocolError,
            "the server did not send a valid CONNACK; check that the URL points to an MQTT broker",
        )),
    }
}

fn connack_error(connack: Connack) -> CloseReason {
    let (kind, description) = match connack.reason {
        ReasonCode::UnsupportedProtocolVersion => (
            DisconnectKind::Refused,
            "the broker does not support this MQTT version",
        ),
        ReasonCode::ClientIdentifierNotValid => {
            (DisconnectKind::Refused, "the broker rejected the client ID")
        }
        ReasonCode::BadUserNameOrPassword => (
            DisconnectKind::Refused,
            "the broker rejected the login: bad user name or password",
        ),
        ReasonCode::NotAuthorized => (
            DisconnectKind::Refused,
            "the broker rejected the login: not authorized",
        ),
        ReasonCode::Banned => (DisconnectKind::Refused, "the broker has banned this client"),
        ReasonCode::UseAnotherServer | ReasonCode::ServerMoved => (
            DisconnectKind::Redirected,
            "the broker redirected the connection to another server",
        ),
        _ => (
            DisconnectKind::Refused,
            "the broker rejected the connection",
        ),
    };
    CloseReason {
        code: Some(connack.reason),
        remedy: remedy::for_connack(connack.reason),
        detail: Some(describe(
            connack.reason,
            connack.properties.reason_string.as_ref(),
        )),
        server_reference: connack.properties.server_reference,
        ..CloseReason::new(kind, description)
    }
}

/// A connection that the broker has accepted with CONNACK.
pub(super) struct AcceptedConnection<S> {
    pub(super) stream: S,
    /// May hold bytes that followed CONNACK.
    pub(super) read: ReadBuffer,
    pub(super) connection: ClientConnection,
    pub(super) granted: NegotiatedParams,
    pub(super) dialect: Dialect,
}

impl<S: AsyncRead + AsyncWrite + Unpin> AcceptedConnection<S> {
    /// Returns whether the connection is known to have ended. Does not wait.
    pub(super) fn is_closed(&mut self) -> bool {
        let read = poll_fn(|cx| self.read.poll_fill(&mut self.stream, cx));
        matches!(read.now_or_never(), Some(Ok(0) | Err(_)))
    }

    /// Disconnects normally, without acknowledging any message.
    pub(super) async fn disconnect(mut self) {
        let mut write = WriteBuffer::default();
        if let Some(disconnect) = self.connection.close(ReasonCode::Success) {
            // The connection ends even if the broker never reads this.
            let _: Result<usize, _> = self.connection.write(&disconnect, write.control());
        }
        close(self.stream, write).await;
    }
}
