//! Authenticates the peers of a listener during the handshake.
//!
//! | Socket | What the peer's ACL rule must allow |
//! | --- | --- |
//! | SUB | Some `publish` prefix. Each message is then checked by its topic. |
//! | PULL, ROUTER | `publish = [""]` |
//! | PUSH, DEALER | `subscribe = [""]` |
//! | PAIR | Both |
//! | PUB | Nothing. Each subscription is checked later. |

use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::{info, warn};
use weida_bridge::auth::Logins;
use weida_bridge::metrics::{RefusedCause, RefusedOp};
use weida_bridge::{Pressure, Principal, Untrusted};

use super::metrics::SocketMetrics;
use super::settings::{ListenerAuth, Side, SocketSettings};
use super::socket_context::CURVE_KEY;
use super::{SocketPattern, acl};
use crate::engine::SharedSocket;
use crate::z85;
use crate::zap::{ZapFuture, ZapHandler, ZapReply, ZapRequest};
use crate::zmtp::Credentials;

/// Minimum interval between two warnings about peers without an ACL rule.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The ZAP handler of a listener.
pub(super) struct Authenticator {
    pub(super) settings: Arc<SocketSettings>,
    pub(super) logins: Arc<dyn Logins>,
    pub(super) pressure: Pressure,
    pub(super) metrics: Arc<SocketMetrics>,
    pub(super) socket: Weak<SharedSocket>,
    pub(super) last_warning: Mutex<Option<Instant>>,
}

impl ZapHandler for Authenticator {
    fn authenticate(&self, request: ZapRequest) -> ZapFuture<'_> {
        Box::pin(self.check_request(request))
    }
}

impl Authenticator {
    async fn check_request(&self, request: ZapRequest) -> ZapReply {
        use SocketPattern::{Dealer, Pair, Pub, Pull, Push, Rep, Req, Router, Sub, XPub, XSub};
        let address = request.address.parse();
        if self.pressure.refuses_sessions() || address.is_ok_and(|ip| self.is_at_limit(ip)) {
            self.record_rejection(&request, None, RefusedCause::Limit);
            return ZapReply::TryLater;
        }
        let Some(principal) = self.principal(&request.credentials).await else {
            self.record_rejection(&request, None, RefusedCause::NotAuthenticated);
            return ZapReply::Deny;
        };
        let rules = &self.settings.acl;
        let rule = acl::find_rule(rules, &principal).map(|index| &rules[index]);
        let is_allowed = match self.settings.pattern {
            Pub | XPub => true,
            Sub | XSub => rule.is_some_and(|rule| !rule.publish.is_empty()),
            Pull | Router | Rep => rule.is_some_and(acl::may_publish_all),
            Push | Dealer | Req => rule.is_some_and(|rule| acl::may_subscribe(rule, b"")),
            Pair => {
                rule.is_some_and(|rule| acl::may_publish_all(rule) && acl::may_subscribe(rule, b""))
            }
        };
        if !is_allowed {
            self.record_rejection(&request, Some(&principal), RefusedCause::NotAuthorized);
            return ZapReply::Deny;
        }
        if rule.is_none() {
            self.warn_without_rule(&principal);
        }
        // Anonymous peers get no user ID, so that two of them never count as the same user.
        ZapReply::accept(match principal.is_anonymous() {
            true => "",
            false => principal.as_str(),
        })
    }

    async fn principal(&self, credentials: &Credentials) -> Option<Principal> {
        let Side::Listener(auth) = &self.settings.side else {
            return None;
        };
        match (auth, credentials) {
            (ListenerAuth::Anonymous, Credentials::Null) => Some(Principal::anonymous()),
            (ListenerAuth::Plain, Credentials::Plain { user, password }) => {
                let user = str::from_utf8(user).ok()?;
                let is_valid = self.logins.verify(user, password).await;
                is_valid.then(|| Principal::user(user))
            }
            (ListenerAuth::Curve { allowed, .. }, Credentials::Curve(key)) => {
                let is_listed = allowed.as_ref().is_none_or(|keys| keys.contains(key));
                let text = z85::encode(&key.0).ok()?;
                is_listed.then(|| Principal::key(CURVE_KEY, &text))
            }
            _ => None,
        }
    }

    fn is_at_limit(&self, address: IpAddr) -> bool {
        let limit = self.settings.limits.max_connections_per_ip.get();
        let socket = self.socket.upgrade().filter(|_| !address.is_loopback());
        socket.is_some_and(|socket| socket.core.lock().connected_from(address) >= limit)
    }

    fn warn_without_rule(&self, principal: &Principal) {
        let mut last_warning = self.last_warning.lock();
        if last_warning.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            warn!(
                listener = &*self.settings.name,
                %principal,
                "no ACL rule matches this peer, so its subscriptions will be refused"
            );
        }
    }

    fn record_rejection(
        &self,
        request: &ZapRequest,
        principal: Option<&Principal>,
        cause: RefusedCause,
    ) {
        self.metrics.refused(RefusedOp::Connect, cause).inc();
        let routing_id = request.identity.escape_ascii().to_string();
        info!(
            listener = &*self.settings.name,
            cause = cause.as_str(),
            principal = principal.map(tracing::field::display),
            claimed_id = ?Untrusted(&routing_id),
            addr = request.address,
            "connect refused"
        );
    }
}
