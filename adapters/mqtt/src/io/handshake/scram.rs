//! Enhanced authentication with SCRAM during the handshake. [MQTT5 4.12]

use std::future::poll_fn;
use std::pin::Pin;

use bytes::Bytes;
use tokio::io::AsyncWrite;
use tokio::time::{Instant, timeout_at};

use super::super::handler::PublishHandlerFactory;
use super::super::rejection::ConnectRejection;
use super::super::stream::Stream;
use super::super::write::WriteBuffer;
use super::Handshake;
use super::transport::HandshakeSlot;
use crate::auth::{ClientAddr, ClientIdentity};
use crate::codec::{Connect, Packet, ReasonCode};
use crate::metrics::RejectionCause;
use crate::state::Event;

impl<I: PublishHandlerFactory> Handshake<'_, I> {
    /// Runs the SCRAM exchange, and keeps the server-final message for CONNACK.
    pub(super) async fn authenticate_scram(
        &mut self,
        stream: &mut Stream,
        remote: ClientAddr,
        connect: &Connect,
        slot: &mut HandshakeSlot,
    ) -> Result<ClientIdentity, Option<ConnectRejection>> {
        let server = self.server;
        let bad_credentials = Some(ConnectRejection::BAD_CREDENTIALS);
        let client_first = connect.properties.authentication_data.as_deref();
        let passwords = server.passwords.as_ref();
        let started =
            passwords.and_then(|passwords| passwords.challenge(client_first.unwrap_or_default()));
        let Some((challenge, server_first)) = started else {
            server
                .limiter
                .login_failed(remote.ip(), None, Instant::now());
            return Err(bad_credentials);
        };
        let user = challenge.user().to_owned();
        if !server
            .limiter
            .may_log_in(remote.ip(), Some(&user), Instant::now())
        {
            return Err(Some(ConnectRejection::BANNED));
        }
        let auth = self
            .connection
            .auth(ReasonCode::ContinueAuthentication, server_first.into());
        let response = tokio::select! {
            biased;
            // A client that stalls here holds a handshake slot like one that sends no CONNECT.
            () = slot.evicted() => return Err(self.count_eviction()),
            response = timeout_at(self.deadline, self.exchange_auth(stream, &auth)) => response,
        };
        let Ok(client_final) = response else {
            // Counted like any other handshake timeout.
            server.count_rejected_connect(RejectionCause::Malformed);
            return Err(None);
        };
        let verified = challenge.finish(&client_final?);
        // As with certificates, a User Name in CONNECT must match the authenticated one.
        let claimed = connect.user_name.as_ref().map(|name| name.as_str());
        match verified
            .filter(|_| claimed.is_none_or(|claimed| claimed.is_empty() || claimed == user))
        {
            Some(verified) => {
                self.server_proof = Some(verified.server_final.into());
                Ok(ClientIdentity::user(&verified.user))
            }
            None => {
                server
                    .limiter
                    .login_failed(remote.ip(), Some(&user), Instant::now());
                Err(bad_credentials)
            }
        }
    }

    /// Sends AUTH and returns the Authentication Data of the client's response.
    async fn exchange_auth(
        &mut self,
        stream: &mut Stream,
        auth: &Packet,
    ) -> Result<Bytes, Option<ConnectRejection>> {
        self.send(stream, auth).await.map_err(|_| None)?;
        match self.next_event(stream).await? {
            Event::Auth(auth) => Ok(auth.properties.data.unwrap_or_default()),
            // The client aborted the exchange.
            _ => Err(None),
        }
    }

    async fn send(&self, stream: &mut Stream, packet: &Packet) -> std::io::Result<()> {
        let mut write = WriteBuffer::default();
        if self.connection.write(packet, write.control()).is_err() {
            return Err(std::io::ErrorKind::InvalidData.into());
        }
        while poll_fn(|cx| write.poll_write(stream, cx)).await? > 0 {}
        poll_fn(|cx| Pin::new(&mut *stream).poll_flush(cx)).await
    }
}
