//! The HTTP keys of `route.from` at a `[[listener]]`.

use schemars::JsonSchema;
use serde::Deserialize;
use smart_default::SmartDefault;
use weida_bridge::config::OneOrMany;

/// `route.from` at an HTTP listener.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct SourceConfig {
    /// A filter such as `"plant/#"` for the path without its first `/`, or a list of them.
    #[default(vec!["#".to_owned()].into())]
    pub topic: OneOrMany<String>,
    /// Makes the route carry requests, and returns the destination's reply as the response.
    pub reply: bool,
}
