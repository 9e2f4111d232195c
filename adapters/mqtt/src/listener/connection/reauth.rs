//! Re-authentication on an established connection. The client must authenticate as the same
//! principal, or it is disconnected. [MQTT5 4.12.1]

use std::time::Duration;

use tokio::time::Instant;

use super::{CloseReason, ConnectionDriver};
use crate::broker::auth::scram::ScramLogin;
use crate::codec::{Auth, ReasonCode};
use crate::metrics::CloseCause;

/// Timeout for the client's response to a challenge.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A challenge that awaits the client's response.
pub(super) struct PendingChallenge {
    challenge: ScramLogin,
    deadline: Instant,
}

impl ConnectionDriver {
    pub(super) fn on_auth(&mut self, auth: Auth) -> Result<(), CloseReason> {
        let refused = Err(CloseReason::with_code(
            CloseCause::NotAuthorized,
            ReasonCode::NotAuthorized,
        ));
        let data = auth.properties.data.unwrap_or_default();
        let security = self.server.cx.security();
        let listener = &self.server.config;
        let (reason, auth_data) = match (auth.reason, self.reauth.take()) {
            (ReasonCode::ReAuthenticate, None) => {
                let Ok((challenge, server_first)) = ScramLogin::start(security, &data) else {
                    return refused;
                };
                let deadline = self.now + RESPONSE_TIMEOUT;
                self.reauth = Some(Box::new(PendingChallenge {
                    challenge,
                    deadline,
                }));
                (ReasonCode::ContinueAuthentication, server_first)
            }
            (ReasonCode::ContinueAuthentication, Some(pending)) if self.now <= pending.deadline => {
                let client = self.server.client_info(&self.client_handle);
                let principal = self.client_handle.identity().principal();
                match pending.challenge.finish(security, listener, client, &data) {
                    Ok((identity, server_final)) if identity.principal() == principal => {
                        (ReasonCode::Success, server_final)
                    }
                    Ok(_) | Err(_) => return refused,
                }
            }
            _ => {
                return Err(CloseReason::with_code(
                    CloseCause::ProtocolError,
                    ReasonCode::ProtocolError,
                ));
            }
        };
        let packet = self.connection.auth(reason, auth_data.into());
        self.send_control(&packet)
    }
}
