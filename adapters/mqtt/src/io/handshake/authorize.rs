//! Authenticates and authorizes a CONNECT, and acquires its session.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use rand::Rng;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::info;
use weida_bridge::{SessionKey, Untrusted};

use super::super::handler::PublishHandlerFactory;
use super::super::rejection::ConnectRejection;
use super::super::stream::Stream;
use super::Handshake;
use super::transport::HandshakeSlot;
use crate::acl::{AccessDenied, Permissions};
use crate::auth::{self, AuthError, ClientAddr, ClientIdentity, Credentials};
use crate::codec::{Connect, ReasonCode, Will};
use crate::metrics::RejectionCause;
use crate::session::{
    AcquireError, CommitWaiter, DisconnectPolicy, JournalToken, SessionGuard, SessionRequest,
    StoreHealth,
};

/// How long CONNACK waits for the store to commit the session.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A session that has been acquired for a client but is not being served yet.
pub(super) struct AcquiredSession {
    pub(super) session_guard: SessionGuard,
    pub(super) assigned_id: Option<String>,
}

impl<I: PublishHandlerFactory> Handshake<'_, I> {
    /// Decides whether a CONNECT gets a session. The order of the checks reveals as little as
    /// possible to unauthenticated clients.
    pub(super) async fn admit(
        &mut self,
        stream: &mut Stream,
        remote: ClientAddr,
        connect: &Connect,
        stop: &CancellationToken,
        slot: &mut HandshakeSlot,
    ) -> Result<AcquiredSession, Option<ConnectRejection>> {
        let server = self.server;
        let reject = |reason, cause| Some(ConnectRejection { reason, cause });
        if stop.is_cancelled() {
            return Err(reject(
                ReasonCode::ServerUnavailable,
                RejectionCause::Draining,
            ));
        }
        let user = connect.user_name.as_ref().map(|name| name.as_str());
        if user.is_some_and(|user| user.len() > 128)
            || connect
                .password
                .as_ref()
                .is_some_and(|password| password.expose().len() > 512)
        {
            return Err(Some(ConnectRejection::BAD_CREDENTIALS));
        }
        let requested_id = connect.client_id.as_str();
        let now = Instant::now();
        if !server.limiter.may_log_in(remote.ip(), user, now)
            || server
                .limiter
                .is_client_id_banned(remote.ip(), requested_id, now)
        {
            return Err(Some(ConnectRejection::BANNED));
        }
        let identity = self
            .authenticate(stream, remote, connect, user, slot)
            .await?;
        if requested_id.len() > server.mqtt().max_client_id_bytes.get() {
            return Err(reject(
                ReasonCode::ClientIdentifierNotValid,
                RejectionCause::NameTooLong,
            ));
        }
        let assigned_id = requested_id.is_empty().then(assigned_client_id);
        let client_id: Arc<str> = assigned_id.as_deref().unwrap_or(requested_id).into();
        let tenant = server.config.tenant();
        let access = Permissions::resolve(&server.acl, &server.name, tenant, &identity, &client_id)
            .map_err(|denied| match denied {
                AccessDenied::NoRule => Some(ConnectRejection::NOT_AUTHORIZED),
                AccessDenied::ClientId => reject(
                    ReasonCode::ClientIdentifierNotValid,
                    RejectionCause::NotAuthorized,
                ),
            })?;
        let mut will = connect.will.as_ref();
        if let Some(denied) = will.take_if(|will| !access.may_set_will(&will.topic, will.retain)) {
            // A bridge sets a will below `$SYS` by default, and works without it.
            if !denied.topic.is_reserved() && !connect.bridge {
                return Err(Some(ConnectRejection::NOT_AUTHORIZED));
            }
            info!(
                principal = %identity.principal,
                topic = ?Untrusted(denied.topic.as_str()),
                "will ignored: the ACL does not allow its topic"
            );
        }
        let key = server.table_key(&identity.principal, &client_id);
        if !server.sessions.contains(&key) && server.is_full() {
            return Err(Some(ConnectRejection::LIMIT));
        }
        let expiry_secs =
            server.session_expiry(server.requested_expiry(connect), &identity.principal);
        if expiry_secs > 0 && server.persists_sessions() {
            // Do not start a session that cannot be persisted. With a full store, existing sessions
            // may still resume and drain their messages.
            match server.sessions.journal().health() {
                StoreHealth::Failing => {
                    return Err(Some(ConnectRejection::STORE_UNAVAILABLE));
                }
                StoreHealth::Full if !server.sessions.contains(&key) => {
                    return Err(Some(ConnectRejection::LIMIT));
                }
                StoreHealth::Full | StoreHealth::Healthy => {}
            }
        }
        let request = SessionRequest {
            clean_start: connect.clean_start,
            persistent: expiry_secs > 0,
            settings: server.session_settings(&identity.principal),
            key: SessionKey::new(
                Arc::clone(&server.group),
                identity.principal.clone(),
                client_id,
            ),
            info: server.connection_info(identity, access, &key.client_id, Some(remote)),
            table_key: key,
        };
        let session_guard = server.sessions.acquire(&request).await;
        let mut session_guard = session_guard
            .map_err(|error| Some(self.acquire_rejection(error, remote, requested_id)))?;
        if session_guard.took_over {
            server.metrics.takeovers_same.add(1);
        }
        let token = session_guard.persist(DisconnectPolicy {
            expiry_secs,
            will: will.map(detached).map(Box::new),
            keep_will_stored: false,
        });
        let mut waiter = CommitWaiter::new(server.sessions.journal());
        let committed = poll_fn(|cx| waiter.poll(token, cx));
        let deadline = self.deadline.min(Instant::now() + COMMIT_TIMEOUT);
        if token != JournalToken::COMMITTED && timeout_at(deadline, committed).await.is_err() {
            // The client is rejected. Dropping the guard undoes the changes to the session.
            return Err(Some(ConnectRejection::STORE_UNAVAILABLE));
        }
        session_guard.confirm();
        Ok(AcquiredSession {
            session_guard,
            assigned_id,
        })
    }

    #[cfg_attr(
        not(feature = "scram"),
        expect(
            clippy::needless_pass_by_ref_mut,
            unused_variables,
            reason = "only SCRAM exchanges further packets"
        )
    )]
    async fn authenticate(
        &mut self,
        stream: &mut Stream,
        remote: ClientAddr,
        connect: &Connect,
        user: Option<&str>,
        slot: &mut HandshakeSlot,
    ) -> Result<ClientIdentity, Option<ConnectRejection>> {
        #[cfg(feature = "scram")]
        if connect.properties.authentication_method.is_some() {
            return Box::pin(self.authenticate_scram(stream, remote, connect, slot)).await;
        }
        let certificate = stream.certificate();
        let login = Credentials {
            user_name: user,
            password: connect.password.as_ref().map(|password| password.expose()),
            certificate: certificate.as_ref(),
            from: remote,
        };
        let check = auth::authenticate(
            &self.server.config.common.auth,
            login,
            self.server.passwords.as_ref(),
        );
        let started_at = Instant::now();
        let identity = check.await;
        self.server
            .metrics
            .logins
            .observe(started_at.elapsed().as_secs_f64());
        identity.map_err(|denied| match denied {
            AuthError::Busy => Some(ConnectRejection {
                reason: ReasonCode::ServerBusy,
                cause: RejectionCause::RateLimited,
            }),
            AuthError::NotAuthenticated => {
                self.server
                    .limiter
                    .login_failed(remote.ip(), user, Instant::now());
                Some(ConnectRejection::BAD_CREDENTIALS)
            }
        })
    }

    fn acquire_rejection(
        &self,
        error: AcquireError,
        remote: ClientAddr,
        requested_id: &str,
    ) -> ConnectRejection {
        match error {
            AcquireError::OtherPrincipal => {
                self.server.metrics.takeovers_other.add(1);
                ConnectRejection {
                    reason: ReasonCode::ClientIdentifierNotValid,
                    cause: RejectionCause::ClientIdInUse,
                }
            }
            AcquireError::Flapping => {
                self.server
                    .limiter
                    .ban_client_id(remote.ip(), requested_id, Instant::now());
                ConnectRejection::BANNED
            }
            AcquireError::Busy => ConnectRejection {
                reason: ReasonCode::ServerBusy,
                cause: RejectionCause::Internal,
            },
            AcquireError::Limit => ConnectRejection::LIMIT,
        }
    }
}

/// Copies a will, so that it does not keep the CONNECT packet's buffer alive.
fn detached(will: &Will) -> Will {
    let mut will = will.clone();
    will.topic = will.topic.detached();
    will.payload = bytes::Bytes::copy_from_slice(&will.payload);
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
