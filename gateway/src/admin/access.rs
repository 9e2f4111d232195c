//! Authentication and authorization for the admin API.
//!
//! A caller gets a role from a bearer token, a client certificate or its user ID on the Unix
//! socket. Where none is configured, anonymous callers get states and counters.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use data_encoding::HEXLOWER;
use futures_util::{StreamExt as _, stream};
use serde_json::json;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq as _;
use weida_engine::access::auth::{self, Login, Security};
use weida_engine::config::Secret;
use weida_net::{CertificateRejected, ServerTls, TlsClient};

use super::listener::{ClientInfo, Origin};
use super::pending_actions::PendingActions;
use super::problem::Problem;
use crate::config::{self, Role, current_tokens};
use crate::monitor::GatewayState;

/// How often the caller of a streamed response is authorized again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The principal of a caller without credentials.
const ANONYMOUS: &str = "anonymous";

/// The authenticated caller of a request, as recorded in the audit log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) role: Role,
    /// `token 2`, `certificate` followed by a prefix of its SHA-256, `uid 1000` or `anonymous`.
    pub(crate) principal: String,
    pub(crate) origin: Origin,
}

impl Caller {
    fn anonymous(request: &Request) -> Self {
        Self {
            role: Role::View,
            principal: ANONYMOUS.to_owned(),
            origin: request_origin(request),
        }
    }

    pub(crate) fn is_anonymous(&self) -> bool {
        self.principal == ANONYMOUS
    }

    fn require_role(self, required: Role) -> Result<Self, AccessDenied> {
        let actual = self.role;
        if self.is_anonymous() {
            Err(AccessDenied::NoTokenConfigured)
        } else if actual >= required {
            Ok(self)
        } else {
            Err(AccessDenied::Role { actual, required })
        }
    }

    /// Records an action of this caller in the audit log.
    pub(crate) fn audit(&self, state: &GatewayState, event: &str, mut details: serde_json::Value) {
        if let Some(fields) = details.as_object_mut() {
            fields.insert("from".to_owned(), self.origin.to_string().into());
        }
        state.audit().record(event, &self.to_string(), details);
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.principal, self.role.as_str())
    }
}

/// Access control for the admin API.
#[derive(Debug)]
pub struct AccessControl {
    settings: ArcSwap<AuthSettings>,
    /// Counts wrong tokens. It is not the listeners' instance, so bans never lock out an operator.
    security: Security,
    pending_actions: PendingActions,
    /// The server's TLS certificates.
    certificates: Option<ServerTls>,
    /// User ID of the gateway process.
    uid: u32,
}

#[derive(Debug)]
struct AuthSettings {
    /// Its file is read whenever a caller presents a token.
    token: Option<Secret>,
    /// Whether probes and metrics also require authentication.
    authenticate_probes: bool,
    /// Role of a caller with a client certificate. `None` if client certificates are not requested.
    certificate_role: Option<Role>,
}

impl AuthSettings {
    const fn is_disabled(&self) -> bool {
        self.token.is_none() && self.certificate_role.is_none()
    }

    fn from_config(config: &config::AdminConfig) -> Self {
        Self {
            token: config.token.clone(),
            authenticate_probes: config.metrics_auth,
            certificate_role: config
                .accepts_client_certificates()
                .then_some(config.client_role),
        }
    }
}

impl AccessControl {
    /// Creates the access control for a server that presents `certificates`.
    #[must_use]
    pub fn new(config: &config::AdminConfig, certificates: Option<ServerTls>) -> Arc<Self> {
        Arc::new(Self {
            certificates,
            settings: ArcSwap::from_pointee(AuthSettings::from_config(config)),
            security: Security::default(),
            pending_actions: PendingActions::default(),
            uid: rustix::process::geteuid().as_raw(),
        })
    }

    /// Replaces the tokens and roles, effective from the next request. Streamed responses to
    /// callers that lose their role end within a second.
    pub fn reload(&self, config: &config::AdminConfig) {
        self.settings
            .store(Arc::new(AuthSettings::from_config(config)));
    }

    /// Returns the server's TLS certificates.
    pub(crate) const fn certificates(&self) -> Option<&ServerTls> {
        self.certificates.as_ref()
    }

    /// Returns the mutating requests that are in progress.
    pub(super) const fn pending_actions(&self) -> &PendingActions {
        &self.pending_actions
    }

    /// Requires at least the given role on every route of `router`.
    pub(super) fn guard(
        self: &Arc<Self>,
        state: &Arc<GatewayState>,
        required: Role,
        router: Router<Arc<GatewayState>>,
    ) -> Router<Arc<GatewayState>> {
        self.layer(state, router, move |access, request| {
            access.authorize(request, required).map(Some)
        })
    }

    /// Like [`guard`](Self::guard) for the role `view`, but also admits anonymous callers if no
    /// credentials are configured. The handlers must give those only states and counters.
    pub(super) fn guard_summaries(
        self: &Arc<Self>,
        state: &Arc<GatewayState>,
        router: Router<Arc<GatewayState>>,
    ) -> Router<Arc<GatewayState>> {
        self.layer(state, router, |access, request| {
            access.identify(request).map(Some)
        })
    }

    /// Like [`guard_probes`](Self::guard_probes), but a caller with valid credentials is never
    /// anonymous to the handler.
    pub(super) fn guard_metrics(
        self: &Arc<Self>,
        state: &Arc<GatewayState>,
        router: Router<Arc<GatewayState>>,
    ) -> Router<Arc<GatewayState>> {
        self.layer(state, router, |access, request| {
            match access.authorize(request, Role::View) {
                Err(_) if !access.settings.load().authenticate_probes => Ok(None),
                result => result.map(Some),
            }
        })
    }

    /// Requires authentication on `router` only if `metrics_auth` is set.
    pub(super) fn guard_probes(
        self: &Arc<Self>,
        state: &Arc<GatewayState>,
        router: Router<Arc<GatewayState>>,
    ) -> Router<Arc<GatewayState>> {
        self.layer(state, router, |access, request| {
            if access.settings.load().authenticate_probes {
                return access.authorize(request, Role::View).map(Some);
            }
            Ok(None)
        })
    }

    /// Serves `router` without authentication. Only for static content that is the same for every
    /// gateway.
    pub(super) fn unauthenticated(
        self: &Arc<Self>,
        state: &Arc<GatewayState>,
        router: Router<Arc<GatewayState>>,
    ) -> Router<Arc<GatewayState>> {
        self.layer(state, router, |_, _| Ok(None))
    }

    /// `authorize` returns `None` for a request that needs no authorization.
    fn layer(
        self: &Arc<Self>,
        state: &Arc<GatewayState>,
        router: Router<Arc<GatewayState>>,
        authorize: impl Fn(&Self, &Request) -> Result<Option<Caller>, AccessDenied>
        + Clone
        + Send
        + Sync
        + 'static,
    ) -> Router<Arc<GatewayState>> {
        let access = Arc::clone(self);
        let state = Arc::clone(state);
        // With `route_layer`, unknown paths return 404 even to unauthenticated callers.
        router.route_layer(from_fn(move |request: Request, next: Next| {
            let access = Arc::clone(&access);
            let state = Arc::clone(&state);
            let authorize = authorize.clone();
            async move {
                let caller = match authorize(&access, &request) {
                    Ok(Some(caller)) => caller,
                    Ok(None) => {
                        return access.run(Caller::anonymous(&request), request, next).await;
                    }
                    Err(rejection) => {
                        let rejection = access.throttle(rejection, &request);
                        let method = request.method().as_str();
                        let path = request.uri().path();
                        rejection.audit(&state, &request_origin(&request), method, path);
                        return rejection.problem().into_response();
                    }
                };
                if client_info(&request).is_some_and(|client| !client.mark_authorized()) {
                    return Problem::busy("too many connections are open").into_response();
                }
                let (head, body) = request.into_parts();
                let request = Request::from_parts(head.clone(), body);
                let response = access.run(caller, request, next).await;
                end_when_denied(response, move || {
                    authorize(&access, &Request::from_parts(head.clone(), Body::empty())).is_err()
                })
            }
        }))
    }

    /// Handles an authorized request.
    pub(crate) async fn run(&self, caller: Caller, mut request: Request, next: Next) -> Response {
        let client = client_info(&request).cloned();
        let mark_received = || client.iter().for_each(ClientInfo::mark_request_received);
        // Read-only requests and callers change nothing, so their body is not read.
        let is_read_only =
            PendingActions::is_read_only(request.method()) || caller.role == Role::View;
        request.extensions_mut().insert(caller);
        if is_read_only {
            mark_received();
            return next.run(request).await;
        }
        self.pending_actions.run(request, next, mark_received).await
    }

    /// Turns the rejection of a caller that keeps trying new tokens into 429. A valid token is
    /// never throttled, so its length is the defence against guessing.
    fn throttle(&self, rejection: AccessDenied, request: &Request) -> AccessDenied {
        if rejection != AccessDenied::WrongToken {
            return rejection;
        }
        let Some(token) = request.headers().get(header::AUTHORIZATION) else {
            return rejection;
        };
        let login = Login {
            client: auth::ClientInfo {
                address: request_origin(request).ip(),
                ..auth::ClientInfo::default()
            },
            password: token.as_bytes(),
            ..Login::default()
        };
        if self.security.is_throttled(&login) {
            return AccessDenied::Throttled;
        }
        self.security.record_failure(&login);
        rejection
    }

    fn authorize(&self, request: &Request, required: Role) -> Result<Caller, AccessDenied> {
        let caller = self.identify(request)?;
        let is_local = matches!(caller.origin, Origin::Local { .. });
        match caller.require_role(required) {
            Err(_role) if is_local && self.settings.load().token.is_none() => {
                Err(AccessDenied::NoTokenConfigured)
            }
            result => result,
        }
    }

    /// Returns the caller of a request, who is anonymous only if no credentials are configured.
    fn identify(&self, request: &Request) -> Result<Caller, AccessDenied> {
        let origin = request_origin(request);
        let settings = self.settings.load();
        let tls = client_info(request).and_then(|client| client.tls.get());
        // The certificate may have expired or been revoked since the handshake.
        if let Some(tls) = tls {
            tls.verify().map_err(AccessDenied::Certificate)?;
        }
        // On the Unix socket, root and the gateway's own user are admins. Other users may read, and
        // need a token for more.
        let tokenless_principal = match origin {
            Origin::Local { uid } => {
                let principal = format!("uid {uid}");
                if uid == self.uid || uid == 0 {
                    let role = Role::Admin;
                    return Ok(Caller {
                        role,
                        principal,
                        origin,
                    });
                }
                Some(principal)
            }
            Origin::Net(_) => {
                let has_token = request.headers().contains_key(header::AUTHORIZATION);
                if let Some((role, digest)) = settings
                    .certificate_role
                    .zip(tls.and_then(TlsClient::digest))
                    && !has_token
                {
                    // A browser presents the certificate for requests from any site (CSRF).
                    if !PendingActions::is_read_only(request.method())
                        && is_cross_site(request, "https://")
                    {
                        return Err(AccessDenied::CrossSite);
                    }
                    let principal = format!("certificate {}", HEXLOWER.encode(&digest[..8]));
                    return Ok(Caller {
                        role,
                        principal,
                        origin,
                    });
                }
                let anonymous = settings.is_disabled().then(|| ANONYMOUS.to_owned());
                if anonymous.is_some() && has_domain_host(request) {
                    return Err(AccessDenied::DomainHost);
                }
                anonymous
            }
        };
        let mut presented = request.headers().get_all(header::AUTHORIZATION).iter();
        let first = presented.next();
        let second = presented.next();
        let (role, principal) = match tokenless_principal {
            // If no tokens are configured, a presented one is ignored.
            Some(principal) if first.is_none() || settings.token.is_none() => {
                (Role::View, principal)
            }
            _ if first.is_none() => return Err(AccessDenied::TokenRequired),
            _ if second.is_some() => return Err(AccessDenied::WrongToken),
            _ => {
                let Some((number, role)) = first.and_then(|value| settings.role(value)) else {
                    return Err(AccessDenied::WrongToken);
                };
                (role, format!("token {number}"))
            }
        };
        Ok(Caller {
            role,
            principal,
            origin,
        })
    }
}

impl AuthSettings {
    /// Returns the 1-based number and the role of the token in an `Authorization` header. Digests
    /// are compared in constant time.
    fn role(&self, value: &HeaderValue) -> Option<(usize, Role)> {
        let token = value.to_str().ok()?.strip_prefix("Bearer ")?;
        let presented: [u8; 32] = Sha256::digest(token).into();
        let tokens = current_tokens(self.token.as_ref()?);
        let mut found = None;
        for (index, (role, digest)) in tokens.iter().enumerate() {
            if presented.ct_eq(digest).into() {
                found = Some((index + 1, *role));
            }
        }
        found
    }
}

/// Returns whether the `Host` header is a public domain name. With DNS rebinding, a page of that
/// domain could read everything that needs no token.
fn has_domain_host(request: &Request) -> bool {
    let host = request.headers().get(header::HOST);
    let Some(host) = host.and_then(|value| value.to_str().ok()) else {
        return false;
    };
    let (name, port) = host.rsplit_once(':').unwrap_or((host, ""));
    let name = if port.bytes().all(|byte| byte.is_ascii_digit()) {
        name
    } else {
        host
    };
    let is_address = name.starts_with('[') || name.parse::<std::net::Ipv4Addr>().is_ok();
    name.contains('.') && !is_address && !name.ends_with(".localhost")
}

/// Returns whether a browser sent the request for a page of another origin.
fn is_cross_site(request: &Request, scheme: &str) -> bool {
    let header = |name: HeaderName| {
        let value = request.headers().get(name)?;
        Some(value.to_str().unwrap_or_default())
    };
    let site = header(HeaderName::from_static("sec-fetch-site"));
    let host = header(header::HOST).unwrap_or_default();
    let origin = header(header::ORIGIN);
    site.is_some_and(|site| !matches!(site, "same-origin" | "none"))
        || origin.is_some_and(|origin| origin.strip_prefix(scheme) != Some(host))
}

/// Makes a streamed response fail as soon as `is_denied` returns `true`.
fn end_when_denied(response: Response, is_denied: impl Fn() -> bool + Send + 'static) -> Response {
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    let denied = stream::once(async move {
        tokio::time::sleep(RECHECK_INTERVAL).await;
        while !is_denied() {
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
        Some(Err(axum::Error::new("the caller is no longer authorized")))
    });
    response.map(|body| {
        // `None` marks the end of the body.
        let chunks = body
            .into_data_stream()
            .map(Some)
            .chain(stream::iter([None]));
        let items = stream::select(chunks, denied);
        Body::from_stream(items.scan((), |(), item| std::future::ready(item)))
    })
}

fn client_info(request: &Request) -> Option<&ClientInfo> {
    let ConnectInfo(client) = request.extensions().get()?;
    Some(client)
}

fn request_origin(request: &Request) -> Origin {
    client_info(request).map_or(Origin::Local { uid: u32::MAX }, |client| client.origin)
}

/// The reason a request is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AccessDenied {
    TokenRequired,
    WrongToken,
    Certificate(CertificateRejected),
    /// The request needs a token, but none is configured.
    NoTokenConfigured,
    /// No token is configured and the `Host` header suggests DNS rebinding.
    DomainHost,
    /// A cross-site request that authenticates with the browser's client certificate.
    CrossSite,
    Throttled,
    Role {
        actual: Role,
        required: Role,
    },
}

impl AccessDenied {
    fn problem(self) -> Problem {
        match self {
            Self::TokenRequired | Self::WrongToken => {
                Problem::new(StatusCode::UNAUTHORIZED, "unauthorized", "token required")
            }
            Self::Certificate(reason) => Problem::forbidden(reason.to_string()),
            Self::NoTokenConfigured => Problem::forbidden(
                "no admin token is configured, so this request is only allowed over the Unix \
                 socket: run the command as the gateway's user and without --url, or set \
                 `admin.token_file`",
            ),
            Self::DomainHost => Problem::forbidden(
                "no admin token is configured, so the Host header must be an IP address or \
                 `localhost`",
            ),
            Self::CrossSite => Problem::forbidden(
                "cross-site requests cannot authenticate with a client certificate",
            ),
            Self::Throttled => Problem::new(
                StatusCode::TOO_MANY_REQUESTS,
                "rate_limited",
                "too many invalid tokens",
            ),
            Self::Role { actual, required } => Problem::forbidden(format!(
                "this request requires the role `{}`, but your role is `{}`",
                required.as_str(),
                actual.as_str()
            )),
        }
    }

    /// Records the rejection in the audit log, unless the request merely lacked credentials.
    fn audit(self, state: &GatewayState, origin: &Origin, method: &str, path: &str) {
        let reason = match self {
            Self::TokenRequired | Self::NoTokenConfigured | Self::DomainHost => return,
            Self::WrongToken => "wrong token",
            Self::Certificate(_) => "invalid certificate",
            Self::CrossSite => "cross-site request",
            Self::Throttled => "too many invalid tokens",
            Self::Role { .. } => "role",
        };
        let details =
            json!({ "from": origin.to_string(), "why": reason, "method": method, "path": path });
        state
            .audit()
            .record_rejection(None, "unauthenticated", details);
    }
}

#[cfg(test)]
mod tests;
