//! Authenticates requests.
//!
//! A connection keeps its login while its requests have the same `Authorization` field, so that a
//! password is checked once. A revocation closes the connection.

use std::sync::Arc;

use data_encoding::BASE64;
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, StatusCode};
use tokio::time::Instant;
use weida_engine::access::acl::{AclClient, Permissions};
use weida_engine::access::auth::{ClientInfo, Identity, Login, LoginError};
use weida_engine::adapter::clients::{Activity, SentCounter};
use weida_engine::adapter::refusal::{ConnectRefusal, RefusedClient};
use weida_engine::config::AuthMethod;
use weida_engine::metrics::RefusedCause;
use weida_engine::{Principal, Reason, SessionRef, remedy};
use weida_net::TlsClient;
use weida_net::accept::Entrance as _;

use super::connection::Connection;
use super::server::Settings;
use super::session::{HttpClient, Session, SessionGuards};
use crate::routes::source::response::{self, Response};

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

/// The reason why a request has no session.
#[derive(Debug, Clone, Copy)]
enum LoginFailure {
    Login(LoginError),
    /// Many clients send their credentials only after a 401 response.
    NoCredentials,
    /// No ACL rule allows the client to publish.
    NoPermission,
    /// The listener or the login has too many connections.
    Full,
}

impl From<LoginError> for LoginFailure {
    fn from(error: LoginError) -> Self {
        Self::Login(error)
    }
}

impl From<LoginFailure> for ConnectRefusal {
    fn from(failure: LoginFailure) -> Self {
        match failure {
            LoginFailure::Login(error) => error.into(),
            LoginFailure::NoCredentials => {
                Self::new(RefusedCause::NotAuthenticated, NO_CREDENTIALS)
            }
            LoginFailure::NoPermission => RefusedCause::NotAuthorized.into(),
            LoginFailure::Full => RefusedCause::Limit.into(),
        }
    }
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
                let closed = self.socket.input_closed();
                return Ok(self.listener.log_in(&self.permit, &login, closed).await?);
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
            .register(identity, self.client_info(), close)
            .map_err(LoginError::from)?;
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
        use LoginFailure::{Full, Login, NoCredentials, NoPermission};
        let (status, text) = match failure {
            Login(LoginError::Banned) => (StatusCode::FORBIDDEN, "this client is banned"),
            NoCredentials | Login(LoginError::Denied(_)) => (
                StatusCode::UNAUTHORIZED,
                "the credentials are missing or not valid",
            ),
            Login(LoginError::Throttled) => (
                StatusCode::TOO_MANY_REQUESTS,
                "too many failed logins; try again later",
            ),
            NoPermission => (
                StatusCode::FORBIDDEN,
                "no ACL rule allows this client to publish",
            ),
            Login(LoginError::Unavailable(_)) | Full => (
                StatusCode::SERVICE_UNAVAILABLE,
                "the listener cannot accept this client now; try again",
            ),
        };
        let client = RefusedClient {
            principal,
            user: user.filter(|user| !user.is_empty()),
            certificate: self.tls.as_ref().and_then(TlsClient::logged_certificate),
            response: Some(status.to_string()),
            ..RefusedClient::at(self.address)
        };
        self.listener.refuse(failure, client);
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
