//! Keeps the keys from an issuer's JWKS URL up to date.
//!
//! Only [`Jwks::run`] contacts the server, so a server that hangs delays no login whose key is
//! known. While fetches fail, the previous keys stay valid.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::StatusCode;
use serde::Deserialize;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tracing::warn;
use weida_engine::Untrusted;
use weida_engine::access::auth::Security;
use weida_engine::config::{FilePath, Secret};
use weida_net::UrlError;

use crate::config::{DISCOVERY_PATH, JwtConfig};
use crate::http::{JsonEndpoint, RequestError};
use crate::keys::{KeyError, KeySet};

/// The time after which keys are fetched again.
const REFRESH_INTERVAL: Duration = Duration::from_mins(1);

/// The time after which a failed fetch is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// The shortest time between two fetches, however many tokens name an unknown key.
const MIN_INTERVAL: Duration = Duration::from_secs(2);

/// The time limit of one fetch.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The keys at one URL.
pub(crate) struct Jwks {
    endpoint: JsonEndpoint,
    /// Whether the URL is that of the issuer's metadata, which name the URL of the keys.
    is_discovery: bool,
    state: watch::Sender<State>,
    wanted: Notify,
    /// Whether a fetch was requested that no login waits for.
    is_stale: AtomicBool,
}

#[derive(Default)]
struct State {
    keys: Arc<KeySet>,
    /// The end of the last fetch, and whether it succeeded.
    last_fetch: Option<(Instant, bool)>,
    /// The reason why the last fetch failed.
    error: Option<String>,
}

/// The metadata of an issuer (OpenID Connect Discovery 1.0 §3).
#[derive(Deserialize)]
struct Metadata {
    issuer: String,
    jwks_uri: String,
}

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Http(#[from] RequestError),
    #[error("no response within {} s", FETCH_TIMEOUT.as_secs())]
    Timeout,
    #[error("status {0}, but expected 200")]
    Status(StatusCode),
    #[error("status {0}; set `jwt.token_file` to a token that may read the keys")]
    Unauthorized(StatusCode),
    #[error("the discovery document has no `issuer` or no valid `jwks_uri`")]
    Metadata,
    #[error("the discovery document is that of the issuer {:?}; correct `jwt.issuer`", Untrusted(.0))]
    OtherIssuer(String),
    #[error("the `jwks_uri` of the discovery document does not start with https://")]
    Unencrypted,
    #[error(transparent)]
    Keys(#[from] KeyError),
}

impl Jwks {
    pub(super) fn new(url: &str, ca_file: Option<&FilePath>) -> Result<Self, UrlError> {
        Ok(Self {
            endpoint: JsonEndpoint::new(url, ca_file)?,
            is_discovery: url.ends_with(DISCOVERY_PATH),
            state: watch::Sender::default(),
            wanted: Notify::new(),
            is_stale: AtomicBool::new(false),
        })
    }

    pub(super) fn keys(&self) -> Arc<KeySet> {
        Arc::clone(&self.state.borrow().keys)
    }

    /// Returns the result of the last fetch, if there was one.
    pub(super) fn last_result(&self) -> Option<Result<(), String>> {
        let state = self.state.borrow();
        (state.last_fetch).map(|_| state.error.clone().map_or(Ok(()), Err))
    }

    /// Requests a fetch without waiting for it.
    pub(crate) fn mark_stale(&self) {
        self.is_stale.store(true, Ordering::Relaxed);
        self.wanted.notify_one();
    }

    /// Waits for the next fetch, and returns whether it succeeded. This method is cancel safe.
    pub(super) async fn refresh(&self) -> bool {
        let mut state = self.state.subscribe();
        self.wanted.notify_one();
        let fetched = timeout(MIN_INTERVAL + FETCH_TIMEOUT, state.changed()).await;
        fetched.is_ok() && matches!(state.borrow().last_fetch, Some((_, true)))
    }

    /// Fetches the keys regularly and on demand. The future can be dropped and created again.
    pub(crate) async fn run(&self, config: &JwtConfig, security: &Security) -> Infallible {
        loop {
            let last_fetch = self.state.borrow().last_fetch;
            if let Some((at, succeeded)) = last_fetch {
                sleep_until(at + MIN_INTERVAL).await;
                let interval = if succeeded {
                    REFRESH_INTERVAL
                } else {
                    RETRY_INTERVAL
                };
                // Each waiting login holds a receiver.
                while self.state.receiver_count() == 0
                    && !self.is_stale.swap(false, Ordering::Relaxed)
                    && (timeout_at(at + interval, self.wanted.notified()).await).is_ok()
                {
                }
            }
            let result = timeout(FETCH_TIMEOUT, Box::pin(self.fetch(config))).await;
            let result = result.unwrap_or(Err(FetchError::Timeout));
            let keys = result.inspect_err(|error| {
                let server = &self.endpoint.server;
                warn!(code = "SEC002", %server, %error, "failed to fetch the token keys");
            });
            let previous = self.keys();
            self.state.send_modify(|state| {
                state.last_fetch = Some((Instant::now(), keys.is_ok()));
                state.error = keys.as_ref().err().map(ToString::to_string);
                if let Ok(keys) = keys {
                    state.keys = Arc::new(keys);
                }
            });
            if !previous.digests().eq(self.keys().digests()) {
                security.recheck();
            }
        }
    }

    async fn fetch(&self, config: &JwtConfig) -> Result<KeySet, FetchError> {
        let token = config.token.as_ref().map(Secret::current);
        let token = token.as_ref().map(Secret::expose);
        let mut body = get(&self.endpoint, token).await?;
        if self.is_discovery {
            body = get(&self.discover(&body, config)?, token).await?;
        }
        Ok(KeySet::parse_published(&body)?)
    }

    /// Returns the URL of the keys from a discovery document.
    fn discover(&self, document: &[u8], config: &JwtConfig) -> Result<JsonEndpoint, FetchError> {
        let metadata: Metadata = serde_json::from_slice(document).or(Err(FetchError::Metadata))?;
        // OpenID Connect Discovery 1.0 §4.3
        if config.issuer.as_ref() != Some(&metadata.issuer) {
            return Err(FetchError::OtherIssuer(metadata.issuer));
        }
        let endpoint = JsonEndpoint::new(&metadata.jwks_uri, config.ca_file.as_ref());
        let endpoint = endpoint.or(Err(FetchError::Metadata))?;
        let is_local = endpoint.server.is_loopback() && self.endpoint.server.is_loopback();
        if endpoint.server.tls || is_local {
            Ok(endpoint)
        } else {
            Err(FetchError::Unencrypted)
        }
    }
}

async fn get(endpoint: &JsonEndpoint, token: Option<&str>) -> Result<Vec<u8>, FetchError> {
    match endpoint.request(None, token).await? {
        (StatusCode::OK, body) => Ok(body),
        (status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), _) => {
            Err(FetchError::Unauthorized(status))
        }
        (status, _) => Err(FetchError::Status(status)),
    }
}
