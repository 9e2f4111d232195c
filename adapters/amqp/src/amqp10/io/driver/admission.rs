//! Whether a client gets in: its login, and room for its connection. [amqp 10] [amqp 11]

use std::sync::Arc;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tracing::{debug, info};
use weida_bridge::metrics as general;
use weida_bridge::{Claim, SessionRef, TurnedAway};

use super::Driver;
use crate::amqp10::Caller;
use crate::amqp10::codec::{Condition, ErrorBody, Open, SaslCode};
use crate::amqp10::io::login;
use crate::amqp10::io::seen::Seen;
use crate::amqp10::metrics::{Closed, Refusal, RefusedOp};
use crate::bridge::{Inlets, Sender};

impl<S: AsyncRead + AsyncWrite + Send + 'static> Driver<S> {
    pub(super) fn on_login(&mut self, mechanism: Box<str>, response: Bytes, now: Instant) {
        if !self.host.gate.may_log_in(self.from.ip(), now) {
            self.refused(Refusal::Limit);
            return self.connection.logged_in(SaslCode::SysTemp);
        }
        let (host, certified) = (Arc::clone(&self.host), self.certified.clone());
        self.login = Some(Box::pin(login::check(host, certified, mechanism, response)));
    }

    pub(super) fn logged_in(&mut self, caller: Option<Caller>) {
        let code = match &caller {
            Some(_) => SaslCode::Ok,
            None => {
                info!(from = %self.from, "authentication failed");
                self.refused(Refusal::NotAuthenticated);
                let from = self.from.ip();
                self.host.gate.login_failed(from, Instant::now());
                SaslCode::Auth
            }
        };
        self.caller = caller;
        self.connection.logged_in(code);
    }

    pub(super) fn on_open(&mut self, open: &Open) {
        self.open_until = None;
        self.container_id = Some(open.container_id.clone());
        if self.host.cx.pressure().refuses_sessions() {
            return self.no_room("the gateway is low on memory; try again later");
        }
        let caller = self.caller.get_or_insert_with(Caller::anonymous).clone();
        if !caller.principal.is_anonymous() {
            self.place = self.host.gate.principal(&caller.principal);
            if self.place.is_none() {
                return self.no_room("too many connections for this user");
            }
        }
        debug!(principal = %caller.principal, claimed_id = ?Claim(&open.container_id), "open");
        let shown = SessionRef {
            adapter: "amqp",
            listener: (*self.host.config.name).into(),
            principal: Some(caller.principal),
            foreign: (*open.container_id).into(),
            address: Some(self.from.to_string()),
        };
        self.seen = Seen::new(&self.host.cx.roster(), shown.clone());
        self.inlets = Some(Inlets::new(Sender {
            shown: Arc::new(shown),
            metrics: Arc::clone(&self.host.metrics),
        }));
    }

    pub(super) fn refused(&self, why: Refusal) {
        let op = general::RefusedOp::Connect;
        self.host.cx.turned_away(&TurnedAway {
            address: Some(self.from.to_string()),
            ..TurnedAway::new(&self.host.config.name, op, why.as_str())
        });
        let metrics = &self.host.metrics;
        metrics.refused(RefusedOp::Connect, why).inc();
    }

    /// The client may come again when there is room.
    fn no_room(&mut self, why: &'static str) {
        self.refused(Refusal::Limit);

        let error = ErrorBody::new(Condition::ResourceLimitExceeded, why);
        self.connection.close(Some(error));
        self.closed.get_or_insert(Closed::Handshake);
    }
}
