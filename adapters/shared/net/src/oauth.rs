//! Access tokens from the client credentials grant of OAuth 2 (RFC 6749 §4.4).
//!
//! A [`TokenSource`] has no task. The first caller that finds the token due renews it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use hyper::http::uri::PathAndQuery;
use hyper::{Request, StatusCode};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, timeout};
use tracing::warn;
use weida_engine::adapter::ComponentError;
use weida_engine::config::{
    BrokerConfig, ClientTlsConfig, Diagnostics, FilePath, Secret, Section, Time, is_secret, redact,
};
use weida_engine::{Untrusted, report};

use crate::http::{
    HttpClient, HttpEndpoint, HttpError, HttpOptions, HttpProxy, HttpTls, parse_url, read_body,
};
use crate::{BrokerUrl, Disconnect, DisconnectKind, check};

const MAX_RESPONSE_BYTES: usize = 256 << 10;
/// The assumed life of a token that comes without `expires_in`.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(300);
const MAX_LIFETIME: Duration = Duration::from_secs(86_400);
/// The delay after a failed request, and the first after a rejected token.
const MIN_DELAY: Duration = Duration::from_secs(1);
/// The longest delay between requests while a server rejects every token.
const MAX_DELAY: Duration = Duration::from_secs(60);

/// A login with OAuth 2 client credentials. The gateway fetches a token, and renews it before it
/// expires.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct OAuthConfig {
    /// The token endpoint, such as `"https://login.example/oauth2/token"`.
    pub token_url: String,
    /// The client's ID.
    pub client_id: String,
    /// The client's secret.
    pub client_secret: Secret,
    /// The scopes to request, separated by spaces.
    pub scope: Option<String>,
    /// Further parameters of the request, such as `{ audience = "https://api.example" }`.
    #[serde(default)]
    pub params: BTreeMap<String, String>,
    /// A PEM file with the authorities to trust for `token_url`. The default is the system's.
    pub ca_file: Option<FilePath>,
}

impl OAuthConfig {
    /// Validates the keys. `section` is the `oauth` table of `broker`.
    pub fn check(&self, broker: &BrokerConfig, section: &Section, out: &mut Diagnostics) {
        let location = section.key("token_url").without_excerpt();
        match parse_url(&self.token_url) {
            Err(error) => report!(out, error "E044" at location, "invalid `token_url`: {error}";
                help: "write https://HOST/PATH"),
            Ok((url, _)) if url.tls || url.is_loopback() || broker.allow_plaintext_password => {}
            Ok((url, _)) => report!(out, error "E023" at location,
                "the client secret would be sent to {} in clear text", url.host;
                help: "start the URL with https://, or add `allow_plaintext_password = true` \
                       to the `[[broker]]` table"),
        }
        if let Some(name) = self.params.keys().find(|name| is_secret(name)) {
            report!(out, error "E012" at section.key("params").without_excerpt(),
                "the parameter `{name}` is a secret, but is written in the configuration";
                help: "remove it; the gateway sends `client_secret`");
        }
        if let Some(path) = &self.ca_file {
            check::certificates(path, section.value("ca_file"), out);
        }
    }
}

/// An access token.
#[derive(Debug, Clone)]
pub struct Token {
    /// The token. It has only visible ASCII characters.
    pub secret: Secret,
    /// When it expires at the earliest.
    pub expires_at: Instant,
}

#[derive(Debug)]
struct Cache {
    /// The last token, and when it was requested.
    token: Option<(Token, Instant)>,
    /// The error of the last request.
    error: Option<Disconnect>,
    /// When the next request is due.
    due: Instant,
    /// Whether a server has rejected the last token.
    is_rejected: bool,
    /// The least age at which a rejected token is replaced. It grows while all tokens are rejected.
    delay: Duration,
}

/// Fetches, caches and renews the token of one client.
#[derive(Debug)]
pub struct TokenSource {
    config: OAuthConfig,
    server: BrokerUrl,
    target: PathAndQuery,
    client: HttpClient,
    timeout: Duration,
    cache: Mutex<Cache>,
    /// Held during a request. Says whether the server wants the login in the body.
    login_in_body: tokio::sync::Mutex<bool>,
}

impl TokenSource {
    /// Creates a source, without a request. It uses the broker's `proxy` and `connect_timeout`.
    ///
    /// # Errors
    ///
    /// Fails if a URL is invalid, which [`OAuthConfig::check`] reports too.
    pub fn new(config: &OAuthConfig, broker: &BrokerConfig) -> Result<Self, ComponentError> {
        let (server, target) = parse_url(&config.token_url)?;
        let options = HttpOptions {
            tls: HttpTls::Broker(ClientTlsConfig {
                ca_file: config.ca_file.clone(),
                ..ClientTlsConfig::default()
            }),
            proxy: HttpProxy::of_broker(broker)?,
            ..HttpOptions::default()
        };
        Ok(Self {
            config: config.clone(),
            client: HttpClient::new(HttpEndpoint::Url(server.clone()), options),
            server,
            target,
            timeout: (broker.connect_timeout).map_or(Duration::from_secs(10), Time::get),
            cache: Mutex::new(Cache {
                token: None,
                error: None,
                due: Instant::now(),
                is_rejected: false,
                delay: Duration::ZERO,
            }),
            login_in_body: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the current token, which is renewed after four fifths of its life. While a renewal
    /// fails, the previous token is used until it expires.
    ///
    /// # Errors
    ///
    /// Fails if there is no valid token and the token endpoint does not issue one in time.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future abandons its request, and the next call repeats it.
    pub async fn token(&self) -> Result<Token, Disconnect> {
        // Only a caller without a usable token waits for the request of another.
        let mut login_in_body = match (self.login_in_body.try_lock(), self.usable_token()) {
            (Ok(guard), _) => guard,
            (Err(_), Some(token)) => return Ok(token),
            (Err(_), None) => self.login_in_body.lock().await,
        };
        let started = Instant::now();
        if started >= self.cache.lock().due {
            let result = timeout(self.timeout, Box::pin(self.fetch(&mut login_in_body))).await;
            let timed_out = |_| Err(self.error("no response within `connect_timeout`"));
            self.store(result.unwrap_or_else(timed_out), started);
        }
        let usable = self.usable_token();
        let cache = self.cache.lock();
        match (usable, &cache.error, &cache.token) {
            (Some(token), ..) => Ok(token),
            (None, Some(error), _) => Err(error.clone()),
            // It is too early to replace it, and the server may accept it after all.
            (None, None, Some((token, _))) => Ok(token.clone()),
            (None, None, None) => Err(Disconnect::TIMED_OUT),
        }
    }

    /// Records that a server has rejected `token`, so that [`token`](Self::token) replaces it. If
    /// its replacements are rejected too, the delay between them grows to a minute.
    pub fn reject(&self, token: &Token) {
        let cache = &mut *self.cache.lock();
        if let Some((current, requested_at)) = &cache.token
            && current.secret == token.secret
            && !std::mem::replace(&mut cache.is_rejected, true)
        {
            cache.due = cache.due.min(*requested_at + cache.delay);
        }
    }

    fn usable_token(&self) -> Option<Token> {
        let cache = self.cache.lock();
        let (token, _) = cache.token.as_ref()?;
        (!cache.is_rejected && Instant::now() < token.expires_at).then(|| token.clone())
    }

    fn store(&self, result: Result<(Secret, Duration), Disconnect>, requested_at: Instant) {
        let mut cache = self.cache.lock();
        match result {
            Ok((secret, lifetime)) => {
                cache.delay = if std::mem::take(&mut cache.is_rejected) {
                    (cache.delay * 2).clamp(MIN_DELAY, MAX_DELAY)
                } else {
                    Duration::ZERO
                };
                let expires_at = requested_at + lifetime;
                cache.token = Some((Token { secret, expires_at }, requested_at));
                cache.error = None;
                cache.due = requested_at + lifetime * 4 / 5;
            }
            Err(error) => {
                if cache.error.is_none() && cache.token.is_some() {
                    warn!(code = "SEC010", %error, "failed to renew the OAuth token");
                }
                cache.error = Some(error);
                cache.due = Instant::now() + MIN_DELAY;
            }
        }
    }

    /// Requests a token, and returns it with its lifetime.
    async fn fetch(&self, login_in_body: &mut bool) -> Result<(Secret, Duration), Disconnect> {
        let secret = self.config.client_secret.current();
        let is_refusal = |status: StatusCode| matches!(status.as_u16(), 400 | 401 | 403);
        let (mut status, mut json) = self.post(&secret, *login_in_body).await?;
        // Every server must accept Basic authentication (RFC 6749 §2.3.1), but not all do.
        if is_refusal(status)
            && let Ok(other) = self.post(&secret, !*login_in_body).await
            && other.0.is_success()
        {
            (*login_in_body, (status, json)) = (!*login_in_body, other);
        }
        if !status.is_success() {
            let texts = ["error", "error_description"].map(|name| json[name].as_str());
            let text = Vec::from_iter(texts.into_iter().flatten()).join(": ");
            let plain = secret.expose();
            let encoded = form_encode(secret.expose());
            let text = redact(&text, [plain, &encoded, &self.basic_credentials(&secret)]);
            let mut error = self.error(format_args!("{status} {:?}", Untrusted(&text)));
            if is_refusal(status) {
                let remedy = "Correct `oauth.client_id`, its secret or `oauth.scope`, and reload.";
                error = error.broken().with_remedy(remedy);
            }
            return Err(error);
        }
        let is_valid = |text: &&str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_graphic());
        let token = json["access_token"].as_str().filter(is_valid);
        let token = token.ok_or_else(|| self.error("the response has no valid `access_token`"))?;
        // Some servers write the number as a string.
        let seconds = &json["expires_in"];
        let seconds = seconds.as_f64().or_else(|| seconds.as_str()?.parse().ok());
        let lifetime = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
        let lifetime = lifetime.filter(|lifetime| !lifetime.is_zero());
        let lifetime = lifetime.unwrap_or(DEFAULT_LIFETIME);
        Ok((Secret::new(token), lifetime.clamp(MIN_DELAY, MAX_LIFETIME)))
    }

    fn basic_credentials(&self, secret: &Secret) -> String {
        let login = [&self.config.client_id, secret.expose()].map(form_encode);
        BASE64.encode(login.join(":").as_bytes())
    }

    async fn post(
        &self,
        secret: &Secret,
        login_in_body: bool,
    ) -> Result<(StatusCode, Value), Disconnect> {
        let config = &self.config;
        let mut request = Request::post(self.target.clone())
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .header(ACCEPT, "application/json");
        let mut form = BTreeMap::from([("grant_type", "client_credentials")]);
        form.extend(config.scope.as_deref().map(|scope| ("scope", scope)));
        form.extend(config.params.iter().map(|(name, text)| (&**name, &**text)));
        if login_in_body {
            form.insert("client_id", &config.client_id);
            form.insert("client_secret", secret.expose());
        } else {
            let credentials = self.basic_credentials(secret);
            request = request.header(AUTHORIZATION, format!("Basic {credentials}"));
        }
        let pair = |(name, text)| [name, text].map(form_encode).join("=");
        let form = Vec::from_iter(form.into_iter().map(pair)).join("&");
        let request = request.body(Bytes::from(form));
        let request = request.map_err(|error| self.error(error))?;
        // Requests are rare, and a firewall may have silently dropped the last connection.
        self.client.reset();
        let response = self.client.send_repeatable(request).await;
        let response = response.map_err(|error| match error {
            HttpError::Connect(_) => self
                .error(error)
                .with_remedy("Check that the authorization server runs, and its URL in `oauth`."),
            HttpError::TimedOut(_) | HttpError::Lost { .. } => self.error(error),
        })?;
        let status = response.status();
        let mut body = Vec::new();
        let read = read_body(response.into_body(), MAX_RESPONSE_BYTES, &mut body).await;
        read.map_err(|error| self.error(error))?;
        Ok((status, serde_json::from_slice(&body).unwrap_or_default()))
    }

    fn error(&self, detail: impl std::fmt::Display) -> Disconnect {
        Disconnect::new(DisconnectKind::Refused, "failed to get an OAuth token")
            .with_detail(format_args!("{}: {detail}", self.server))
    }
}

fn form_encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}
