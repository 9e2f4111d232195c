//! The configuration keys of PostgreSQL servers and of their routes, and their checks.

pub(crate) mod url;

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Deserialize;
use weida_engine::config::{BrokerConfig, Diagnostics, OneOrMany, Section};
use weida_engine::report;
use weida_net::check;

use self::url::Address;

/// Validates a `[[broker]]`. Unlike with other protocols, its scheme does not select TLS.
pub(crate) fn check_broker(config: &BrokerConfig, section: &Section, out: &mut Diagnostics) {
    // A URL may contain a password, so a diagnostic must not quote the line.
    let location = section.key("url").without_excerpt();
    if config.url.is_empty() {
        report!(out, error "E044" at &location, "`url` has no address";
            help: "write postgres://HOST:PORT/DATABASE");
    }
    let mut urls = Vec::new();
    for text in &config.url {
        match Address::parse(text, config) {
            Ok(address) => {
                for name in address.ignored {
                    report!(out, warning "W015" at &location,
                        "the parameter `{name}` of `url` has no effect"; help: "remove it");
                }
                urls.push(address.url);
            }
            Err(error) => {
                let message = format!("invalid `url`: {error}");
                out.error("E044", &location, message, error.help());
            }
        }
    }
    if urls.iter().any(|url| url.tls != urls[0].tls) {
        report!(out, error "E044" at &location, "`url` mixes addresses with and without TLS";
            help: "give all URLs the same `sslmode`");
    }
    if let Some(tls) = &config.tls {
        if urls.iter().any(|url| !url.tls) {
            report!(out, warning "W015" at section.key("tls"),
                "`tls` has no effect with `sslmode=disable`"; help: "remove one of them");
        }
        check::client_tls(tls, &section.section("tls"), out);
    }
    let has_proxy_password = config.proxy_password.is_some();
    let proxy = check::proxy(config.proxy.as_deref(), has_proxy_password, section, out);
    let is_proxy_remote = proxy.is_some_and(|url| !url.is_loopback());
    let mut plain = urls.iter().filter(|url| !url.tls);
    // The server chooses the method of the login, and may ask for the password itself.
    if section.has("password")
        && !config.allow_plaintext_password
        && let Some(url) = plain.find(|url| is_proxy_remote || !url.is_loopback())
    {
        report!(out, error "E023" at &location,
            "the password could be sent to {} in clear text", url.host;
            help: "end the URL with `?sslmode=require`, or add `allow_plaintext_password = true`");
    }
}

/// A route's destination in a PostgreSQL database.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub(crate) struct SinkConfig {
    /// The table, as `"NAME"` or `"SCHEMA.NAME"`. It must exist. Names are case-sensitive.
    pub(crate) table: String,
    /// The columns to fill, each with a CEL expression for its value. By default, the fields of a
    /// JSON payload fill the columns of their name.
    #[serde(default)]
    pub(crate) columns: BTreeMap<String, String>,
    /// The columns of a unique index. A message then updates the row with its key, if there is one.
    #[serde(default)]
    pub(crate) key: OneOrMany<String>,
}

impl SinkConfig {
    /// Returns the schema, if one is given, and the name of the table.
    pub(crate) fn table_path(&self) -> impl Iterator<Item = &str> {
        self.table.splitn(2, '.')
    }

    /// Returns whether `table` looks like a template.
    pub(crate) fn has_placeholder(&self) -> bool {
        self.table.contains(['{', '}'])
    }

    pub(crate) fn check(&self, section: &Section, out: &mut Diagnostics) {
        let is_name = |name: &str| !name.is_empty() && !name.contains('\0');
        if self.has_placeholder() {
            report!(out, error "E035" at section.value("table"), "`table` cannot be a template";
                help: "write one route for each table, or put the value into a column");
        } else if !self.table_path().all(is_name) {
            report!(out, error "E035" at section.value("table"),
                "{:?} is not the name of a table", self.table;
                help: "write \"NAME\" or \"SCHEMA.NAME\"");
        }
        for (key, is_empty) in [
            ("columns", self.columns.is_empty()),
            ("key", self.key.is_empty()),
        ] {
            if is_empty && section.has(key) {
                report!(out, error "E035" at section.value(key), "`{key}` is empty";
                    help: "name a column, or remove `{key}`");
            }
        }
        for (index, name) in self.key.iter().enumerate() {
            if self.key[..index].contains(name) {
                report!(out, error "E035" at section.item("key", index),
                    "`key` names {name:?} twice"; help: "remove one of them");
            } else if !self.columns.is_empty() && !self.columns.contains_key(name) {
                report!(out, error "E035" at section.item("key", index),
                    "the key column {name:?} gets no value"; help: "add it to `columns`");
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use weida_engine::config::testing::section;

    use super::*;

    /// Parses a destination with the table `t` and further `keys`.
    pub(crate) fn sink(keys: &str) -> SinkConfig {
        let section = section(&format!("table = 't'\n{keys}"));
        section.parse(&mut Diagnostics::default()).unwrap()
    }

    #[test]
    fn password_needs_tls_or_permission_and_is_never_shown() {
        for (keys, expected) in [
            ("url = 'postgres://localhost/a'", ""),
            ("url = 'postgres://db/a?sslmode=prefer'", ""),
            ("url = 'postgres://db/a'\ntls = {}", ""),
            (
                "url = 'postgres://db/a'\nallow_plaintext_password = true",
                "",
            ),
            ("url = 'postgres://db/a'", "E023"),
            ("url = 'postgres://db/a?sslmode=disable'\ntls = {}", "E023"),
            ("url = 'postgres://me:s3cret@db/a'", "password_env"),
            ("url = 'postgres://me:x?s3cret@db/a'", "password_env"),
            ("url = 'postgres://db/a?password=s3cret'", "password_env"),
            ("url = 'postgres://db/a?sslrootcert=ca.pem'", "tls.ca_file"),
        ] {
            let section = section(&format!("{keys}\npassword = 's3cret'"));
            let config = section.parse(&mut Diagnostics::default()).unwrap();
            let mut out = Diagnostics::default();
            check_broker(&config, &section, &mut out);
            let text = out.to_text(false);
            assert_eq!(out.is_empty(), expected.is_empty(), "{keys}: {text}");
            assert!(
                text.contains(expected) && !text.contains("s3cret"),
                "{text}"
            );
        }
    }

    #[test]
    fn unusable_destinations_are_reported() {
        for (keys, expected) in [
            ("table = 'of_{1}'", "cannot be a template"),
            ("table = 'plant.'", "not the name of a table"),
            ("table = 't'\nkey = []", "`key` is empty"),
            ("table = 't'\nkey = ['a', 'a']", "twice"),
            ("table = 't'\nkey = 'a'\ncolumns.b = '1'", "gets no value"),
        ] {
            let section = section(keys);
            let mut out = Diagnostics::default();
            let config: SinkConfig = section.parse(&mut out).unwrap();
            config.check(&section, &mut out);
            assert!(out.to_text(false).contains(expected), "{keys}");
        }
    }
}
