//! Authentication and authorization for the admin API.
//!
//! A caller gets a role from a bearer token, a client certificate or its user ID on the Unix
//! socket. Anonymous callers can at most read.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use axum::Router;
use axum::extract::{ConnectInfo, Request};
use axum::http::uri::Authority;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::IntoResponse;
use data_encoding::HEXLOWER;
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::time::Instant;
use weida_net::ServerTls;

use super::auth_throttle::{AuthThrottle, ThrottleKey};
use super::listener::{ClientInfo, Origin};
use super::pending_actions::PendingActions;
use super::problem::Problem;
use crate::config::{self, Role, TokenLine, parse_tokens};
use crate::topology::state::GatewayState;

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
            principal: "anonymous".to_owned(),
            origin: request_origin(request),
        }
    }

    fn require_role(self, required: Role) -> Result<Self, AccessDenied> {
        let actual = self.role;
        match actual >= required {
            true => Ok(self),
            false => Err(AccessDenied::Role { actual, required }),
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
    throttle: AuthThrottle,
    pending_actions: PendingActions,
    /// The server's TLS certificates.
    certificates: Option<ServerTls>,
    /// User ID of the gateway process.
    uid: u32,
    /// Set by [`Self::allow_local_dashboard`].
    local_dashboard: AtomicBool,
}

#[derive(Debug)]
struct AuthSettings {
    tokens: Vec<TokenLine>,
    /// Whether probes and metrics also require authentication.
    authenticate_probes: bool,
    /// Role of a caller with a client certificate. `None` if client certificates are not requested.
    certificate_role: Option<Role>,
}

impl AuthSettings {
    fn from_config(config: &config::AdminConfig) -> Self {
        let tokens = config.token.as_ref().map(parse_tokens);
        Self {
            // Configuration validation has already rejected a malformed token file.
            tokens: tokens.and_then(Result::ok).unwrap_or_default(),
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
            throttle: AuthThrottle::default(),
            pending_actions: PendingActions::default(),
            uid: rustix::process::geteuid().as_raw(),
            local_dashboard: AtomicBool::new(false),
        })
    }

    /// Lets a dashboard opened on this machine perform operator actions without a token. Only
    /// `quickstart --demo` calls this.
    ///
    /// Has no effect while a token or client certificates are configured.
    #[cfg(any(test, feature = "demo"))]
    pub(crate) fn allow_local_dashboard(&self) {
        self.local_dashboard.store(true, Ordering::Relaxed);
    }

    /// Replaces the tokens and roles, effective from the next request.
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
            access.authorize(request, required, Instant::now())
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
                return access.authorize(request, Role::View, Instant::now());
            }
            Ok(Caller::anonymous(request))
        })
    }

    /// Serves `router` without authentication. Only for static content that is the same for every
    /// gateway.
    pub(super) fn unauthenticated(
        self: &Arc<Self>,
        state: &Arc<GatewayState>,
        router: Router<Arc<GatewayState>>,
    ) -> Router<Arc<GatewayState>> {
        self.layer(state, router, |_, request| Ok(Caller::anonymous(request)))
    }

    fn layer(
        self: &Arc<Self>,
        state: &Arc<GatewayState>,
        router: Router<Arc<GatewayState>>,
        authorize: impl Fn(&Self, &Request) -> Result<Caller, AccessDenied>
        + Clone
        + Send
        + Sync
        + 'static,
    ) -> Router<Arc<GatewayState>> {
        let (access, state) = (Arc::clone(self), Arc::clone(state));
        // With `route_layer`, unknown paths return 404 even to unauthenticated callers.
        router.route_layer(from_fn(move |mut request: Request, next: Next| {
            let result = authorize(&access, &request);
            let (access, state) = (Arc::clone(&access), Arc::clone(&state));
            async move {
                match result {
                    Ok(caller) => {
                        let role = caller.role;
                        let client = request
                            .extensions()
                            .get::<ConnectInfo<ClientInfo>>()
                            .cloned();
                        let mark_received = || {
                            if let Some(ConnectInfo(client)) = &client {
                                client.mark_request_received();
                            }
                        };
                        request.extensions_mut().insert(caller);
                        // Read-only requests and callers change nothing, so their body is not read.
                        if PendingActions::is_read_only(request.method()) || role == Role::View {
                            mark_received();
                            return next.run(request).await;
                        }
                        access
                            .pending_actions
                            .run(request, next, mark_received)
                            .await
                    }
                    Err(rejection) => {
                        let (method, path) = (request.method().as_str(), request.uri().path());
                        rejection.audit(&state, &request_origin(&request), method, path);
                        rejection.problem().into_response()
                    }
                }
            }
        }))
    }

    fn authorize(
        &self,
        request: &Request,
        required: Role,
        now: Instant,
    ) -> Result<Caller, AccessDenied> {
        let origin = request_origin(request);
        let settings = self.settings.load();
        // On the Unix socket, root and the gateway's own user are admins. Other users may read, and
        // need a token for more.
        let (throttle_key, tokenless_principal) = match origin {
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
                (ThrottleKey::User(uid), Some(principal))
            }
            Origin::Net(address) => {
                let has_token = request.headers().contains_key(header::AUTHORIZATION);
                if let Some((role, fingerprint)) = settings
                    .certificate_role
                    .zip(certificate_fingerprint(request))
                    && !has_token
                {
                    // A browser presents the certificate for requests from any site (CSRF).
                    if !PendingActions::is_read_only(request.method())
                        && is_cross_site(request, "https://")
                    {
                        return Err(AccessDenied::CrossSite);
                    }
                    let principal = format!("certificate {fingerprint}");
                    return Caller {
                        role,
                        principal,
                        origin,
                    }
                    .require_role(required);
                }
                let auth_disabled =
                    settings.tokens.is_empty() && settings.certificate_role.is_none();
                if auth_disabled
                    && self.local_dashboard.load(Ordering::Relaxed)
                    && address.ip().is_loopback()
                    && is_local_dashboard_action(request)
                {
                    let (role, principal) = (Role::Operate, "local dashboard".to_owned());
                    return Caller {
                        role,
                        principal,
                        origin,
                    }
                    .require_role(required);
                }
                let anonymous = auth_disabled.then(|| "anonymous".to_owned());
                if anonymous.is_some() && has_domain_host(request) {
                    return Err(AccessDenied::DomainHost);
                }
                (ThrottleKey::address(address.ip()), anonymous)
            }
        };
        let mut presented = request.headers().get_all(header::AUTHORIZATION).iter();
        let (first, second) = (presented.next(), presented.next());
        let (role, principal) = match tokenless_principal {
            // If no tokens are configured, a presented one is ignored.
            Some(principal) if first.is_none() || settings.tokens.is_empty() => {
                (Role::View, principal)
            }
            // Reject a valid token too, so that a throttled caller cannot recognize a correct
            // guess.
            _ if self.throttle.is_throttled(throttle_key, now) => {
                return Err(AccessDenied::Throttled);
            }
            _ if first.is_none() => return Err(AccessDenied::TokenRequired),
            _ => {
                let single_header = first.filter(|_| second.is_none());
                let Some((number, role)) = single_header.and_then(|value| settings.role(value))
                else {
                    self.throttle.record_failure(throttle_key, now);
                    return Err(AccessDenied::WrongToken);
                };
                (role, format!("token {number}"))
            }
        };
        let caller = Caller {
            role,
            principal,
            origin,
        };
        match caller.require_role(required) {
            Err(_role) if settings.tokens.is_empty() => Err(AccessDenied::NoTokenConfigured),
            result => result,
        }
    }
}

impl AuthSettings {
    /// Returns the 1-based number and the role of the token in an `Authorization` header. Digests
    /// are compared in constant time.
    fn role(&self, value: &HeaderValue) -> Option<(usize, Role)> {
        let token = value.to_str().ok()?.strip_prefix("Bearer ")?;
        let presented: [u8; 32] = Sha256::digest(token).into();
        let mut found = None;
        for (index, (role, digest)) in self.tokens.iter().enumerate() {
            let pairs = presented.iter().zip(digest);
            if pairs.fold(0, |sum, (a, b)| sum | (a ^ b)) == 0 {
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
    let name = match port.bytes().all(|byte| byte.is_ascii_digit()) {
        true => name,
        false => host,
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

/// Returns whether a request is for a resource that the dashboard has buttons for, and cannot come
/// from another website.
///
/// The `Host` header must name loopback, which rules out DNS rebinding.
fn is_local_dashboard_action(request: &Request) -> bool {
    let resource = request.uri().path().strip_prefix("/api/v1/");
    let resource = resource.and_then(|path| path.split(['/', ':']).next());
    let host = request.headers().get(header::HOST);
    let host = host.and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let is_loopback = host.is_some_and(|host| {
        let address = host
            .host()
            .trim_matches(['[', ']'])
            .parse::<std::net::IpAddr>();
        host.host() == "localhost" || address.is_ok_and(|address| address.is_loopback())
    });
    matches!(
        resource,
        Some("routes" | "brokers" | "sessions" | "deadletters")
    ) && is_loopback
        && !is_cross_site(request, "http://")
}

/// Returns a hexadecimal prefix of the SHA-256 of the verified client certificate.
fn certificate_fingerprint(request: &Request) -> Option<String> {
    let ConnectInfo(client) = request.extensions().get::<ConnectInfo<ClientInfo>>()?;
    let digest = client.certificate.get()?;
    Some(HEXLOWER.encode(&digest[..8]))
}

fn request_origin(request: &Request) -> Origin {
    let client = request.extensions().get::<ConnectInfo<ClientInfo>>();
    client.map_or(Origin::Local { uid: u32::MAX }, |ConnectInfo(client)| {
        client.origin
    })
}

/// The reason a request is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AccessDenied {
    TokenRequired,
    WrongToken,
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
            Self::NoTokenConfigured => Problem::forbidden(
                "no admin token is configured, so this action is only allowed over the Unix \
                 socket, for the user that runs the gateway",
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
            Self::CrossSite => "cross-site request",
            Self::Throttled => "too many invalid tokens",
            Self::Role { .. } => "role",
        };
        let details =
            json!({ "from": origin.to_string(), "why": reason, "method": method, "path": path });
        state
            .audit()
            .record_rejection("admin-refused", "unauthenticated", details);
    }
}

#[cfg(test)]
mod tests {
    use crate::admin::tests::admin_config;
    use weida_bridge::config::Secret;

    use super::super::auth_throttle::MAX_FAILURES;
    use super::*;

    /// Another user on the Unix socket may read, gets the role of a token it presents, and is
    /// throttled like a remote caller.
    #[tokio::test(start_paused = true)]
    async fn token_grants_its_role_on_the_unix_socket() {
        let access = AccessControl::new(&admin_config(Some("secret"), false), None);
        let authorize = |uid: u32, token: &str, required: Role| {
            let mut request = Request::new(axum::body::Body::empty());
            let client = ClientInfo::new(Origin::Local { uid });
            request.extensions_mut().insert(ConnectInfo(client));
            if !token.is_empty() {
                let value = format!("Bearer {token}").parse().unwrap();
                request.headers_mut().insert(header::AUTHORIZATION, value);
            }
            let result = access.authorize(&request, required, Instant::now());
            result.map(|caller| caller.role)
        };
        let (gateway_uid, other_uid) = (access.uid, access.uid + 1);
        assert_eq!(authorize(gateway_uid, "", Role::Admin), Ok(Role::Admin));
        assert_eq!(
            authorize(gateway_uid, "stale", Role::Admin),
            Ok(Role::Admin)
        );
        assert_eq!(authorize(other_uid, "", Role::View), Ok(Role::View));
        assert!(authorize(other_uid, "", Role::Admin).is_err());
        assert_eq!(authorize(other_uid, "secret", Role::Admin), Ok(Role::Admin));
        for _ in 0..MAX_FAILURES {
            assert_eq!(
                authorize(other_uid, "wrong", Role::View),
                Err(AccessDenied::WrongToken)
            );
        }
        let throttled = authorize(other_uid, "secret", Role::Admin);
        assert_eq!(throttled, Err(AccessDenied::Throttled));
        assert_eq!(authorize(other_uid, "", Role::View), Ok(Role::View));
        assert_eq!(
            authorize(other_uid + 1, "secret", Role::Admin),
            Ok(Role::Admin)
        );
    }

    /// Anonymous reads are allowed, but not through DNS rebinding.
    #[tokio::test(start_paused = true)]
    async fn anonymous_request_with_domain_host_is_rejected() {
        let access = AccessControl::new(&admin_config(None, false), None);
        let authorize = |host: &str| {
            let mut request = Request::new(axum::body::Body::empty());
            let client = ClientInfo::new(Origin::Net("127.0.0.1:5".parse().unwrap()));
            request.extensions_mut().insert(ConnectInfo(client));
            let host = host.parse().unwrap();
            request.headers_mut().insert(header::HOST, host);
            let result = access.authorize(&request, Role::View, Instant::now());
            result.map(|caller| caller.role)
        };
        for host in [
            "127.0.0.1:9090",
            "127.0.0.1",
            "[::1]:9090",
            "localhost:9090",
            "gateway:9090",
        ] {
            assert_eq!(authorize(host), Ok(Role::View), "{host}");
        }
        for host in [
            "site.example:9090",
            "site.example",
            "127.0.0.1.site.example",
        ] {
            assert_eq!(authorize(host), Err(AccessDenied::DomainHost), "{host}");
        }
    }

    /// SHA-256 of `secret`.
    const HEX: &str = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";

    fn token_role(text: &str, presented: &str) -> Option<(usize, Role)> {
        let tokens = parse_tokens(&Secret::new(text)).unwrap();
        let settings = AuthSettings {
            tokens,
            authenticate_probes: false,
            certificate_role: None,
        };
        let header = HeaderValue::from_str(&format!("Bearer {presented}")).unwrap();
        settings.role(&header)
    }

    #[test]
    fn token_file_accepts_a_token_or_its_digest() {
        let digest = format!("sha256:{HEX}");
        for file in ["secret", &digest] {
            assert_eq!(token_role(file, "secret"), Some((1, Role::Admin)));
            for wrong in ["Secret", "", &digest] {
                assert_eq!(token_role(file, wrong), None, "{wrong}");
            }
        }
        // The output of `openssl rand -hex 32` is a valid token. The help for a short token
        // recommends it.
        assert_eq!(token_role(HEX, HEX), Some((1, Role::Admin)));
    }

    #[test]
    fn token_file_assigns_a_role_per_line() {
        let other = format!("{:x}", Sha256::digest("other"));
        let file = format!("view:{HEX}\noperate:{other}\n");
        assert_eq!(token_role(&file, "secret"), Some((1, Role::View)));
        assert_eq!(token_role(&file, "other"), Some((2, Role::Operate)));
        assert_eq!(token_role(&file, HEX), None);
        let broken = Secret::new(format!("view:{HEX}\noperator:{other}\n"));
        assert_eq!(parse_tokens(&broken), Err(2));
        let spaced = format!("# viewers\n\nview:{HEX}\n");
        assert_eq!(token_role(&spaced, "secret"), Some((1, Role::View)));
        for (text, line) in [
            (format!("operator:{HEX}"), 1),
            ("# empty\n".to_owned() + "\n#", 1),
            ("one\ntwo".to_owned(), 1),
        ] {
            assert_eq!(parse_tokens(&Secret::new(text)), Err(line));
        }
        assert!(Role::View < Role::Operate && Role::Operate < Role::Admin);
    }
}
