//! Keeps the keys from an issuer's JWKS URL up to date.
//!
//! Only [`Jwks::run`] contacts the server, so a server that hangs delays no login whose key is
//! known. While fetches fail, the previous keys stay valid.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::StatusCode;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tracing::warn;
use weida_bridge::access::auth::Security;
use weida_bridge::config::FilePath;
use weida_net::UrlError;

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
}

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Http(#[from] RequestError),
    #[error("no response within {} s", FETCH_TIMEOUT.as_secs())]
    Timeout,
    #[error("status {0}, but expected 200")]
    Status(StatusCode),
    #[error(transparent)]
    Keys(#[from] KeyError),
}

impl Jwks {
    pub(super) fn new(url: &str, ca_file: Option<&FilePath>) -> Result<Self, UrlError> {
        Ok(Self {
            endpoint: JsonEndpoint::new(url, ca_file)?,
            state: watch::Sender::default(),
            wanted: Notify::new(),
            is_stale: AtomicBool::new(false),
        })
    }

    pub(super) fn keys(&self) -> Arc<KeySet> {
        Arc::clone(&self.state.borrow().keys)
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
    pub(crate) async fn run(&self, security: &Security) -> Infallible {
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
            let result = timeout(FETCH_TIMEOUT, Box::pin(self.fetch())).await;
            let result = result.unwrap_or(Err(FetchError::Timeout));
            let keys = result.inspect_err(|error| {
                let server = &self.endpoint.server;
                warn!(code = "SEC002", %server, %error, "failed to fetch the token keys");
            });
            let previous = self.keys();
            self.state.send_modify(|state| {
                state.last_fetch = Some((Instant::now(), keys.is_ok()));
                if let Ok(keys) = keys {
                    state.keys = Arc::new(keys);
                }
            });
            if !previous.digests().eq(self.keys().digests()) {
                security.recheck();
            }
        }
    }

    async fn fetch(&self) -> Result<KeySet, FetchError> {
        match self.endpoint.request(None, None).await? {
            (StatusCode::OK, body) => Ok(KeySet::parse_published(&body)?),
            (status, _) => Err(FetchError::Status(status)),
        }
    }
}
