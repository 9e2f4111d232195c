//! Verifies JSON Web Tokens (RFC 7519), following the practices of RFC 8725.

mod jwks;
mod provider;
mod shared_secret;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Header, Validation};
use serde_json::{Map, Value};
use weida_engine::access::auth::{Identity, LoginError, Security};
use weida_engine::config::MIB;
use weida_engine::config::files::read_small;

pub(crate) use self::jwks::Jwks;
use self::shared_secret::SharedSecret;
use crate::keys::KeySet;
use crate::{JwtConfig, LoadError, claims};

/// The largest token, in bytes.
const MAX_TOKEN_BYTES: usize = 16 * 1024;

/// How far the issuer's clock may be ahead when `nbf` is checked, in seconds.
const CLOCK_SKEW: u64 = 60;

const MALFORMED: LoginError = LoginError::Denied("the token is malformed or unsigned");
const EXPIRED: LoginError = LoginError::Denied("the token has expired");
const UNKNOWN_KEY: LoginError = LoginError::Denied("no key matches the token's `kid` and `alg`");
const BAD_SIGNATURE: LoginError = LoginError::BAD_SIGNATURE;

type Claims = Map<String, Value>;

/// One configured issuer of tokens.
pub(crate) struct Issuer {
    pub(crate) config: JwtConfig,
    keys: Keys,
}

#[derive(Clone)]
enum Keys {
    Shared(Arc<SharedSecret>),
    Local(Arc<KeySet>),
    Remote(Arc<Jwks>),
}

/// The facts about a verified token that decide whether a later configuration accepts it.
pub(crate) struct Issuance {
    key_digest: Box<[u8]>,
    issuer: Option<String>,
    audience: Vec<String>,
}

/// Returns whether a password is meant as a token: it starts with `{"` in Base64, and has two dots.
pub(crate) fn is_token(password: &[u8]) -> bool {
    password.starts_with(b"ey") && password.iter().filter(|byte| **byte == b'.').count() == 2
}

/// Verifies a token against the issuers that its `iss` claim selects.
///
/// If no known key has signed it, waits for the keys to be fetched again.
pub(crate) async fn verify(
    issuers: &[Issuer],
    token: &[u8],
) -> Result<(Identity, Issuance), LoginError> {
    let mut result = verify_with_known_keys(issuers, token);
    if let Err(UNKNOWN_KEY | BAD_SIGNATURE) = result {
        let (header, claims) = parse(token)?;
        // An issuer that names its keys gives a new key a new name.
        let may_be_new = header.kid.is_none() || matches!(result, Err(UNKNOWN_KEY));
        let named = issuers.iter().filter(|issuer| issuer.is_named(&claims));
        if let Some(jwks) = named.filter_map(Issuer::jwks).find(|_| may_be_new) {
            if !jwks.refresh().await {
                return Err(LoginError::Unavailable("the token keys cannot be fetched"));
            }
            result = verify_with_known_keys(issuers, token);
        }
    }
    result
}

/// Like [`verify`], but never waits.
pub(crate) fn verify_with_known_keys(
    issuers: &[Issuer],
    token: &[u8],
) -> Result<(Identity, Issuance), LoginError> {
    let (header, unverified) = parse(token)?;
    let mut error = LoginError::Denied("the token's issuer is not accepted");
    for issuer in issuers.iter().filter(|issuer| issuer.is_named(&unverified)) {
        match issuer.verify(token, &header) {
            Ok(verified) => return Ok(verified),
            Err(next) => error = next,
        }
    }
    Err(error)
}

/// Decodes a token without verifying it.
fn parse(token: &[u8]) -> Result<(Header, Claims), LoginError> {
    if token.len() > MAX_TOKEN_BYTES {
        return Err(LoginError::Denied("the token is larger than 16 KiB"));
    }
    let data = jsonwebtoken::dangerous::insecure_decode(token).or(Err(MALFORMED))?;
    match data.header.crit {
        // RFC 7515 §4.1.11
        Some(_) => Err(LoginError::Denied("the token has a critical extension")),
        None => Ok((data.header, data.claims)),
    }
}

impl Issuer {
    /// Reads the issuer's keys, or takes over those that one of `previous` has fetched.
    pub(crate) fn load(config: &JwtConfig, previous: &[Self]) -> Result<Self, LoadError> {
        provider::install();
        let url = config.keys_url();
        let has_same_url =
            |old: &&Self| old.config.keys_url() == url && old.config.ca_file == config.ca_file;
        let keys = if let Some(jwks) = previous.iter().filter(has_same_url).find_map(Self::jwks) {
            Keys::Remote(Arc::clone(jwks))
        } else if let Some(url) = &url {
            Keys::Remote(Arc::new(Jwks::new(url, config.ca_file.as_ref())?))
        } else if let Some(path) = &config.key_file {
            let bytes = read_small(path, MIB).map_err(|error| LoadError::file(path, error))?;
            let keys = KeySet::parse_file(&bytes).map_err(|error| LoadError::file(path, error))?;
            Keys::Local(Arc::new(keys))
        } else if let Some(secret) = &config.secret {
            // The configuration may be older than the file, whose secret must stay in use.
            match previous
                .iter()
                .find(|old| old.config.secret == config.secret)
            {
                Some(old) => old.keys.clone(),
                None => Keys::Shared(Arc::new(SharedSecret::new(secret))),
            }
        } else {
            Keys::Local(Arc::default())
        };
        let config = config.clone();
        Ok(Self { config, keys })
    }

    pub(crate) const fn jwks(&self) -> Option<&Arc<Jwks>> {
        match &self.keys {
            Keys::Shared(_) | Keys::Local(_) => None,
            Keys::Remote(jwks) => Some(jwks),
        }
    }

    /// Keeps the keys up to date.
    pub(crate) async fn run(&self, security: &Security) -> Infallible {
        match &self.keys {
            Keys::Shared(secret) => secret.run(security).await,
            Keys::Local(_) => std::future::pending().await,
            Keys::Remote(jwks) => jwks.run(&self.config, security).await,
        }
    }

    fn keys(&self) -> Arc<KeySet> {
        match &self.keys {
            Keys::Shared(secret) => secret.keys(),
            Keys::Local(keys) => Arc::clone(keys),
            Keys::Remote(jwks) => jwks.keys(),
        }
    }

    /// Returns the issuer's name and the reason, if its keys are missing or may be outdated.
    pub(crate) fn problem(&self) -> Option<(String, String)> {
        const NO_KEYS: &str = "the issuer has no usable key, so all its tokens are rejected";
        let problem = match self
            .jwks()
            .map_or(Some(Ok(())), |jwks| jwks.last_result())?
        {
            Ok(()) => self.keys().is_empty().then(|| NO_KEYS.to_owned())?,
            Err(error) => format!("cannot fetch the token keys: {error}"),
        };
        let name = self.config.issuer.as_deref().unwrap_or("jwt");
        Some((name.to_owned(), problem))
    }

    fn is_named(&self, claims: &Claims) -> bool {
        let issuer = self.config.issuer.as_deref();
        issuer.is_none() || issuer == claims.get("iss").and_then(Value::as_str)
    }

    /// Returns whether a token that was verified earlier would still be accepted.
    pub(crate) fn accepts(&self, token: &Issuance) -> bool {
        let JwtConfig {
            issuer, audience, ..
        } = &self.config;
        let is_for_us = if audience.is_empty() {
            token.audience.is_empty()
        } else {
            audience.iter().any(|ours| token.audience.contains(ours))
        };
        is_for_us
            && (issuer.is_none() || *issuer == token.issuer)
            && self.keys().digests().any(|key| *key == *token.key_digest)
    }

    fn verify(&self, token: &[u8], header: &Header) -> Result<(Identity, Issuance), LoginError> {
        let mut validation = Validation::new(header.alg);
        validation.leeway = CLOCK_SKEW;
        validation.validate_nbf = true;
        if !self.config.audience.is_empty() {
            validation.set_audience(&self.config.audience);
            validation.set_required_spec_claims(&["exp", "aud"]);
        }
        let keys = self.keys();
        let mut error = UNKNOWN_KEY;
        for key in keys.candidates(header) {
            match jsonwebtoken::decode::<Claims>(token, &key.decoding, &validation) {
                Ok(data) => return self.identify(&data.claims, &key.digest),
                Err(failure) => error = describe(failure.kind()),
            }
            if error != BAD_SIGNATURE {
                break;
            }
        }
        Err(error)
    }

    fn identify(&self, claims: &Claims, key: &[u8]) -> Result<(Identity, Issuance), LoginError> {
        let text = |name: &str| claims.get(name).and_then(Value::as_str);
        let seconds = claims.get("exp").and_then(Value::as_f64);
        let expiry = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
        let expiry = expiry.and_then(|expiry| UNIX_EPOCH.checked_add(expiry));
        // The connection ends at `exp`, so the clock skew does not apply to it.
        let expiry = expiry.filter(|expiry| SystemTime::now() < *expiry);
        let user = text(&self.config.user_claim);
        let identity = claims::identity(user.unwrap_or_default(), claims);
        let identity = identity.map_err(|error| match error {
            claims::IdentityError::User => LoginError::Denied("the token has no valid user name"),
            claims::IdentityError::TooManyClaims => LoginError::Denied(claims::TOO_MANY),
        })?;
        let audience = match claims.get("aud") {
            Some(Value::Array(list)) => list.iter().filter_map(Value::as_str).collect(),
            _ => Vec::from_iter(text("aud")),
        };
        let issuance = Issuance {
            key_digest: key.into(),
            issuer: text("iss").map(str::to_owned),
            audience: audience.into_iter().map(str::to_owned).collect(),
        };
        Ok((identity.with_expiry(expiry.ok_or(EXPIRED)?), issuance))
    }
}

fn describe(error: &ErrorKind) -> LoginError {
    match error {
        ErrorKind::InvalidSignature => BAD_SIGNATURE,
        ErrorKind::ExpiredSignature => EXPIRED,
        ErrorKind::ImmatureSignature => LoginError::Denied("the token is not valid yet"),
        ErrorKind::MissingRequiredClaim(claim) if claim == "exp" => {
            LoginError::Denied("the token has no `exp` claim")
        }
        ErrorKind::InvalidAudience | ErrorKind::MissingRequiredClaim(_) => {
            LoginError::Denied("the token's audience is not accepted")
        }
        _ => MALFORMED,
    }
}
