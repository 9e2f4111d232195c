//! Applies a configuration reload to an established connection.

use super::super::handler::PublishHandlerFactory;
use super::super::rate::RateLimiter;
use super::{CloseReason, ConnectionDriver};
use crate::codec::ReasonCode;
use crate::metrics::CloseCause;

impl<I: PublishHandlerFactory> ConnectionDriver<I> {
    /// Switches to the listener's current configuration if it has changed. Its ACL rules, routes
    /// and limits apply from now on. The values announced in CONNACK stay.
    ///
    /// # Errors
    ///
    /// Fails if no ACL rule admits the client any more.
    pub(super) fn apply_reload(&mut self) -> Result<(), CloseReason> {
        let Some(server) = self.server.successor() else {
            return Ok(());
        };
        let Ok(access) = server.permissions_of(&self.client_handle) else {
            return Err(CloseReason::with_code(
                CloseCause::NotAuthorized,
                ReasonCode::NotAuthorized,
            ));
        };
        if access.rate() != self.client_handle.access().rate() {
            self.rate_limiter = RateLimiter::new(access.rate(), self.now);
        }
        self.client_handle.set_access(access);
        server.handlers.reload(&mut self.handler);
        self.server = server;
        Ok(())
    }
}
