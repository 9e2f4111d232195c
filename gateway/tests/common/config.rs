//! Loads configurations through the library API.

use std::path::{Path, PathBuf};

use weida_gateway::config::{Config, ConfigInput, Diagnostics, load_text};
use weida_gateway::registry;

/// A small configuration.
pub(crate) const BASE: &str = r##"
[gateway]
data_dir = "data"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:7443"
[[listener]]
name = "mqtt-tls"
protocol = "mqtt"
bind = "127.0.0.1:1883"
auth = ["anonymous"]
[[route]]
name = "in"
from = { listener = "mqtt-tls", topic = "plant/#" }
to = { weida = "/mqtt", pattern = "publish" }
delivery = "at-most-once"
[[acl]]
principals = ["anonymous"]
listener = "mqtt-tls"
publish = ["#"]
[[acl]]
principals = ["peer:*"]
listener = "weida"
subscribe = ["/mqtt"]
"##;

pub(crate) type Loaded = Result<(Config, Diagnostics), Diagnostics>;

/// Returns a path relative to the root of the repository.
pub(crate) fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// Returns an input whose result does not depend on the memory of this machine.
pub(crate) fn input(file: PathBuf) -> ConfigInput {
    ConfigInput {
        file,
        environment: Vec::new(),
        allow_overcommit: true,
        adapters: registry::adapters(),
    }
}

pub(crate) fn load_with(text: &str, environment: &[(&str, &str)]) -> Loaded {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut input = input(folder.path().join("gateway.toml"));
    let variables = environment.iter();
    input.environment = variables
        .map(|(name, value)| ((*name).into(), (*value).into()))
        .collect();
    load_text(&input, text.to_owned())
}

pub(crate) fn diagnostics(result: Loaded) -> Diagnostics {
    result.map_or_else(|diagnostics| diagnostics, |(_, warnings)| warnings)
}

/// Returns the codes of all errors and warnings.
pub(crate) fn codes(result: Loaded) -> Vec<&'static str> {
    diagnostics(result).iter().map(|entry| entry.code).collect()
}

/// Returns the configuration, which must have no errors or warnings.
#[track_caller]
pub(crate) fn assert_valid(result: Loaded) -> Config {
    match result {
        Ok((config, warnings)) if warnings.is_empty() => config,
        result => panic!("{}", diagnostics(result).to_text(false)),
    }
}
