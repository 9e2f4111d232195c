//! Converts the URIs of one end of a shovel to a `[[broker]]` table.

use percent_encoding::percent_decode_str;
use weida_engine::adapter::import::Table;
use weida_net::{BrokerUrl, UrlParts};

use super::{Protocol, ShovelError, starting_with};
use crate::broker::URLS;

/// A `[[broker]]` table whose name is still empty.
#[derive(Debug)]
pub(super) struct BrokerTable {
    /// The host and virtual host, from which the name is made.
    pub(super) label: String,
    pub(super) vhost: String,
    pub(super) table: Table,
}

/// A parsed `amqp[s]://[USER[:PASSWORD]@][HOST][:PORT][/VHOST][?QUERY]`.
struct ShovelUri<'a> {
    url: BrokerUrl,
    /// The user and the password.
    login: (Option<String>, Option<String>),
    query: &'a str,
    /// Whether the URI has no host, and so means the broker that runs the shovel.
    is_direct: bool,
}

impl<'a> ShovelUri<'a> {
    fn parse(text: &'a str, protocol: Protocol) -> Option<Self> {
        // The query may contain `@`.
        let (address, query) = text.split_once('?').unwrap_or((text, ""));
        // A login or a file name that is not UTF-8 would be altered.
        percent_decode_str(text).decode_utf8().ok()?;
        let mut parts = UrlParts::new(address);
        let login = parts.take_login();
        let is_direct = parts.authority.is_empty() || parts.authority.starts_with(':');
        let local = format!("localhost{}", parts.authority);
        if is_direct {
            parts.authority = &local;
        }
        let mut url = URLS.parse_parts(&parts).ok()?;
        if protocol == Protocol::Amqp10 {
            // AMQP 1.0 selects the virtual host with `hostname`, and ignores the path.
            let hostname = parameters(query).find(|(key, _)| *key == "hostname");
            let vhost = hostname.and_then(|(_, value)| Some(value.strip_prefix("vhost:")?.into()));
            url.path = vhost.unwrap_or_default();
        }
        Some(Self {
            url,
            login,
            query,
            is_direct,
        })
    }
}

fn parameters(query: &str) -> impl Iterator<Item = (&str, String)> {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.map(|(key, value)| (key, percent_decode_str(value).decode_utf8_lossy().into()))
}

/// Converts the URIs under `key`. Notes never repeat a URI, which may contain a password.
pub(super) fn convert(
    key: &str,
    texts: &[&str],
    protocol: Protocol,
    notes: &mut Vec<String>,
) -> Result<BrokerTable, ShovelError> {
    let uris = texts.iter().map(|text| ShovelUri::parse(text, protocol));
    let uris = uris.collect::<Option<Vec<_>>>().unwrap_or_default();
    let Some(first) = uris.first() else {
        return Err(ShovelError::Invalid(key.to_owned()));
    };
    let is_alike = |uri: &&ShovelUri<'_>| {
        (&uri.login, uri.query, uri.url.tls) == (&first.login, first.query, first.url.tls)
    };
    let urls: Vec<_> = uris.iter().filter(is_alike).map(|uri| &uri.url).collect();
    if urls.len() < uris.len() {
        notes.push(format!(
            "the URIs in `{key}` with another login or other options are left out"
        ));
    }
    let mut table = starting_with("name");
    if protocol == Protocol::Amqp10 {
        table.text("protocol", "amqp10");
    }
    match &urls.iter().map(ToString::to_string).collect::<Vec<_>>()[..] {
        [url] => table.text("url", url),
        urls => table.list("url", urls),
    };
    if let (Some(user), Some(password)) = &first.login {
        table.text("username", user);
        table.text("password", password);
        if !first.url.tls && !urls.iter().all(|url| url.is_loopback()) {
            table.set("allow_plaintext_password", true);
        }
    } else if first.login.0.is_some() {
        notes.push(format!(
            "`{key}` has a user without a password; set the broker's login"
        ));
    }
    if first.is_direct {
        notes.push(format!(
            "`{key}` means the broker that runs the shovel, and became {}; check that broker's \
             `url`, `username` and password",
            first.url
        ));
    }
    options(key, first, protocol, &mut table, notes)?;
    let label = format!("{} {}", first.url.host, first.url.path);
    let vhost = match &*first.url.path {
        "" => "/".to_owned(),
        path => path.to_owned(),
    };
    Ok(BrokerTable {
        label,
        vhost,
        table,
    })
}

fn options(
    key: &str,
    uri: &ShovelUri<'_>,
    protocol: Protocol,
    table: &mut Table,
    notes: &mut Vec<String>,
) -> Result<(), ShovelError> {
    let is_091 = protocol == Protocol::Amqp091;
    let has_tls = uri.url.tls;
    for (name, value) in parameters(uri.query) {
        let number = value.parse::<u64>().ok().filter(|number| *number > 0);
        let (new, value) = match (name, &*value, number) {
            ("heartbeat", _, Some(n)) if is_091 => ("amqp.heartbeat", format!("{}s", n.min(3600))),
            ("connection_timeout", _, Some(n)) => ("connect_timeout", format!("{n}ms")),
            ("auth_mechanism" | "sasl", "plain" | "amqplain" | "external", _) => {
                ("amqp.mechanism", value.to_ascii_uppercase())
            }
            ("sasl", "anon", _) => ("amqp.mechanism", "ANONYMOUS".to_owned()),
            ("cacertfile", ..) if has_tls => ("tls.ca_file", value),
            ("certfile", ..) if has_tls => ("tls.cert_file", value),
            ("keyfile", ..) if has_tls => ("tls.key_file", value),
            ("server_name_indication", host, _) if has_tls && host != "disable" => {
                ("tls.server_name", value)
            }
            ("hostname", host, _) if !is_091 && host.starts_with("vhost:") => continue,
            ("verify", "verify_peer", _) => continue,
            ("verify", ..) => {
                notes.push(format!(
                    "the gateway always verifies the broker of `{key}`; if `check --connect` \
                     refuses its certificate, set the `tls.pin` that it prints"
                ));
                continue;
            }
            // The private key is encrypted.
            ("password", ..) => return Err(ShovelError::Unsupported(format!("{key}?password"))),
            _ => {
                notes.push(format!("`{name}` in `{key}` is not converted"));
                continue;
            }
        };
        table.text(new, value);
    }
    Ok(())
}
