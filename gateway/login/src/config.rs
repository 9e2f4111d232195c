//! The `[[credential]]` table.

use std::path::Path;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Deserialize;
use smart_default::SmartDefault;
use weida_engine::adapter::setup::shell_word;
use weida_engine::config::{DAY, Diagnostics, FilePath, OneOrMany, Secret, Section, Time, files};
use weida_engine::report;

use crate::http::parse_url;
use crate::keys::{KeySet, MIN_SECRET_BYTES};
use crate::passwd::{PasswdError, PasswordFile, concurrent_checks};

/// The processor time for all slow hashes of a file from which `check` warns.
const SLOW_FILE: Duration = Duration::from_secs(15);

/// The path of an issuer's metadata, below the issuer's URL.
pub(crate) const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";

/// `[[credential]]`: a source of logins. Set one of `file`, `jwt` and `http`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
pub struct CredentialConfig {
    /// A password file, for `auth = ["password"]`: the file that `weida-gateway passwd` edits, or
    /// one with the hashes of Mosquitto or bcrypt.
    pub file: Option<FilePath>,
    /// An issuer of JSON Web Tokens, for `auth = ["jwt"]`.
    pub jwt: Option<JwtConfig>,
    /// A server that checks passwords, for `auth = ["http"]`.
    pub http: Option<CalloutConfig>,
}

/// An issuer of JSON Web Tokens. Set at most one of `jwks_url`, `key_file` and `secret`. Without
/// them, the keys are found by OpenID discovery at `issuer`.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct JwtConfig {
    /// The URL of the issuer's JSON Web Key Set or discovery document. The keys are fetched every
    /// minute.
    pub jwks_url: Option<String>,
    /// A file with the issuer's public keys, as PEM or as a JSON Web Key Set. It is read again when
    /// it changes.
    pub key_file: Option<FilePath>,
    /// The shared secret of HS256, HS384 or HS512, with at least 32 bytes.
    pub secret: Option<Secret>,
    /// The required `iss` claim. It must be set with `jwks_url`.
    pub issuer: Option<String>,
    /// The accepted values of the `aud` claim. It must be set if the keys are fetched. Without it,
    /// only tokens without that claim are accepted.
    pub audience: OneOrMany<String>,
    /// The claim that holds the user name.
    #[default("sub".into())]
    pub user_claim: String,
    /// A bearer token for fetching the keys, such as that of a Kubernetes service account.
    pub token: Option<Secret>,
    /// A PEM file with the authorities to trust when fetching the keys. The default is the system's.
    pub ca_file: Option<FilePath>,
}

/// A server that decides on each login.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
pub struct CalloutConfig {
    /// The URL to which the gateway posts the user name and the password.
    pub url: String,
    /// A bearer token with which the gateway authenticates to the server.
    pub token: Option<Secret>,
    /// How long a login waits for the server before it is rejected.
    #[serde(default = "default_timeout")]
    pub timeout: Time<100, 60_000>,
    /// How long the gateway remembers an accepted login.
    #[serde(default = "default_cache_ttl")]
    pub cache_ttl: Time<0, DAY>,
    /// A PEM file with the authorities to trust for `url`. The default is the system's.
    pub ca_file: Option<FilePath>,
    /// Allows sending passwords to another machine without TLS.
    #[serde(default)]
    pub allow_plaintext_password: bool,
}

const fn default_timeout() -> Time<100, 60_000> {
    Time::new(3000)
}

const fn default_cache_ttl() -> Time<0, DAY> {
    Time::new(60_000)
}

impl CredentialConfig {
    /// Returns the file whose changes take effect without a change of the configuration.
    #[must_use]
    pub fn watched_file(&self) -> Option<&Path> {
        let keys = self.jwt.as_ref().and_then(|jwt| jwt.key_file.as_deref());
        self.file.as_deref().or(keys)
    }

    /// Validates the table and the files that it names.
    pub fn check(&self, section: &Section, out: &mut Diagnostics) {
        check_exactly_one(&["file", "jwt", "http"], section, out);
        if let Some(path) = &self.file {
            check_password_file(path, section, out);
        }
        if let Some(jwt) = &self.jwt {
            jwt.check(&section.section("jwt"), out);
        }
        if let Some(http) = &self.http {
            let section = section.section("http");
            let is_exposed = check_url(&http.url, "url", http.ca_file.as_ref(), &section, out);
            if is_exposed && !http.allow_plaintext_password {
                report!(out, error "E023" at section.key("url").without_excerpt(),
                    "passwords would cross the network unencrypted";
                    help: "start the URL with https://, or add `allow_plaintext_password = true`");
            }
        }
    }
}

impl JwtConfig {
    /// Returns the URL of the key set or of the discovery document, unless the keys are local.
    pub(crate) fn keys_url(&self) -> Option<String> {
        let is_local = self.key_file.is_some() || self.secret.is_some();
        let issuer = self.issuer.as_ref();
        let issuer = issuer.filter(|issuer| !is_local && issuer.contains("://"));
        let discovery = |issuer: &String| issuer.trim_end_matches('/').to_owned() + DISCOVERY_PATH;
        self.jwks_url.clone().or_else(|| issuer.map(discovery))
    }

    fn check(&self, section: &Section, out: &mut Diagnostics) {
        let url = self.keys_url();
        let is_discovered = url.is_some() && self.jwks_url.is_none();
        if !is_discovered {
            check_exactly_one(&["jwks_url", "key_file", "secret"], section, out);
        }
        if let Some(url) = &url {
            let key = if is_discovered { "issuer" } else { "jwks_url" };
            if check_url(url, key, self.ca_file.as_ref(), section, out) {
                report!(out, error "E023" at section.value(key),
                    "an attacker on the network could replace keys that are fetched without TLS";
                    help: "start the URL with https://, or save the keys and set `key_file`");
            }
            if self.issuer.is_none() || self.audience.is_empty() {
                report!(out, error "E009" at section.key(key),
                    "without `issuer` and `audience`, tokens for other services would be accepted";
                    help: "set both to the `iss` and `aud` claims of your clients' tokens");
            }
        }
        let location = section.value("key_file");
        if let Some(path) = &self.key_file
            && let Some(bytes) = files::read_if_available(path, &location, out)
        {
            match KeySet::parse_file(&bytes) {
                Ok(keys) if keys.is_empty() => report!(out, warning "W015" at location,
                    "{} has no usable key, so all tokens are rejected", path.display();
                    help: "add a public key for RSA, P-256, P-384 or Ed25519 signatures"),
                Ok(keys) if keys.has_secret() => files::check_private(path, &location, out),
                Ok(_) => {}
                Err(error) => report!(out, unavailable "E052" at location,
                    "{}: {error}", path.display();
                    help: "write the issuer's public key as PEM, or its JSON Web Key Set. For \
                           HS256, set `secret_file` instead"),
            }
        }
        let secret = self.secret.as_ref().map(Secret::expose);
        if secret.is_some_and(|secret| secret.len() < MIN_SECRET_BYTES) {
            report!(out, error "E052" at section.location().without_excerpt(),
                "the secret has fewer than {MIN_SECRET_BYTES} bytes, so it could be guessed from \
                 any token"; help: "create one with `openssl rand -hex 32`");
        }
    }
}

fn check_exactly_one(keys: &[&str; 3], section: &Section, out: &mut Diagnostics) {
    let forms = |key: &str| ["", "_env", "_file"].map(|suffix| format!("{key}{suffix}"));
    let is_set = |key: &&&str| forms(key).iter().any(|form| section.has(form));
    if keys.iter().filter(is_set).count() != 1 {
        let [first, second, third] = keys;
        report!(out, error "E009" at section.location().without_excerpt(),
            "this table needs exactly one of `{first}`, `{second}` and `{third}`";
            help: "set one of them, and write another `[[credential]]` for each further one");
    }
}

fn check_password_file(path: &Path, section: &Section, out: &mut Diagnostics) {
    let name = path.display();
    let word = shell_word(&path.to_string_lossy());
    let location = section.value("file");
    if !files::is_in_snapshot(path) && !path.exists() {
        return report!(out, unavailable "E013" at location, "{name} does not exist";
            help: "run `weida-gateway passwd --file {word} set NAME` to create it");
    }
    files::check_private(path, &location, out);
    match PasswordFile::read(path) {
        Ok(file) => {
            let (count, total) = file.slow_hashes();
            if total >= SLOW_FILE {
                let seconds = total.as_secs().div_ceil(concurrent_checks() as u64);
                report!(out, warning "W029" at location,
                    "{name} has {count} slow hashes, so its users need about {seconds} s to log in \
                     after a restart";
                    help: "give devices passwords from `weida-gateway passwd generate`, which are \
                           fast to check");
            }
        }
        Err(PasswdError::Read(error)) => {
            report!(out, unavailable "E013" at location, "cannot read {name}: {error}";
                help: "give the path of a regular file of at most 1 GiB that the gateway may read");
        }
        Err(error) => report!(out, unavailable "E052" at location, "{name}: {error}";
            help: "delete that line, and add the user with `weida-gateway passwd --file {word} \
                   set NAME`"),
    }
}

/// Validates a URL, and returns whether it reaches another machine without TLS.
fn check_url(
    url: &str,
    key: &str,
    ca_file: Option<&FilePath>,
    section: &Section,
    out: &mut Diagnostics,
) -> bool {
    if let Some(path) = ca_file {
        weida_net::check::certificates(path, section.value("ca_file"), out);
    }
    let parsed = parse_url(url).inspect_err(|error| {
        report!(out, error "E044" at section.key(key).without_excerpt(), "invalid `{key}`: {error}";
            help: "write https://HOST/PATH");
    });
    parsed.is_ok_and(|(server, _)| !server.tls && !server.is_loopback())
}
