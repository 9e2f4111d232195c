//! Who may do what: tokens with roles, client certificates, the kernel's word on the Unix socket, and nobody else anything that changes
//! something.
//! [gateway 4]

use std::fmt::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use axum::Router;
use axum::extract::{ConnectInfo, Request};
use axum::http::uri::Authority;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::IntoResponse;
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::time::Instant;
use weida_net::ServerTls;

use super::deeds::Deeds;
use super::door::{Origin, Visitor};
use super::guesses::{Guesser, Guesses};
use super::problem::Problem;
use crate::config::{self, Role, TokenLine, tokens};
use crate::topology::state::State;

/// Who asks, as far as it is proved; the audit log has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) role: Role,
    /// `token 2`, `certificate` and the beginning of its SHA-256, `uid 1000`, `anonymous`.
    pub(crate) who: String,
    pub(crate) from: Origin,
}

impl Caller {
    fn anybody(request: &Request) -> Self {
        Self {
            role: Role::View,
            who: "anonymous".to_owned(),
            from: from(request),
        }
    }

    fn at_least(self, wanted: Role) -> Result<Self, Refusal> {
        let has = self.role;
        match has >= wanted {
            true => Ok(self),
            false => Err(Refusal::Role { has, wanted }),
        }
    }

    /// Writes down what it did.
    pub(crate) fn note(&self, state: &State, event: &str, mut more: serde_json::Value) {
        if let Some(more) = more.as_object_mut() {
            more.insert("from".to_owned(), self.from.to_string().into());
        }
        state.audit().note(event, &self.to_string(), more);
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.who, self.role.as_str())
    }
}

/// Who is let in.
#[derive(Debug)]
pub struct Access {
    terms: ArcSwap<Terms>,
    guesses: Guesses,
    deeds: Deeds,
    /// What the address shows over TLS.
    certificates: Option<ServerTls>,
    /// Who runs the process.
    uid: u32,
    /// Set by [`Self::allow_local_dashboard`].
    local_dashboard: AtomicBool,
}

#[derive(Debug)]
struct Terms {
    tokens: Vec<TokenLine>,
    /// Probes and metrics ask too.
    probes: bool,
    /// What somebody may with a client certificate; `None` where nobody is asked for one.
    certified: Option<Role>,
}

impl Terms {
    fn of(config: &config::Admin) -> Self {
        let tokens = config.token.as_ref().map(tokens);
        Self {
            // The check has refused a file that is none.
            tokens: tokens.and_then(Result::ok).unwrap_or_default(),
            probes: config.metrics_auth,
            certified: config.knows_certificates().then_some(config.client_role),
        }
    }
}

impl Access {
    /// As the configuration says, at an address that shows these certificates.
    #[must_use]
    pub fn serving(config: &config::Admin, certificates: Option<ServerTls>) -> Arc<Self> {
        Arc::new(Self {
            certificates,
            terms: ArcSwap::from_pointee(Terms::of(config)),
            guesses: Guesses::default(),
            deeds: Deeds::default(),
            uid: rustix::process::geteuid().as_raw(),
            local_dashboard: AtomicBool::new(false),
        })
    }

    /// Lets a dashboard on this machine use its buttons without a token. Only `quickstart --demo` calls this.
    ///
    /// Has no effect while a token or client certificates are configured.
    #[cfg(any(test, feature = "demo"))]
    pub(crate) fn allow_local_dashboard(&self) {
        self.local_dashboard.store(true, Ordering::Relaxed);
    }

    /// Other tokens, from the next request on.
    pub fn renew(&self, config: &config::Admin) {
        self.terms.store(Arc::new(Terms::of(config)));
    }

    /// What the address shows over TLS.
    pub(crate) const fn certificates(&self) -> Option<&ServerTls> {
        self.certificates.as_ref()
    }

    /// What is being done for those who were let in.
    pub(super) const fn deeds(&self) -> &Deeds {
        &self.deeds
    }

    /// Asks on every page of `router` for at least this role.
    pub(super) fn guard(
        self: &Arc<Self>,
        state: &Arc<State>,
        wanted: Role,
        router: Router<Arc<State>>,
    ) -> Router<Arc<State>> {
        self.layer(state, router, move |access, request| {
            access.judge(request, wanted, Instant::now())
        })
    }

    /// Asks only when probes are to be asked.
    pub(super) fn guard_probes(
        self: &Arc<Self>,
        state: &Arc<State>,
        router: Router<Arc<State>>,
    ) -> Router<Arc<State>> {
        self.layer(state, router, |access, request| {
            if access.terms.load().probes {
                return access.judge(request, Role::View, Instant::now());
            }
            Ok(Caller::anybody(request))
        })
    }

    /// Asks nobody: what these pages say is the same for every gateway.
    pub(super) fn open(
        self: &Arc<Self>,
        state: &Arc<State>,
        router: Router<Arc<State>>,
    ) -> Router<Arc<State>> {
        self.layer(state, router, |_, request| Ok(Caller::anybody(request)))
    }

    fn layer(
        self: &Arc<Self>,
        state: &Arc<State>,
        router: Router<Arc<State>>,
        judge: impl Fn(&Self, &Request) -> Result<Caller, Refusal> + Clone + Send + Sync + 'static,
    ) -> Router<Arc<State>> {
        let (access, state) = (Arc::clone(self), Arc::clone(state));
        // Pages that are none stay 404 for everybody.
        router.route_layer(from_fn(move |mut request: Request, next: Next| {
            let judged = judge(&access, &request);
            let (access, state) = (Arc::clone(&access), Arc::clone(&state));
            async move {
                match judged {
                    Ok(caller) => {
                        let role = caller.role;
                        let visitor = request.extensions().get::<ConnectInfo<Visitor>>().cloned();
                        let has_asked = || {
                            if let Some(ConnectInfo(visitor)) = &visitor {
                                visitor.has_asked();
                            }
                        };
                        request.extensions_mut().insert(caller);
                        // Whoever may only look changes nothing, and nothing is read of what it sends.
                        if Deeds::is_look(request.method()) || role == Role::View {
                            has_asked();
                            return next.run(request).await;
                        }
                        access.deeds.run(request, next, has_asked).await
                    }
                    Err(refusal) => {
                        let (method, path) = (request.method().as_str(), request.uri().path());
                        refusal.note(&state, &from(&request), method, path);
                        refusal.problem().into_response()
                    }
                }
            }
        }))
    }

    fn judge(&self, request: &Request, wanted: Role, now: Instant) -> Result<Caller, Refusal> {
        let from = from(request);
        let terms = self.terms.load();
        // The kernel's word is enough for whoever runs the process. Others at the socket may look, and more with a token.
        let (guesser, without) = match from {
            Origin::Local { uid } => {
                let who = format!("uid {uid}");
                if uid == self.uid || uid == 0 {
                    let role = Role::Admin;
                    return Ok(Caller { role, who, from });
                }
                (Guesser::User(uid), Some(who))
            }
            Origin::Net(address) => {
                let has_token = request.headers().contains_key(header::AUTHORIZATION);
                if let Some((role, proof)) = terms.certified.zip(proof(request))
                    && !has_token
                {
                    // A browser shows it for every page that asks.
                    if !Deeds::is_look(request.method()) && is_of_another_site(request, "https://")
                    {
                        return Err(Refusal::Foreign);
                    }
                    let who = format!("certificate {proof}");
                    return Caller { role, who, from }.at_least(wanted);
                }
                let is_open = terms.tokens.is_empty() && terms.certified.is_none();
                if is_open
                    && self.local_dashboard.load(Ordering::Relaxed)
                    && address.ip().is_loopback()
                    && is_local_dashboard_action(request)
                {
                    let (role, who) = (Role::Operate, "local dashboard".to_owned());
                    return Caller { role, who, from }.at_least(wanted);
                }
                let anybody = is_open.then(|| "anonymous".to_owned());
                if anybody.is_some() && names_a_site(request) {
                    return Err(Refusal::Named);
                }
                (Guesser::address(address.ip()), anybody)
            }
        };
        let mut presented = request.headers().get_all(header::AUTHORIZATION).iter();
        let (first, more) = (presented.next(), presented.next());
        let (role, who) = match without {
            // Without tokens there is none to present.
            Some(who) if first.is_none() || terms.tokens.is_empty() => (Role::View, who),
            // Also with the right one: the guess that hits must not be told from those that did not.
            _ if self.guesses.is_over(guesser, now) => return Err(Refusal::TooManyGuesses),
            _ if first.is_none() => return Err(Refusal::TokenRequired),
            _ => {
                let only = first.filter(|_| more.is_none());
                let Some((number, role)) = only.and_then(|value| terms.role(value)) else {
                    self.guesses.count(guesser, now);
                    return Err(Refusal::WrongToken);
                };
                (role, format!("token {number}"))
            }
        };
        let caller = Caller { role, who, from };
        match caller.at_least(wanted) {
            Err(_role) if terms.tokens.is_empty() => Err(Refusal::NoToken),
            judged => judged,
        }
    }
}

impl Terms {
    /// Number and role of the token in a header. Digests are compared, each to its end, so the time taken tells nothing.
    fn role(&self, value: &HeaderValue) -> Option<(usize, Role)> {
        let token = value.to_str().ok()?.strip_prefix("Bearer ")?;
        let presented: [u8; 32] = Sha256::digest(token).into();
        let mut found = None;
        for (at, (role, digest)) in self.tokens.iter().enumerate() {
            let pairs = presented.iter().zip(digest);
            if pairs.fold(0, |sum, (a, b)| sum | (a ^ b)) == 0 {
                found = Some((at + 1, *role));
            }
        }
        found
    }
}

/// Whether we are asked as if we were a site of the internet. A page of that site, whose name was turned to our address, could read
/// whatever everybody may.
fn names_a_site(request: &Request) -> bool {
    let host = request.headers().get(header::HOST);
    let Some(host) = host.and_then(|it| it.to_str().ok()) else {
        return false;
    };
    let (name, port) = host.rsplit_once(':').unwrap_or((host, ""));
    let name = match port.bytes().all(|it| it.is_ascii_digit()) {
        true => name,
        false => host,
    };
    let is_address = name.starts_with('[') || name.parse::<std::net::Ipv4Addr>().is_ok();
    name.contains('.') && !is_address && !name.ends_with(".localhost")
}

/// Whether a browser sends it for a page that is not ours.
fn is_of_another_site(request: &Request, scheme: &str) -> bool {
    let header = |name: HeaderName| {
        let value = request.headers().get(name)?;
        Some(value.to_str().unwrap_or_default())
    };
    let site = header(HeaderName::from_static("sec-fetch-site"));
    let host = header(header::HOST).unwrap_or_default();
    let origin = header(header::ORIGIN);
    site.is_some_and(|it| !matches!(it, "same-origin" | "none"))
        || origin.is_some_and(|it| it.strip_prefix(scheme) != Some(host))
}

/// Whether a request is for a resource that the dashboard has buttons for, and cannot come from another website.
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
        && !is_of_another_site(request, "http://")
}

/// The beginning of the SHA-256 of the certificate that the client proved to have.
fn proof(request: &Request) -> Option<String> {
    let ConnectInfo(visitor) = request.extensions().get::<ConnectInfo<Visitor>>()?;
    let digest = visitor.proof.get()?;
    Some(digest.iter().take(8).fold(String::new(), |mut hex, byte| {
        // Writing to a string cannot fail.
        let _: fmt::Result = write!(hex, "{byte:02x}");
        hex
    }))
}

fn from(request: &Request) -> Origin {
    let visitor = request.extensions().get::<ConnectInfo<Visitor>>();
    visitor.map_or(Origin::Local { uid: u32::MAX }, |ConnectInfo(it)| it.from)
}

/// Why a request is not let in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Refusal {
    TokenRequired,
    WrongToken,
    /// There is none to present.
    NoToken,
    /// The same, and a web page may be asking.
    Named,
    /// A web page of another site asks with the certificate of whoever looks at it.
    Foreign,
    TooManyGuesses,
    Role {
        has: Role,
        wanted: Role,
    },
}

impl Refusal {
    fn problem(self) -> Problem {
        match self {
            Self::TokenRequired | Self::WrongToken => Problem::new(
                StatusCode::UNAUTHORIZED,
                "unauthorized",
                "token required",
            ),
            Self::NoToken => Problem::new(StatusCode::FORBIDDEN, "forbidden", "forbidden").with(
                "no admin token is configured, so this action is only allowed over the Unix socket, for the user that runs the gateway",
            ),
            Self::Named => Problem::new(StatusCode::FORBIDDEN, "forbidden", "forbidden").with(
                "no admin token is configured, so the Host header must be an IP address or `localhost`",
            ),
            Self::Foreign => Problem::new(StatusCode::FORBIDDEN, "forbidden", "forbidden").with(
                "cross-site requests cannot authenticate with a client certificate",
            ),
            Self::TooManyGuesses => Problem::new(
                StatusCode::TOO_MANY_REQUESTS,
                "rate_limited",
                "too many invalid tokens",
            ),
            Self::Role { has, wanted } => {
                Problem::new(StatusCode::FORBIDDEN, "forbidden", "forbidden").with(format!(
                    "this request requires the role `{}`, but your role is `{}`",
                    wanted.as_str(),
                    has.as_str()
                ))
            }
        }
    }

    /// Wrong tokens and roles are for the audit log; a request without a token is only a question.
    fn note(self, state: &State, from: &Origin, method: &str, path: &str) {
        let what = match self {
            Self::TokenRequired | Self::NoToken | Self::Named => return,
            Self::WrongToken => "wrong token",
            Self::Foreign => "cross-site request",
            Self::TooManyGuesses => "too many invalid tokens",
            Self::Role { .. } => "role",
        };
        let more = json!({ "from": from.to_string(), "why": what, "method": method, "path": path });
        state
            .audit()
            .refusal("admin-refused", "unauthenticated", more);
    }
}

#[cfg(test)]
mod tests {
    use weida_bridge::config::Secret;

    use super::super::guesses::MAX_GUESSES;
    use super::*;

    /// Another user at the socket may look; with a token it may what the token may, and it guesses as little as anybody.
    #[tokio::test(start_paused = true)]
    async fn gateway_4_a_token_counts_at_the_socket_too() {
        let access = Access::serving(
            &config::Admin {
                bind: "127.0.0.1:0".parse().unwrap(),
                token: Some(Secret::new("secret")),
                metrics_auth: false,
                dashboard: true,
                socket: None,
                tls: None,
                client_role: Role::Admin,
            },
            None,
        );
        let judge = |uid: u32, token: &str, wanted: Role| {
            let mut request = Request::new(axum::body::Body::empty());
            let visitor = Visitor::new(Origin::Local { uid });
            request.extensions_mut().insert(ConnectInfo(visitor));
            if !token.is_empty() {
                let value = format!("Bearer {token}").parse().unwrap();
                request.headers_mut().insert(header::AUTHORIZATION, value);
            }
            let judged = access.judge(&request, wanted, Instant::now());
            judged.map(|caller| caller.role)
        };
        let (own, other) = (access.uid, access.uid + 1);
        assert_eq!(judge(own, "", Role::Admin), Ok(Role::Admin));
        assert_eq!(judge(own, "stale", Role::Admin), Ok(Role::Admin));
        assert_eq!(judge(other, "", Role::View), Ok(Role::View));
        assert!(judge(other, "", Role::Admin).is_err());
        assert_eq!(judge(other, "secret", Role::Admin), Ok(Role::Admin));
        for _ in 0..MAX_GUESSES {
            assert_eq!(judge(other, "wrong", Role::View), Err(Refusal::WrongToken));
        }
        let over = judge(other, "secret", Role::Admin);
        assert_eq!(over, Err(Refusal::TooManyGuesses));
        assert_eq!(judge(other, "", Role::View), Ok(Role::View));
        assert_eq!(judge(other + 1, "secret", Role::Admin), Ok(Role::Admin));
    }

    /// Without a token everybody may look, but not a page of another site whose name leads here.
    #[tokio::test(start_paused = true)]
    async fn gateway_4_a_web_page_of_another_site_reads_nothing() {
        let access = Access::serving(
            &config::Admin {
                bind: "127.0.0.1:0".parse().unwrap(),
                token: None,
                metrics_auth: false,
                dashboard: true,
                socket: None,
                tls: None,
                client_role: Role::Admin,
            },
            None,
        );
        let judge = |host: &str| {
            let mut request = Request::new(axum::body::Body::empty());
            let visitor = Visitor::new(Origin::Net("127.0.0.1:5".parse().unwrap()));
            request.extensions_mut().insert(ConnectInfo(visitor));
            let host = host.parse().unwrap();
            request.headers_mut().insert(header::HOST, host);
            let judged = access.judge(&request, Role::View, Instant::now());
            judged.map(|caller| caller.role)
        };
        for host in [
            "127.0.0.1:9090",
            "127.0.0.1",
            "[::1]:9090",
            "localhost:9090",
            "gateway:9090",
        ] {
            assert_eq!(judge(host), Ok(Role::View), "{host}");
        }
        for host in [
            "site.example:9090",
            "site.example",
            "127.0.0.1.site.example",
        ] {
            assert_eq!(judge(host), Err(Refusal::Named), "{host}");
        }
    }

    /// SHA-256 of `secret`.
    const HEX: &str = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";

    fn roles(text: &str, presented: &str) -> Option<(usize, Role)> {
        let tokens = tokens(&Secret::new(text)).unwrap();
        let terms = Terms {
            tokens,
            probes: false,
            certified: None,
        };
        let header = HeaderValue::from_str(&format!("Bearer {presented}")).unwrap();
        terms.role(&header)
    }

    #[test]
    fn gateway_4_a_token_or_its_digest_lets_in() {
        let digest = format!("sha256:{HEX}");
        for file in ["secret", &digest] {
            assert_eq!(roles(file, "secret"), Some((1, Role::Admin)));
            for wrong in ["Secret", "", &digest] {
                assert_eq!(roles(file, wrong), None, "{wrong}");
            }
        }
        // What `openssl rand -hex 32` prints is a token, as the help of a short one says.
        assert_eq!(roles(HEX, HEX), Some((1, Role::Admin)));
    }

    #[test]
    fn gateway_4_a_line_of_a_token_file_says_what_its_token_may() {
        let other: String = Sha256::digest("other")
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        let file = format!("view:{HEX}\noperate:{other}\n");
        assert_eq!(roles(&file, "secret"), Some((1, Role::View)));
        assert_eq!(roles(&file, "other"), Some((2, Role::Operate)));
        assert_eq!(roles(&file, HEX), None);
        let broken = Secret::new(format!("view:{HEX}\noperator:{other}\n"));
        assert_eq!(tokens(&broken), Err(2));
        let spaced = format!("# viewers\n\nview:{HEX}\n");
        assert_eq!(roles(&spaced, "secret"), Some((1, Role::View)));
        for (text, line) in [
            (format!("operator:{HEX}"), 1),
            ("# empty\n".to_owned() + "\n#", 1),
            ("one\ntwo".to_owned(), 1),
        ] {
            assert_eq!(tokens(&Secret::new(text)), Err(line));
        }
        assert!(Role::View < Role::Operate && Role::Operate < Role::Admin);
    }
}
