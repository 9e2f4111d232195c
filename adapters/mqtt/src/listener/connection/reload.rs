//! Applies a configuration reload to an established connection.

use super::super::rate::RateLimiter;
use super::{CloseReason, ConnectionDriver};
use crate::broker::session::DisconnectRequest;

impl ConnectionDriver {
    /// Switches to the listener's current configuration if it has changed. Its ACL rules, routes
    /// and limits apply from now on. The values announced in CONNACK stay.
    ///
    /// # Errors
    ///
    /// Fails if the listener no longer has the client's authentication method, or no ACL rule
    /// admits the client.
    pub(super) fn apply_reload(&mut self) -> Result<(), CloseReason> {
        let Some(server) = self.server.successor() else {
            return Ok(());
        };
        let login = self.client_handle.login();
        let Ok(access) = server.permissions_of(&login) else {
            return Err(DisconnectRequest::Revoked.into());
        };
        let methods = &server.config.common.auth;
        let identity = &login.identity;
        if !identity.has_method_of(methods) || !server.knows(methods, identity) {
            return Err(DisconnectRequest::Revoked.into());
        }
        self.login_watch.set_has_permission(!access.is_empty());
        self.session.waker().wake();
        if access.rate() != self.client_handle.access().rate() {
            self.rate_limiter = RateLimiter::new(access.rate(), self.now);
        }
        self.client_handle.set_access(access);
        server.routes.reload(&mut self.handler);
        self.server = server;
        Ok(())
    }
}
