//! Enhanced authentication with SCRAM during the handshake. [MQTT5 4.12]

use std::future::poll_fn;
use std::pin::Pin;

use bytes::Bytes;
use tokio::io::AsyncWrite;
use tokio::time::timeout_at;
use weida_engine::access::auth::{Identity, LoginError};
use weida_engine::metrics::RefusedCause;

use super::super::stream::Stream;
use super::{Handshake, HandshakeError};
use crate::broker::auth;
use crate::broker::auth::scram::ScramLogin;
use crate::broker::io::WriteBuffer;
use crate::codec::{Connect, Packet, ReasonCode};
use crate::state::Event;

impl Handshake<'_> {
    /// Runs the SCRAM exchange, and keeps the server-final message for CONNACK.
    pub(super) async fn authenticate_scram(
        &mut self,
        stream: &mut Stream,
        connect: &Connect,
    ) -> Result<Identity, HandshakeError> {
        let server = self.server;
        let security = server.cx.security();
        let listener = &server.config;
        let reject = |error: LoginError| HandshakeError::Rejected(error.into());
        let client_first = connect.properties.authentication_data.as_deref();
        let started = ScramLogin::start(security, client_first.unwrap_or_default());
        let (login, server_first) = started.map_err(reject)?;
        self.scram_user = Some(login.user().to_owned());
        let auth = self
            .connection
            .auth(ReasonCode::ContinueAuthentication, server_first.into());
        let response = timeout_at(self.deadline, self.exchange_auth(stream, &auth)).await;
        let Ok(client_final) = response else {
            // Counted like any other handshake timeout.
            self.record_refusal(RefusedCause::Malformed);
            return Err(HandshakeError::Closed);
        };
        let client = auth::client_info(listener, self.remote, connect.client_id.as_str());
        let verified = login.finish(security, listener, client, &client_final?);
        let (identity, server_final) = verified.map_err(reject)?;
        let claimed = connect.user_name.as_ref().map(|name| name.as_str());
        if claimed.is_some_and(|name| !name.is_empty() && Some(name) != identity.user_name()) {
            let error = LoginError::Denied("the User Name differs from the SCRAM user");
            return Err(reject(error));
        }
        self.server_proof = Some(server_final.into());
        Ok(identity)
    }

    /// Sends AUTH and returns the Authentication Data of the client's response.
    async fn exchange_auth(
        &mut self,
        stream: &mut Stream,
        auth: &Packet,
    ) -> Result<Bytes, HandshakeError> {
        let sent = self.send(stream, auth).await;
        sent.map_err(|_| HandshakeError::Closed)?;
        match self.next_event(stream).await? {
            Event::Auth(auth) => Ok(auth.properties.data.unwrap_or_default()),
            // The client aborted the exchange.
            _ => Err(HandshakeError::Closed),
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
