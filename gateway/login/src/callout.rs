//! Asks an HTTP server whether a client may log in. `docs/guides/logins.md` specifies the exchange.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::StatusCode;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::time::timeout;
use tracing::warn;
use weida_engine::access::auth::{ClientInfo, Identity, Login, LoginError, address_group};
use weida_engine::config::Secret;
use weida_net::UrlError;

use crate::cache::Cache;
use crate::claims;
use crate::config::CalloutConfig;
use crate::fair_semaphore::FairSemaphore;
use crate::http::{JsonEndpoint, RequestError};

/// The most concurrent requests that are younger than [`SLOW_REQUEST`].
const MAX_REQUESTS: usize = 64;

/// The age at which a request makes room for another, so that requests that hang cannot block all
/// logins. Their timeout and the listeners' `max_handshakes` bound the older ones.
const SLOW_REQUEST: Duration = Duration::from_millis(250);

/// The most logins that wait for one of those requests to finish: all that a listener admits by
/// default.
const MAX_WAITING: usize = 1024;

/// The most logins in the cache.
const MAX_CACHED: usize = 32_768;

const REJECTED: LoginError = LoginError::Denied("the authentication server rejected the login");

/// The client of one authentication server.
pub(crate) struct Callout {
    pub(crate) config: CalloutConfig,
    endpoint: JsonEndpoint,
    permits: Arc<FairSemaphore>,
    cache: Cache<AcceptedLogin>,
    /// The number of calls of [`forget`](Self::forget). A response that one of them has overtaken
    /// is not cached.
    generation: Mutex<u64>,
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
        Ok(Self {
            config: config.clone(),
            endpoint: JsonEndpoint::new(&config.url, config.ca_file.as_ref())?,
            permits: FairSemaphore::new(MAX_REQUESTS, MAX_WAITING),
            cache: Cache::new(MAX_CACHED),
            generation: Mutex::new(0),
        })
    }

    /// Removes the logins of some clients from the cache.
    pub(crate) fn forget(&self, is_selected: &dyn Fn(&Identity, ClientInfo<'_>) -> bool) {
        *self.generation.lock() += 1;
        self.cache.retain(|login| {
            let client = ClientInfo {
                address: login.address,
                client_id: login.client_id.as_deref(),
                ..ClientInfo::default()
            };
            !is_selected(&login.identity, client)
        });
    }

    /// Returns the cached decision, or asks the server. Any failure rejects the login.
    pub(crate) async fn verify(&self, login: &Login<'_>) -> Result<Identity, LoginError> {
        let password = str::from_utf8(login.password);
        let body = json!({
            "user": login.user,
            "password": password.or(Err(LoginError::Denied("the password is not UTF-8")))?,
            "client_id": login.client.client_id,
            "address": login.client.address.map(|address| address.to_canonical()),
            "listener": login.client.listener,
            "tenant": login.tenant,
        });
        // The decision may depend on any of these fields.
        let body = body.to_string();
        let key = self.cache.key(&[body.as_bytes()]);
        if let Some(cached) = self.cache.get(key) {
            return Ok(cached.identity);
        }
        let asked_in = *self.generation.lock();
        let result = timeout(self.config.timeout.get(), self.ask(login, body)).await;
        let decision = result.unwrap_or(Err(CalloutError::Timeout));
        let identity = decision.map_err(|error| {
            warn!(code = "SEC001", server = %self.endpoint.server, %error, "login callout failed");
            LoginError::Unavailable("the authentication server is unavailable")
        })?;
        let identity = identity.ok_or(REJECTED)?;
        let remaining = identity.expiry().map_or(Duration::MAX, |expiry| {
            expiry.duration_since(SystemTime::now()).unwrap_or_default()
        });
        let ttl = self.config.cache_ttl.get().min(remaining);
        // The client chooses the length of its ID.
        let client_id = login.client.client_id.filter(|id| id.len() <= 256);
        let accepted = AcceptedLogin {
            identity: identity.clone(),
            address: login.client.address,
            client_id: client_id.map(Arc::from),
        };
        let generation = self.generation.lock();
        if *generation == asked_in {
            self.cache.insert(key, accepted, ttl);
        }
        Ok(identity)
    }

    async fn ask(&self, login: &Login<'_>, body: String) -> Result<Option<Identity>, CalloutError> {
        let permit = self.permits.acquire(address_group(login.client.address));
        let permit = permit.await.ok_or(CalloutError::Busy)?;
        let token = self.config.token.as_ref().map(Secret::current);
        let token = token.as_ref().map(Secret::expose);
        let mut request = Box::pin(self.endpoint.request(Some(body.into()), token));
        let response = timeout(SLOW_REQUEST, &mut request).await;
        drop(permit);
        let (status, body) = match response {
            Ok(response) => response?,
            Err(_elapsed) => request.await?,
        };
        parse_response(status, &body, login.user)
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
