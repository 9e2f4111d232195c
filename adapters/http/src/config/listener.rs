//! The HTTP keys of a `[[listener]]`, and of `route.from` at one.

use schemars::JsonSchema;
use serde::Deserialize;
use smart_default::SmartDefault;
use weida_engine::config::{OneOrMany, Secret};
use weida_net::accept::ProxyProtocol;

/// The keys that an HTTP listener adds to `[[listener]]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct ListenerOptions {
    /// The load balancers that send a PROXY header of version 1 or 2, as IP addresses or as ranges
    /// such as `"10.0.0.0/24"`.
    pub(crate) proxy_protocol: ProxyProtocol,
}

/// `route.from` at an HTTP listener.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub(crate) struct SourceConfig {
    /// A filter such as `"plant/#"` for the path without its first `/`, or a list of them.
    #[default(vec!["#".to_owned()].into())]
    pub(crate) topic: OneOrMany<String>,
    /// The request methods that the route takes.
    #[default(vec![SourceMethod::Post])]
    pub(crate) methods: Vec<SourceMethod>,
    /// Makes the route carry requests, and returns the destination's reply as the response.
    pub(crate) reply: bool,
    /// Accepts only requests with an HMAC-SHA256 signature of their body, as GitHub sends it.
    pub(crate) signature: Option<SignatureConfig>,
    /// Headers that reach the destination although they look like credentials, such as
    /// `"X-Gitlab-Token"`. A trailing `*` is a wildcard, which never keeps `Authorization` or
    /// `Cookie`.
    pub(crate) keep_headers: Vec<String>,
}

/// A method with which a client sends a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum SourceMethod {
    /// For devices that report by calling a URL.
    Get,
    /// The usual method.
    Post,
    /// Treated like `POST`.
    Put,
}

impl From<SourceMethod> for http::Method {
    fn from(method: SourceMethod) -> Self {
        match method {
            SourceMethod::Get => Self::GET,
            SourceMethod::Post => Self::POST,
            SourceMethod::Put => Self::PUT,
        }
    }
}

/// The signature that a request must have.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub(crate) struct SignatureConfig {
    /// The secret that the sender signs with.
    pub(crate) secret: Secret,
    /// The header with the signature, in hexadecimal or Base64, with or without `sha256=`.
    #[serde(default = "default_signature_header")]
    pub(crate) header: String,
}

fn default_signature_header() -> String {
    "X-Hub-Signature-256".into()
}
