//! Asks an HTTP server whether a client may log in. `docs/guides/access.md` specifies the
//! exchange.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::StatusCode;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tracing::{Instrument as _, warn};
use weida_engine::access::auth::{ClientInfo, Guess, Identity, Login, LoginError, address_group};
use weida_engine::config::Secret;
use weida_net::UrlError;

use crate::cache::{Cache, CacheKey};
use crate::claims;
use crate::config::CalloutConfig;
use crate::fair_semaphore::Permit;
use crate::http::{JsonEndpoint, RequestError};
use crate::request_window::RequestWindow;

/// The most logins in the cache.
const MAX_CACHED: usize = 32_768;

const UNAVAILABLE: LoginError = LoginError::Unavailable("the authentication server is unavailable");
const REJECTED: LoginError = LoginError::Denied("the authentication server rejected the login");

/// The client of one authentication server.
pub(crate) struct Callout {
    pub(crate) config: CalloutConfig,
    shared: Arc<Shared>,
    /// The requests in flight, which the window bounds.
    requests: Mutex<JoinSet<()>>,
}

/// The state that requests use.
struct Shared {
    config: CalloutConfig,
    endpoint: JsonEndpoint,
    window: RequestWindow,
    cache: Cache<AcceptedLogin>,
    /// The number of calls of [`Callout::forget`]. A response that one of them has overtaken
    /// is not cached.
    generation: Mutex<u64>,
}

/// A login that is sent to the server.
struct LoginRequest {
    key: CacheKey,
    body: String,
    user: String,
    address: Option<IpAddr>,
    client_id: Option<Arc<str>>,
}

#[derive(Clone)]
struct AcceptedLogin {
    identity: Identity,
    address: Option<IpAddr>,
    client_id: Option<Arc<str>>,
}

/// The reason why the server has neither accepted nor rejected a login.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CalloutError {
    #[error(transparent)]
    Http(#[from] RequestError),
    #[error("no response within the timeout")]
    Timeout,
    #[error("too many logins are waiting")]
    Busy,
    #[error("status {0}, but expected 200, 401 or 403")]
    Status(StatusCode),
    #[error("expected a JSON object with a boolean `allow` and a valid user name")]
    Body,
    #[error("{}", claims::TOO_MANY)]
    TooManyClaims,
}

#[derive(Deserialize)]
struct Decision {
    allow: bool,
    user: Option<String>,
    claims: Option<Map<String, Value>>,
    /// In seconds.
    expires_in: Option<u32>,
}

impl Callout {
    pub(crate) fn new(config: &CalloutConfig) -> Result<Self, UrlError> {
        let shared = Arc::new(Shared {
            config: config.clone(),
            endpoint: JsonEndpoint::new(&config.url, config.ca_file.as_ref())?,
            window: RequestWindow::new(config.timeout.get()),
            cache: Cache::new(MAX_CACHED),
            generation: Mutex::new(0),
        });
        Ok(Self {
            config: config.clone(),
            shared,
            requests: Mutex::default(),
        })
    }

    /// Removes the logins of some clients from the cache.
    pub(crate) fn forget(&self, is_selected: &dyn Fn(&Identity, ClientInfo<'_>) -> bool) {
        *self.shared.generation.lock() += 1;
        self.shared.cache.retain(|login| {
            let client = ClientInfo {
                address: login.address,
                client_id: login.client_id.as_deref(),
                ..ClientInfo::default()
            };
            !is_selected(&login.identity, client)
        });
    }

    /// Returns the cached decision, or asks the server. Any failure rejects the login.
    ///
    /// # Cancel safety
    /// A request that was sent runs to completion, so that the client's next attempt is cached.
    pub(crate) async fn verify(
        &self,
        login: &Login<'_>,
        guess: Guess,
    ) -> Result<Identity, LoginError> {
        let password = str::from_utf8(login.password);
        let body = json!({
            "user": login.user,
            "password": password.or(Err(LoginError::Denied("the password is not UTF-8")))?,
            "client_id": login.client.client_id,
            "address": login.client.address.map(|address| address.to_canonical()),
            "listener": login.client.listener,
        });
        // The decision may depend on any of these fields.
        let body = body.to_string();
        let shared = Arc::clone(&self.shared);
        let key = shared.cache.key(&[body.as_bytes()]);
        if let Some(cached) = shared.cache.get(key) {
            return Ok(cached.identity);
        }
        let place = shared
            .window
            .acquire(address_group(login.client.address))
            .await;
        // The client's previous attempt may have been answered meanwhile.
        if let Some(cached) = shared.cache.get(key) {
            return Ok(cached.identity);
        }
        let place = place.ok_or_else(|| shared.report(&CalloutError::Busy))?;
        // The client chooses the length of its ID.
        let client_id = login.client.client_id.filter(|id| id.len() <= 256);
        let request = LoginRequest {
            key,
            body,
            user: login.user.to_owned(),
            address: login.client.address,
            client_id: client_id.map(Arc::from),
        };
        let (sender, receiver) = oneshot::channel();
        self.spawn(async move {
            let unsent = sender.send(shared.decide(place, request).await);
            // Otherwise, an attacker could have its guesses checked without being locked out.
            if matches!(unsent, Err(Err(LoginError::Denied(_)))) {
                guess.count_as_wrong();
            }
        });
        receiver.await.unwrap_or(Err(UNAVAILABLE))
    }

    fn spawn(&self, request: impl Future<Output = ()> + Send + 'static) {
        let mut requests = self.requests.lock();
        while requests.try_join_next().is_some() {}
        requests.spawn(request.in_current_span());
    }
}

impl Shared {
    fn report(&self, error: &CalloutError) -> LoginError {
        warn!(code = "SEC001", server = %self.endpoint.server, %error, "login callout failed");
        UNAVAILABLE
    }

    /// Asks the server, and caches an accepted login.
    async fn decide(&self, place: Permit, login: LoginRequest) -> Result<Identity, LoginError> {
        let asked_in = *self.generation.lock();
        let request = Box::pin(self.ask(&login.user, login.body));
        let decision = self
            .window
            .run(place, request, |decision| matches!(decision, Ok(Some(_))));
        let decision = decision.await.unwrap_or(Err(CalloutError::Timeout));
        let identity = decision
            .map_err(|error| self.report(&error))?
            .ok_or(REJECTED)?;
        let remaining = identity.expiry().map_or(Duration::MAX, |expiry| {
            expiry.duration_since(SystemTime::now()).unwrap_or_default()
        });
        let ttl = self.config.cache_ttl.get().min(remaining);
        let accepted = AcceptedLogin {
            identity: identity.clone(),
            address: login.address,
            client_id: login.client_id,
        };
        let generation = self.generation.lock();
        if *generation == asked_in {
            self.cache.insert(login.key, accepted, ttl);
        }
        Ok(identity)
    }

    async fn ask(&self, user: &str, body: String) -> Result<Option<Identity>, CalloutError> {
        let token = self.config.token.as_ref().map(Secret::current);
        let token = token.as_ref().map(Secret::expose);
        let (status, body) = self.endpoint.request(Some(body.into()), token).await?;
        parse_response(status, &body, user)
    }
}

/// Returns the identity if the server has accepted the login, and `None` if it has rejected it.
///
/// A status of 200 alone accepts nothing, because proxies and wrong URLs also return it.
pub(crate) fn parse_response(
    status: StatusCode,
    body: &[u8],
    user: &str,
) -> Result<Option<Identity>, CalloutError> {
    match status {
        StatusCode::OK => {}
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => return Ok(None),
        status => return Err(CalloutError::Status(status)),
    }
    // Read an object first, because serde would also read a struct from an array.
    let decision = serde_json::from_slice(body).map(Value::Object);
    let decision: Decision =
        (decision.and_then(serde_json::from_value)).or(Err(CalloutError::Body))?;
    if !decision.allow {
        return Ok(None);
    }
    let user = decision.user.as_deref().unwrap_or(user);
    let identity = claims::identity(user, &decision.claims.unwrap_or_default());
    let identity = identity.map_err(|error| match error {
        claims::IdentityError::User => CalloutError::Body,
        claims::IdentityError::TooManyClaims => CalloutError::TooManyClaims,
    })?;
    Ok(Some(match decision.expires_in {
        Some(seconds) => {
            identity.with_expiry(SystemTime::now() + Duration::from_secs(seconds.into()))
        }
        None => identity,
    }))
}
