//! What the connections of one listener share.

use std::net::SocketAddr;
use std::sync::Arc;

use weida_bridge::{ComponentContext, TurnedAway, metrics as general};

use super::gate::Gate;
use crate::amqp10::codec::Role;
use crate::amqp10::config::ListenerSettings;
use crate::amqp10::metrics::{ListenerMetrics, Refusal, RefusedOp};
use crate::amqp10::termini::{Attachments, Termini};
use crate::amqp10::{Caller, Grants};
use crate::bridge::{Inlet, Outflow, Questions};

/// Whoever did not log in.
const ANONYMOUS: &str = "anonymous";

/// What the connections of one listener share.
#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) config: ListenerSettings,
    pub(crate) metrics: Arc<ListenerMetrics>,
    pub(crate) cx: ComponentContext,
    pub(crate) grants: Grants,
    pub(crate) gate: Gate,
    pub(crate) inlets: Vec<Arc<Inlet>>,
    pub(crate) outlets: Vec<Arc<Outflow>>,
    /// Who waits for answers of clients.
    pub(crate) questions: Arc<Questions>,
    /// Which connection has which link.
    pub(crate) attachments: Arc<Attachments>,
    /// What outlives connections, where the listener keeps anything.
    pub(crate) termini: Option<Arc<Termini>>,
}

impl Host {
    pub(super) fn turn_away_banned(&self, from: SocketAddr) {
        let (op, cause) = (general::RefusedOp::Connect, Refusal::Banned);
        self.metrics.refused(RefusedOp::Connect, cause).inc();
        self.cx.turned_away(&TurnedAway {
            address: Some(from.to_string()),
            ..TurnedAway::new(&self.config.name, op, cause.as_str())
        });
    }

    /// Whether a client that comes back can be told from a stranger. [weida S8-34]
    pub(crate) fn knows(&self, principal: &str) -> bool {
        principal != ANONYMOUS || self.config.options.anonymous_sessions
    }

    /// Whether a client may still come and read an address, as far as its name tells.
    pub(crate) fn may_read(&self, principal: &str, address: &str) -> bool {
        let caller = match principal.strip_prefix("user:") {
            Some(user) => {
                if !self.cx.logins.contains(user) {
                    return false;
                }
                Caller::user(user)
            }
            None if principal == ANONYMOUS => Caller::anonymous(),
            // Grants may know a certificate by its subject, which is not written down.
            None => return true,
        };
        self.grants.allow(&caller, address, Role::Receiver)
    }

    /// Whether links of this client may outlive their connections.
    pub(crate) fn keeps(&self, principal: &str) -> bool {
        self.termini.is_some() && self.knows(principal)
    }
}
