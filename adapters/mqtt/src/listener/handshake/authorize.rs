//! Authenticates and authorizes a CONNECT, and acquires its session.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::info;
use weida_engine::Untrusted;
use weida_engine::access::account::{Account, Claim, Priority, Resource};
use weida_engine::access::auth::{Identity, LimitReached, Permit, Registration};
use weida_engine::metrics::RefusedCause;
use weida_net::TlsClient;
use weida_net::accept::Entrance as _;

use super::super::rejection::ConnectRejection;
use super::super::stream::Stream;
use super::{Handshake, HandshakeError};
use crate::broker::acl::AccessDenied;
use crate::broker::auth::{self, Credentials, Proof};
use crate::broker::session::{
    AcquireError, CommitWaiter, Cost, DisconnectPolicy, JournalToken, Session, SessionGuard,
    SessionRequest, StoreHealth,
};
use crate::broker::store::UndecodableSessions;
use crate::broker::store::keys::StoredKey;
use crate::codec::{Connect, ReasonCode, Will};

/// How long CONNACK waits for the store to commit the session.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A session that has been acquired for a client but is not being served yet.
pub(super) struct AcquiredSession {
    pub(super) session_guard: SessionGuard,
    pub(super) assigned_id: Option<String>,
    pub(super) registration: Registration,
}

impl Handshake<'_> {
    /// Decides whether a CONNECT gets a session. The order of the checks reveals as little as
    /// possible to unauthenticated clients.
    pub(super) async fn admit(
        &mut self,
        stream: &mut Stream,
        connect: &Connect,
        stop: &CancellationToken,
        permit: &Permit,
    ) -> Result<AcquiredSession, HandshakeError> {
        let server = self.server;
        let remote = self.remote;
        let reject = |reason, cause| HandshakeError::Rejected(ConnectRejection::new(reason, cause));
        if stop.is_cancelled() {
            return Err(reject(
                ReasonCode::ServerUnavailable,
                RefusedCause::Draining,
            ));
        }
        let requested_id = connect.client_id.as_str();
        let identity = self.authenticate(stream, connect, permit).await?;
        let client = auth::client_info(&server.config, remote, requested_id);
        let checked = server.cx.security().check(&identity, client);
        checked.map_err(ConnectRejection::from)?;
        if requested_id.len() > server.mqtt().max_client_id_bytes.get() {
            return Err(reject(
                ReasonCode::ClientIdentifierNotValid,
                RefusedCause::NameTooLong,
            ));
        }
        let assigned_id = requested_id.is_empty().then(assigned_client_id);
        let client_id: Arc<str> = assigned_id.as_deref().unwrap_or(requested_id).into();
        let login = server.client_login(identity, client_id, Some(remote));
        let principal = login.identity.principal();
        let access = server
            .permissions_of(&login)
            .map_err(|denied| match denied {
                AccessDenied::NoRule => HandshakeError::Rejected(ConnectRejection::NOT_AUTHORIZED),
                AccessDenied::ClientId => reject(
                    ReasonCode::ClientIdentifierNotValid,
                    RefusedCause::NotAuthorized,
                ),
            })?;
        let mut will = connect.will.as_ref();
        if let Some(denied) = will.take_if(|will| !access.may_set_will(&will.topic, will.retain)) {
            // A bridge sets a will below `$SYS` by default, and works without it.
            if !denied.topic.is_reserved() && !connect.bridge {
                return Err(ConnectRejection::NOT_AUTHORIZED.into());
            }
            info!(
                %principal,
                topic = ?Untrusted(denied.topic.as_str()),
                "will ignored: the ACL does not allow its topic"
            );
        }
        let key = server.session_key(&login);
        let undecodable = server.cx.shared::<UndecodableSessions>();
        if undecodable.contains(|| StoredKey::of(&key)) {
            return Err(ConnectRejection::STORE_UNAVAILABLE.into());
        }
        server.claim_ownerless_queue(&login);
        let table_key = server.table_key(&key);
        let old_will = server.sessions.charged_will_bytes(&table_key);
        let is_new = old_will.is_none();
        let has_permission = !access.is_empty();
        let is_full = server.is_full() || server.shared.slots.is_full();
        if is_new && is_full && !(has_permission && self.evict_for(&login.identity)) {
            server.admission.record_refusal(LimitReached::Sessions);
            return Err(ConnectRejection::LIMIT.into());
        }
        let expiry_secs = if is_new && !has_permission {
            // An offline session could not be evicted.
            0
        } else {
            server.grant_expiry(connect, principal)
        };
        // Do not start a session that cannot be persisted. With a full store, existing sessions may
        // still resume and drain their messages.
        let check_store = || match server.sessions.journal().health() {
            _ if expiry_secs == 0 || !server.persists_sessions() => Ok(()),
            StoreHealth::Failing => Err(ConnectRejection::STORE_UNAVAILABLE),
            StoreHealth::Full if is_new => Err(ConnectRejection::LIMIT),
            StoreHealth::Full | StoreHealth::Healthy => Ok(()),
        };
        check_store()?;
        let settings = server.session_settings(&login.identity);
        let is_stored = expiry_secs > 0 && settings.durable;
        let account = settings.budget.account();
        if is_new && expiry_secs > 0 && account.login().is_anonymous() {
            let _batch = server.sessions.journal().atomic_batch();
            server.replace_never_resumed(account);
        }
        let (cost, priority) = Cost::of_connect(will, old_will);
        if !self.make_room(account, cost, priority, is_stored) {
            return Err(ConnectRejection::LIMIT.into());
        }
        if let Some(tls) = &self.tls {
            tls.charge_to(account);
        }
        let mut request = SessionRequest {
            clean_start: connect.clean_start,
            persistent: expiry_secs > 0,
            has_evicted: is_full,
            settings,
            key,
            info: server.connection_info(login, access, Some(remote)),
            table_key,
        };
        request.info.tls.clone_from(&self.tls);
        let mut session_guard = self.acquire(&request).await?;
        let registration = server.register(&session_guard.client_handle);
        let registration = registration.map_err(ConnectRejection::from)?;
        permit.logged_in(has_permission);
        if permit.is_evicted() {
            return Err(ConnectRejection::LIMIT.into());
        }
        if session_guard.took_over {
            server.metrics.takeovers_same.add(1);
        }
        let will = will.map(detached).map(Box::new);
        let token = session_guard.persist(
            DisconnectPolicy {
                expiry_secs,
                will,
                keep_will_stored: false,
            },
            server.routes.has_event_routes(),
        );
        let mut waiter = CommitWaiter::new(server.sessions.journal());
        let committed = poll_fn(|cx| waiter.poll(token, cx));
        let deadline = self.deadline.min(Instant::now() + COMMIT_TIMEOUT);
        if token != JournalToken::COMMITTED && timeout_at(deadline, committed).await.is_err() {
            // The client is rejected. Dropping the guard undoes the changes to the session.
            return Err(ConnectRejection::STORE_UNAVAILABLE.into());
        }
        // A full store commits the token without writing the session.
        check_store()?;
        session_guard.confirm();
        Ok(AcquiredSession {
            session_guard,
            assigned_id,
            registration,
        })
    }

    /// Returns whether `account` has room for `cost`, if necessary after evicting sessions.
    fn make_room(
        &self,
        account: &Account,
        cost: Cost,
        priority: Priority,
        is_stored: bool,
    ) -> bool {
        let journal = &**self.server.sessions.journal();
        let check = || {
            cost.check(
                account,
                is_stored.then_some(journal),
                priority,
                Priority::Essential,
            )
        };
        let _batch = journal.atomic_batch();
        self.server.make_room(account, Claim::Connection, check)
    }

    /// Frees a session for a client with permissions. The sessions of removed and banned logins are
    /// evicted first, then clients without any permission, then absent clients that may give way, and
    /// for a login connected anonymous ones. Returns whether there was such a session.
    fn evict_for(&self, identity: &Identity) -> bool {
        let server = self.server;
        let is_listener_full = server.is_full();
        let frees_a_slot = |session: &Session| {
            let login = session.login();
            !is_listener_full
                || login.is_some_and(|login| login.session_ref.listener == server.name)
        };
        let batch = server.sessions.journal().atomic_batch();
        if server.evict_revoked(frees_a_slot)
            || server.admission.evict_one()
            || server.evict_absent(Resource::Sessions, frees_a_slot)
        {
            return true;
        }
        drop(batch);
        !identity.principal().is_anonymous() && server.sessions.evict_anonymous(frees_a_slot)
    }

    /// Frees a session of the login that has used its share of them, if one of its clients has been
    /// absent for long. Returns whether there was one.
    fn evict_own(&self, request: &SessionRequest) -> bool {
        let server = self.server;
        let principal = request.info.identity.principal();
        let is_own = |session: &Session, must_be_here: bool| {
            session.login().is_some_and(|login| {
                login.identity.principal() == principal
                    && (!must_be_here || login.session_ref.listener == server.name)
            })
        };
        let _batch = server.sessions.journal().atomic_batch();
        // One at this listener helps with the share of the listener as well as that of the total.
        server.evict_absent(Resource::Sessions, |session| is_own(session, true))
            || (server
                .shared
                .slots
                .is_used_up_by(principal, request.settings.principal_limits)
                && server.evict_absent(Resource::Sessions, |session| is_own(session, false)))
    }

    async fn authenticate(
        &mut self,
        stream: &mut Stream,
        connect: &Connect,
        permit: &Permit,
    ) -> Result<Identity, HandshakeError> {
        #[cfg(feature = "scram")]
        if connect.properties.authentication_method.is_some() {
            // The client derives a key, which can take it as long as TLS does.
            let exchange = Box::pin(self.authenticate_scram(stream, connect));
            return permit.exchange_keys(exchange).await;
        }
        let server = self.server;
        let certificate = self.tls.as_deref().and_then(TlsClient::certificate);
        let credentials = Credentials {
            user_name: connect.user_name.as_ref().map(|name| name.as_str()),
            password: connect.password.as_ref().map(|password| password.expose()),
            certificate: certificate.as_ref(),
            from: self.remote,
            client_id: connect.client_id.as_str(),
        };
        let started_at = Instant::now();
        let identity = match auth::choose_proof(&server.config, credentials) {
            Ok(Proof::Identity(identity)) => Ok(identity),
            Ok(Proof::Password(login)) => {
                // Boxed, so that clients without a password do not allocate its state.
                Box::pin(server.log_in(permit, &login, self.client_left(stream))).await
            }
            Err(error) => Err(error),
        };
        server
            .metrics
            .logins
            .observe(started_at.elapsed().as_secs_f64());
        identity.map_err(|error| HandshakeError::Rejected(error.into()))
    }

    async fn acquire(&self, request: &SessionRequest) -> Result<SessionGuard, ConnectRejection> {
        let server = self.server;
        let sessions = &self.server.sessions;
        // A removed user must not keep its replacement from using the client ID.
        let is_abandoned = |session: &Session| {
            let is_known = |identity| server.knows(&server.group_auth, &identity);
            session.access().is_empty()
                || session
                    .login()
                    .is_some_and(|login| !is_known(login.identity))
        };
        let mut acquired = sessions.acquire(request).await;
        if matches!(acquired, Err(AcquireError::OtherPrincipal))
            && !request.key.principal.is_anonymous()
            && sessions.end_offline_if(&request.table_key, is_abandoned)
        {
            acquired = sessions.acquire(request).await;
        }
        if matches!(acquired, Err(AcquireError::Limit(LimitReached::Principal)))
            && self.evict_own(request)
        {
            acquired = sessions.acquire(request).await;
        }
        acquired.map_err(|error| match error {
            AcquireError::OtherPrincipal => {
                server.metrics.takeovers_other.add(1);
                let reason = ReasonCode::ClientIdentifierNotValid;
                ConnectRejection::new(reason, RefusedCause::ClientIdInUse)
            }
            AcquireError::Busy => {
                ConnectRejection::new(ReasonCode::ServerBusy, RefusedCause::Internal)
            }
            AcquireError::Limit(limit) => {
                server.admission.record_refusal(limit);
                if limit == LimitReached::Principal {
                    request
                        .settings
                        .budget
                        .account()
                        .record_refusal(Resource::Sessions);
                }
                ConnectRejection::LIMIT
            }
        })
    }
}

/// Copies a will, so that it does not keep the CONNECT packet's buffer alive.
fn detached(will: &Will) -> Will {
    let mut will = will.clone();
    will.topic = will.topic.detached();
    will.payload = bytes::Bytes::copy_from_slice(&will.payload);
    will.properties.message.detach();
    will
}

/// Generates a client ID: `auto-` followed by 128 random bits in base 62.
fn assigned_client_id() -> String {
    const BASE62: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let mut number: u128 = rand::rng().random();
    let mut id = String::from("auto-");
    for _ in 0..22 {
        id.push(char::from(BASE62[(number % 62) as usize]));
        number /= 62;
    }
    id
}
