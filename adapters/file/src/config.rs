//! The configuration keys of folders and of their routes, and their checks.

use std::collections::BTreeMap;
use std::path::PathBuf;

use percent_encoding::percent_decode_str;
use rustix::fs::{StatVfsMountFlags, statvfs};
use schemars::JsonSchema;
use serde::Deserialize;
use weida_engine::config::{
    BrokerConfig, Diagnostics, GIB, KIB, SECOND, Section, Size, Time, YEAR,
};
use weida_engine::report;

/// The keys of all brokers that mean nothing for a folder.
const NETWORK_KEYS: [&str; 7] = [
    "username",
    "password",
    "tls",
    "allow_plaintext_password",
    "proxy",
    "proxy_password",
    "connect_timeout",
];

/// The keys of a `[[broker]]` with a `file://` URL.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct BrokerOptions {
    /// The limits of a folder. Without them, the gateway deletes no file.
    pub(crate) file: Retention,
}

/// The limits of a folder. They apply only to the files that this gateway has created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct Retention {
    /// Deletes a file that was last written this long ago. By default, files are kept.
    pub(crate) max_age: Option<Time<SECOND, { 100 * YEAR }>>,
    /// Deletes the oldest files while all together are larger than this. By default, there is no
    /// limit.
    pub(crate) max_bytes: Option<Size<KIB, { 1024 * 1024 * GIB }>>,
}

/// Returns the folder of a `[[broker]]`, unless its `url` is invalid.
pub(crate) fn folder_of(config: &BrokerConfig) -> Option<PathBuf> {
    let [url] = &config.url[..] else {
        return None;
    };
    let address = url.strip_prefix("file://")?;
    // RFC 8089 §2 allows this host.
    let path = address.strip_prefix("localhost").unwrap_or(address);
    if !path.starts_with('/') || path.contains(['?', '#']) {
        return None;
    }
    let path = percent_decode_str(path).decode_utf8().ok()?;
    // Collecting drops repeated and trailing slashes.
    let path: PathBuf = PathBuf::from(&*path).components().collect();
    Some(path)
}

/// Validates a `[[broker]]`. Its folder need not exist yet.
pub(crate) fn check_broker(config: &BrokerConfig, section: &Section, out: &mut Diagnostics) {
    section.reject(&NETWORK_KEYS, "a folder", out);
    let Some(folder) = folder_of(config) else {
        report!(out, error "E044" at section.value("url"), "`url` is not the address of one folder";
            help: "write an absolute path, as in `file:///var/lib/readings`, with `%3F` for `?` \
                   and `%23` for `#`");
        return;
    };
    if statvfs(&folder).is_ok_and(|disk| disk.f_flag.contains(StatVfsMountFlags::RDONLY)) {
        let folder = folder.display();
        report!(out, warning "W040" at section.value("url"), "{folder} is read-only";
            help: "mount it for writing; for a systemd service, add `ReadWritePaths={folder}`");
    }
}

/// A route's destination in a folder.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub(crate) struct SinkConfig {
    /// A template for the file in the folder, such as `"{date}/{1}.jsonl"`. `{date}` and `{hour}` are
    /// those of the message's arrival, in UTC. The default is `"{date}.jsonl"`, or `"{date}.csv"`
    /// with `columns`.
    path: Option<String>,
    /// The columns of a CSV file in their order, each with a CEL expression for its value. By
    /// default, each message is a line of JSON.
    #[serde(default)]
    columns: BTreeMap<String, String>,
}

impl SinkConfig {
    /// Returns the template of the file.
    pub(crate) fn path(&self) -> &str {
        match &self.path {
            Some(path) => path,
            None if self.columns.is_empty() => "{date}.jsonl",
            None => "{date}.csv",
        }
    }

    /// Returns the names and expressions of the columns, in the order in which `section` has them.
    pub(crate) fn columns(&self, section: &Section) -> Vec<(String, String)> {
        let column = |name: &str| Some((name.to_owned(), self.columns.get(name)?.clone()));
        section
            .section("columns")
            .keys()
            .filter_map(column)
            .collect()
    }

    pub(crate) fn check(&self, section: &Section, out: &mut Diagnostics) {
        let is_valid = |level: &str| !level.is_empty() && !level.starts_with('.');
        if !self.path().split('/').all(is_valid) {
            report!(out, error "E036" at section.value("path"),
                "{:?} is not the path of a file in the folder", self.path();
                help: "write a relative path such as \"{{date}}/{{1}}.jsonl\", in which no name is \
                       empty or starts with a dot");
        }
        if self.columns.is_empty() && section.has("columns") {
            report!(out, error "E035" at section.value("columns"), "`columns` is empty";
                help: "name a column, or remove `columns`");
        }
    }
}
