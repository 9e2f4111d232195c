//! Opens a client: TLS, the choice of a SASL mechanism, and the login.

use std::future::ready;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::stream::{FuturesUnordered, StreamExt};
use krafka::__private::kafka_metadata;
use krafka::auth::{AuthConfig, OAuthBearerToken, TlsConfig, TlsIdentity};
use krafka::{Kafka, KrafkaError, MetadataRecoveryStrategy};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use weida_engine::adapter::ComponentError;
use weida_engine::config::{Alpn, BrokerConfig, Secret, Time, files};
use weida_net::oauth::{Token, TokenSource};
use weida_net::{
    BrokerUrl, Disconnect, DisconnectKind, ExpectedServer, Protocol, Retry, ServerPool,
    longest_transfer, resolve, with_timeout,
};

use super::{Client, explain};
use crate::config::{BrokerOptions, Mechanism, URLS};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The shortest time that a request may take. A longer `connect_timeout` raises it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The idle time before the first TCP keepalive probe. Linux gives up 45 s later, which ends a long
/// download from a broker that is gone.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const MAX_TRANSFER_TIME: Duration = Duration::from_secs(1800);
/// How often the client certificate is read again, for the connections that the library opens.
const TLS_RELOAD: Duration = Duration::from_secs(60);
/// The library fetches a new token 30 s before the expiry that it was told, and refuses to use one
/// after that. With this lifetime, it keeps a token for 2 s, so that the token's source decides
/// when to renew it.
const STATED_TOKEN_LIFETIME: Duration = Duration::from_secs(32);

/// The state that the clients of one `[[broker]]` share.
#[derive(Debug, Clone)]
pub(crate) struct Broker {
    pub(crate) name: Arc<str>,
    pub(crate) urls: Vec<BrokerUrl>,
    pub(crate) pool: ServerPool,
    pub(crate) options: BrokerOptions,
    /// How long a client may take to finish its work. A shutdown leaves the components at least
    /// half of `drain_timeout`.
    pub(crate) close_timeout: Duration,
    config: BrokerConfig,
    /// The time that a request or response may need on the line, besides the usual timeout.
    transfer_time: Duration,
    tokens: Option<Arc<Tokens>>,
}

/// The source of the tokens for `OAUTHBEARER`.
#[derive(Debug)]
enum Tokens {
    Secret(Secret),
    /// An authorization server, and the token that was used last.
    Server(Box<TokenSource>, Mutex<Option<Token>>),
}

impl Tokens {
    async fn current(&self) -> Result<Secret, Disconnect> {
        Ok(match self {
            Self::Secret(secret) => secret.current(),
            Self::Server(source, last) => {
                let token = source.token().await?;
                last.lock().insert(token).secret.clone()
            }
        })
    }

    /// Returns the current token in the form that the library's cache needs.
    async fn provide(&self) -> krafka::Result<OAuthBearerToken> {
        let secret = self.current().await;
        let secret = secret.map_err(|error| KrafkaError::auth(error.to_string()))?;
        let expiry = (SystemTime::now() + STATED_TOKEN_LIFETIME).duration_since(UNIX_EPOCH);
        let expiry = i64::try_from(expiry.unwrap_or_default().as_millis()).unwrap_or(i64::MAX);
        Ok(OAuthBearerToken::new(secret.expose()).with_lifetime_ms(expiry))
    }

    fn reject(&self) {
        if let Self::Server(source, last) = self
            && let Some(token) = &*last.lock()
        {
            source.reject(token);
        }
    }
}

impl Broker {
    pub(crate) fn new(
        name: &Arc<str>,
        config: &BrokerConfig,
        options: &BrokerOptions,
        drain_timeout: Duration,
    ) -> Result<Self, ComponentError> {
        let urls = config.url.iter().map(|url| URLS.parse(url));
        let urls: Vec<_> = urls.collect::<Result<_, _>>()?;
        let tokens = match &options.oauth {
            Some(oauth) => {
                let source = Box::new(TokenSource::new(oauth, config)?);
                Some(Tokens::Server(source, Mutex::default()))
            }
            None => options.token.clone().map(Tokens::Secret),
        };
        Ok(Self {
            name: Arc::clone(name),
            pool: ServerPool::new(urls.clone(), config.reconnect.into()),
            urls,
            options: options.clone(),
            close_timeout: drain_timeout * 2 / 5,
            config: config.clone(),
            transfer_time: Duration::ZERO,
            tokens: tokens.map(Arc::new),
        })
    }

    pub(crate) fn expected_server(&self) -> Option<ExpectedServer> {
        ExpectedServer::of_broker(Protocol::Kafka, &self.config)
    }

    fn connect_timeout(&self) -> Duration {
        let configured = self.config.connect_timeout;
        configured.map_or(CONNECT_TIMEOUT, Time::get)
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        REQUEST_TIMEOUT.max(self.connect_timeout() * 2) + self.transfer_time
    }

    /// Returns the settings for a client that transfers records of up to `bytes`.
    ///
    /// The library cannot see a transfer's progress, and closes the connection when any request on
    /// it times out. Large transfers therefore need their own client, while the requests of the
    /// usual one show whether the cluster is alive.
    pub(crate) fn for_transfers_of(&self, bytes: usize) -> Self {
        Self {
            transfer_time: longest_transfer(bytes).min(MAX_TRANSFER_TIME),
            ..self.clone()
        }
    }

    /// Logs in at `url`, and verifies that one of the cluster's advertised addresses works.
    pub(crate) async fn connect(&self, url: &BrokerUrl) -> Result<Client, Disconnect> {
        let limit = self.connect_timeout();
        let kafka = with_timeout(limit, Box::pin(self.log_in(url))).await?;
        let brokers = kafka_metadata(&kafka).brokers();
        let client = Client {
            kafka,
            nodes: Mutex::new(brokers.clone()),
            refresh_requested: Notify::new(),
            connected_at: Mutex::new(Instant::now()),
        };
        let mut attempts = FuturesUnordered::new();
        for broker in &brokers {
            attempts.push(client.reach(broker.id()));
        }
        let mut reached = Ok(());
        while let Some(result) = attempts.next().await {
            reached = result;
            if reached.is_ok() {
                break;
            }
        }
        drop(attempts);
        reached?;
        if brokers.len() > 1 {
            let parse = |address| URLS.parse_authority(address, url.tls).ok();
            let addresses = brokers.iter().map(krafka::BrokerInfo::address);
            self.pool.discover(addresses.filter_map(parse));
        }
        Ok(client)
    }

    async fn log_in(&self, url: &BrokerUrl) -> Result<Kafka, Disconnect> {
        // The library starts a lookup for each attempt, and a silent name server lets them pile up.
        resolve(&url.host, url.port).await?;
        let result = match (&self.config.username, &self.config.password, &self.tokens) {
            (Some(user), Some(password), _) => self.open_with_password(url, user, password).await,
            (_, _, Some(tokens)) => {
                let token = tokens.current().await?;
                let result = self.open_with_tokens(url, &token, Arc::clone(tokens)).await;
                if matches!(result, Err(KrafkaError::Auth { .. })) {
                    tokens.reject();
                }
                result
            }
            _ => self.open(url, AuthConfig::plaintext()).await,
        };
        match result {
            Ok(kafka) => Ok(kafka),
            Err(error) => Err(self.diagnose(url, &error).await),
        }
    }

    async fn open_with_tokens(
        &self,
        url: &BrokerUrl,
        first: &Secret,
        tokens: Arc<Tokens>,
    ) -> krafka::Result<Kafka> {
        // A failed attempt with a provider would leave its renewal task running forever.
        self.open(url, AuthConfig::sasl_oauthbearer(first.expose()))
            .await?;
        let auth = AuthConfig::sasl_oauthbearer_provider(move || {
            let tokens = Arc::clone(&tokens);
            async move { tokens.provide().await }
        });
        self.open(url, auth).await
    }

    /// Tries the mechanisms from the strongest to the weakest.
    async fn open_with_password(
        &self,
        url: &BrokerUrl,
        user: &str,
        password: &Secret,
    ) -> krafka::Result<Kafka> {
        use Mechanism::{Plain, ScramSha256, ScramSha512};

        let mechanisms: &[Mechanism] = match &self.options.kafka.mechanism {
            Some(named) => std::slice::from_ref(named),
            None if url.tls => &[ScramSha512, ScramSha256, Plain],
            None => &[ScramSha512, ScramSha256],
        };
        let password = password.current();
        let mut refusal = None;
        for mechanism in mechanisms {
            let auth = match mechanism {
                ScramSha512 => AuthConfig::sasl_scram_sha512(user, password.expose()),
                ScramSha256 => AuthConfig::sasl_scram_sha256(user, password.expose()),
                Plain => AuthConfig::sasl_plain(user, password.expose()),
            };
            // Kafka stores a password for each SCRAM mechanism, and a user may have only one of
            // them. But a broker that offers SCRAM never gets the password itself.
            let was_offered = refusal.as_ref().is_some_and(|error| !is_not_offered(error));
            if was_offered && *mechanism == Plain {
                break;
            }
            match self.open(url, auth).await {
                Err(KrafkaError::Auth { .. }) if was_offered => {}
                Err(error @ KrafkaError::Auth { .. }) => refusal = Some(error),
                result => return result,
            }
        }
        Err(refusal.expect("there is at least one mechanism"))
    }

    async fn open(&self, url: &BrokerUrl, mut auth: AuthConfig) -> krafka::Result<Kafka> {
        let address = if url.host.contains(':') {
            format!("[{}]:{}", url.host, url.port)
        } else {
            format!("{}:{}", url.host, url.port)
        };
        if url.tls {
            auth = auth.with_tls(self.tls()?);
        }
        let builder = Kafka::builder(address)
            .client_id("weida-gateway")
            .security(auth)
            .connect_timeout(self.connect_timeout())
            .request_timeout(self.request_timeout())
            .tcp_keepalive(Some(KEEPALIVE_IDLE))
            .tls_reload_interval(url.tls.then_some(TLS_RELOAD))
            // The library would forget the other brokers. `keep_connected` starts over instead.
            .metadata_recovery_strategy(MetadataRecoveryStrategy::None);
        Box::pin(builder.connect()).await
    }

    /// Passes the files' contents, because the library skips a section after a byte order mark.
    fn tls(&self) -> krafka::Result<TlsConfig> {
        fn read(path: &Path) -> krafka::Result<Vec<u8>> {
            let unreadable =
                |error| KrafkaError::config(format!("cannot read {}: {error}", path.display()));
            Ok(files::read_pem(path).map_err(unreadable)?.to_vec())
        }

        let config = self.config.tls.clone().unwrap_or_default();
        let mut tls = match &config.ca_file {
            Some(path) => TlsConfig::new().with_ca_cert_pem(read(path)?),
            None => TlsConfig::new().with_native_roots(),
        };
        if let (Some(chain), Some(key)) = (config.cert_file, config.key_file) {
            let identity = move || Ok(TlsIdentity::from_pem(read(&chain)?, read(&key)?));
            tls = tls.with_client_identity_provider(move || ready(identity()));
        }
        if let Some(name) = config.server_name {
            tls = tls.with_sni_hostname(name);
        }
        Ok(match config.alpn {
            Alpn::Off => tls,
            Alpn::Protocol => tls.with_kafka_alpn(),
            Alpn::Name(name) => tls.with_alpn_protocols(vec![name.into_bytes()]),
        })
    }

    /// Names the cause of a failed connection attempt.
    async fn diagnose(&self, url: &BrokerUrl, error: &KrafkaError) -> Disconnect {
        let problem = Disconnect {
            is_route_only: false,
            ..explain(error)
        };
        if is_not_offered(error) {
            let reason = "the broker does not offer the login's SASL mechanism";
            let remedy = "Use one that the broker lists. PLAIN needs kafkas:// or \
                          `kafka.mechanism = \"PLAIN\"`.";
            let refusal = Disconnect::new(DisconnectKind::Refused, reason);
            return refusal.with_detail(error).with_remedy(remedy).broken();
        }
        if problem.kind == DisconnectKind::Refused {
            return match self.tokens {
                // No account is locked by a wrong token, and the next one may be valid.
                Some(_) => problem.with_retry(Retry::Backoff),
                None => problem,
            };
        }
        // The shared dialer has better explanations for network and certificate problems.
        match Box::pin(weida_net::dial(url, self.config.tls.as_ref(), &[])).await {
            Err(cause) => cause,
            Ok(_) if problem.kind == DisconnectKind::Unreachable => {
                let reason = if url.tls {
                    "the broker closed the connection; its listener may need a login or \
                             another client certificate"
                } else {
                    "the broker closed the connection; its listener may need a login or \
                              kafkas://"
                };
                Disconnect::new(DisconnectKind::Handshake, reason).with_detail(error).with_remedy("Compare the login and the scheme of `url` with the listener's security protocol.")
            }
            Ok(_) => problem,
        }
    }
}

fn is_not_offered(error: &KrafkaError) -> bool {
    matches!(error, KrafkaError::Auth { message, .. } if message.contains("UnsupportedSaslMechanism"))
}
