//! Re-authentication on an established connection. The client must authenticate as the same
//! principal, or it is disconnected. [MQTT5 4.12.1]

use std::time::Duration;

use tokio::time::Instant;

use super::{CloseReason, ConnectionDriver};
use crate::auth::scram::Challenge;
use crate::codec::{Auth, ReasonCode};
use crate::io::PublishHandlerFactory;
use crate::metrics::CloseCause;
use weida_bridge::Principal;

/// Timeout for the client's response to a challenge.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A challenge that awaits the client's response.
pub(super) struct PendingChallenge {
    challenge: Challenge,
    deadline: Instant,
}

impl<I: PublishHandlerFactory> ConnectionDriver<I> {
    pub(super) fn on_auth(&mut self, auth: Auth) -> Result<(), CloseReason> {
        let refused = Err(CloseReason::with_code(
            CloseCause::NotAuthorized,
            ReasonCode::NotAuthorized,
        ));
        let data = auth.properties.data.unwrap_or_default();
        let Some(passwords) = self.server.passwords.clone() else {
            return refused;
        };
        let (reason, auth_data) = match (auth.reason, self.reauth.take()) {
            (ReasonCode::ReAuthenticate, None) => {
                let Some((challenge, server_first)) = passwords.challenge(&data) else {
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
                let verified = pending.challenge.finish(&data);
                let principal = &self.session.key().principal;
                match verified.filter(|verified| Principal::user(&verified.user) == *principal) {
                    Some(verified) => (ReasonCode::Success, verified.server_final),
                    None => return refused,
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
