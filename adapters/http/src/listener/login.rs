//! Authenticates requests.
//!
//! A connection keeps its login while its requests have the same `Authorization` field, so that a
//! password is checked once. A revocation closes the connection.

use std::sync::{Arc, Weak};

use data_encoding::BASE64;
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, StatusCode};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::debug;
use weida_engine::access::acl::{AclClient, Permissions};
use weida_engine::access::auth::{
    ClientInfo, Identity, Login, LoginError, Registration, Revocation,
};
use weida_engine::adapter::clients::{
    Activity, Client, ClientLoad, ClientRegistration, Sent, SentCounter,
};
use weida_engine::config::AuthMethod;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{Principal, Reason, Rejection, SessionRef, remedy};

use super::connection::Connection;
use super::server::{SessionSlot, Settings};
use crate::routes::source::response::{self, Response};
use crate::routes::topic::Filter;

const NO_CREDENTIALS: Reason =
    Reason::advised("the request has no credentials", remedy::ACCEPT_CREDENTIALS);

/// Returns the user name and the password of `Basic` (RFC 7617), or an empty name and the token of
/// `Bearer` (RFC 6750).
pub(crate) fn parse_credentials(field: &HeaderValue) -> Option<(String, Vec<u8>)> {
    let (scheme, value) = field.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some((String::new(), value.trim().into()));
    }
    let encoded = scheme
        .eq_ignore_ascii_case("basic")
        .then_some(value.trim())?;
    let decoded = BASE64.decode(encoded.as_bytes()).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    let user = str::from_utf8(&decoded[..colon]).ok()?;
    Some((user.to_owned(), decoded[colon + 1..].to_vec()))
}

/// A client that has logged in and may publish somewhere.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) permissions: Permissions<Filter>,
    pub(super) client: Arc<HttpClient>,
    pub(super) slot: SessionSlot,
    /// The field and the configuration that the login is valid for.
    authorization: Option<Box<[u8]>>,
    settings: Weak<Settings>,
    _guards: SessionGuards,
}

struct SessionGuards {
    _revocation: Registration,
    _listing: ClientRegistration,
}

impl std::fmt::Debug for SessionGuards {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SessionGuards").finish_non_exhaustive()
    }
}

/// A session as the admin API sees it.
#[derive(Debug)]
pub(super) struct HttpClient {
    pub(super) reference: Arc<SessionRef>,
    activity: Activity,
    pub(super) sent: SentCounter,
    revoked: CancellationToken,
}

impl Client for HttpClient {
    fn session_ref(&self) -> &SessionRef {
        &self.reference
    }

    fn activity(&self) -> &Activity {
        &self.activity
    }

    fn sent(&self) -> Sent {
        self.sent.get()
    }

    fn load(&self) -> ClientLoad {
        ClientLoad::default()
    }

    fn disconnect(&self) {
        self.revoked.cancel();
    }
}

/// The reason why a request has no session.
#[derive(Debug, Clone, Copy, thiserror::Error)]
enum LoginFailure {
    #[error(transparent)]
    Login(#[from] LoginError),
    #[error(transparent)]
    Revoked(#[from] Revocation),
    /// Many clients send their credentials only after a 401 response.
    #[error("the request has no credentials")]
    NoCredentials,
    #[error("no ACL rule allows this client to publish")]
    NoPermission,
    #[error("the listener has too many connections")]
    Full,
}

impl Connection {
    /// Returns the session for a request with these fields, or the response that rejects it.
    pub(super) async fn log_in(
        &self,
        settings: &Arc<Settings>,
        fields: &HeaderMap,
    ) -> Result<Arc<Session>, Box<Response>> {
        let field = fields.get(AUTHORIZATION);
        let authorization = field.map(HeaderValue::as_bytes);
        // A failed login closes the connection, so the timing of this comparison reveals nothing.
        let is_same = |session: &Arc<Session>| {
            session.authorization.as_deref() == authorization
                && session.settings.as_ptr() == Arc::as_ptr(settings)
        };
        let previous = self.session.lock().take().filter(is_same);
        let session = match previous {
            Some(session) => session,
            None => Box::pin(self.open_session(settings, field)).await?,
        };
        session.client.activity.touch(Instant::now());
        *self.session.lock() = Some(Arc::clone(&session));
        Ok(session)
    }

    async fn open_session(
        &self,
        settings: &Arc<Settings>,
        field: Option<&HeaderValue>,
    ) -> Result<Arc<Session>, Box<Response>> {
        let credentials = field.map(parse_credentials);
        let user = credentials.iter().flatten().next().map(|(user, _)| &**user);
        let identity = self.authenticate(settings, credentials.as_ref()).await;
        let identity = identity.map_err(|failure| self.reject(settings, failure, user, None))?;
        self.authorize(settings, &identity, field)
            .map_err(|failure| self.reject(settings, failure, None, Some(identity.principal())))
    }

    fn client_info(&self) -> ClientInfo<'_> {
        ClientInfo {
            listener: &self.listener.name,
            address: Some(self.address.ip()),
            client_id: None,
        }
    }

    /// Uses the first method for which the request has credentials. `credentials` is `Some(None)`
    /// for a malformed field.
    async fn authenticate(
        &self,
        settings: &Settings,
        credentials: Option<&Option<(String, Vec<u8>)>>,
    ) -> Result<Identity, LoginFailure> {
        let config = &settings.config;
        for method in &config.auth {
            if let Some(credentials) = credentials
                && method.uses_password()
            {
                let malformed = LoginError::Denied("`Authorization` is not Basic or Bearer");
                let (user, password) = credentials.as_ref().ok_or(malformed)?;
                let login = Login {
                    client: self.client_info(),
                    methods: &config.auth,
                    user,
                    password,
                };
                let login = self.listener.process.security.login(&login);
                return Ok(self.permit.check(login, self.socket.input_closed()).await?);
            }
            if *method == AuthMethod::ClientCert
                && let Some(certificate) = self.tls.as_ref().and_then(|tls| tls.certificate())
            {
                return Ok(certificate.identity());
            }
            if *method == AuthMethod::Anonymous {
                return Ok(Identity::anonymous());
            }
        }
        Err(LoginFailure::NoCredentials)
    }

    fn authorize(
        &self,
        settings: &Arc<Settings>,
        identity: &Identity,
        field: Option<&HeaderValue>,
    ) -> Result<Arc<Session>, LoginFailure> {
        let listener = &self.listener;
        let revoked = self.revoked.clone();
        let close = move |_| revoked.cancel();
        let revocation = listener
            .process
            .security
            .register(identity, self.client_info(), close)?;
        let client = AclClient {
            listener: &listener.name,
            identity,
            client_id: None,
        };
        let permissions = Permissions::resolve(&settings.acl, &client).unwrap_or_default();
        if permissions.publish.allow.is_empty() {
            let may_log_in = settings.config.auth.iter().any(AuthMethod::uses_password);
            return Err(if may_log_in && identity.principal().is_anonymous() {
                LoginFailure::NoCredentials
            } else {
                LoginFailure::NoPermission
            });
        }
        let slot = listener.open_session(identity.principal());
        let slot = slot.ok_or(LoginFailure::Full)?;
        if let Some(tls) = &self.tls {
            tls.charge_to(slot.account());
        }
        self.permit.logged_in(true);
        let client = Arc::new(HttpClient {
            reference: Arc::new(SessionRef {
                adapter: "http",
                listener: Arc::clone(&listener.name),
                principal: Some(identity.principal().clone()),
                claims: Some(identity.shared_claims()),
                client_id: Arc::default(),
                address: Some(self.address.to_string()),
            }),
            activity: Activity::new(Instant::now()),
            sent: SentCounter::default(),
            revoked: self.revoked.clone(),
        });
        let listed: Arc<HttpClient> = Arc::clone(&client);
        Ok(Arc::new(Session {
            permissions,
            client,
            authorization: field.map(|field| field.as_bytes().into()),
            settings: Arc::downgrade(settings),
            slot,
            _guards: SessionGuards {
                _revocation: revocation,
                _listing: listener.process.client_registry.register(listed),
            },
        }))
    }

    /// Records a failed login. The response does not say whether the user exists.
    fn reject(
        &self,
        settings: &Settings,
        failure: LoginFailure,
        user: Option<&str>,
        principal: Option<&Principal>,
    ) -> Box<Response> {
        use LoginFailure::{Full, Login, NoCredentials, NoPermission, Revoked};
        let (status, cause, text) = match failure {
            Login(LoginError::Banned) | Revoked(Revocation::Banned) => (
                StatusCode::FORBIDDEN,
                RefusedCause::Banned,
                "this client is banned",
            ),
            NoCredentials | Login(LoginError::Denied(_)) | Revoked(_) => (
                StatusCode::UNAUTHORIZED,
                RefusedCause::NotAuthenticated,
                "the credentials are missing or not valid",
            ),
            Login(LoginError::Throttled) => (
                StatusCode::TOO_MANY_REQUESTS,
                RefusedCause::RateLimited,
                "too many failed logins; try again later",
            ),
            NoPermission => (
                StatusCode::FORBIDDEN,
                RefusedCause::NotAuthorized,
                "no ACL rule allows this client to publish",
            ),
            Login(LoginError::Unavailable(_)) | Full => (
                StatusCode::SERVICE_UNAVAILABLE,
                RefusedCause::Limit,
                "the listener cannot accept this client now; try again",
            ),
        };
        let listener = &self.listener;
        debug!(listener = %listener.name, address = %self.address, %failure, "login failed");
        listener.record_rejection(&Rejection {
            principal: principal.map(Principal::to_string),
            user: user.filter(|user| !user.is_empty()).map(str::to_owned),
            address: Some(self.address.to_string()),
            response: Some(status.to_string()),
            reason: match failure {
                Login(error) => Some(error.to_reason()),
                NoCredentials => Some(NO_CREDENTIALS),
                Revoked(_) | NoPermission | Full => None,
            },
            ..Rejection::new(&listener.name, RefusedOp::Connect, cause.as_str())
        });
        let mut response = response::closing(response::text(status, text));
        if status == StatusCode::UNAUTHORIZED {
            let methods = settings.config.auth.iter();
            for method in methods.filter(|method| method.uses_password()) {
                let challenge = HeaderValue::from_static(match method {
                    AuthMethod::Jwt => r#"Bearer realm="weida-gateway""#,
                    _ => r#"Basic realm="weida-gateway", charset="UTF-8""#,
                });
                response.headers_mut().append(WWW_AUTHENTICATE, challenge);
            }
        }
        Box::new(response)
    }
}
