//! The HTTP keys of a `[[broker]]` table and of `route.to`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use tokio::time::Instant;
use tracing::warn;
use weida_engine::adapter::{ComponentError, TextTemplate};
use weida_engine::config::{
    BrokerConfig, ClientTlsConfig, Count, Diagnostics, HOUR, KIB, MIB, MINUTE, SECOND, Secret,
    Section, Size, Time, is_secret, outside_placeholders,
};
use weida_engine::report;
use weida_net::http::{HttpProxy, URLS};
use weida_net::oauth::{OAuthConfig, TokenSource};
use weida_net::{BrokerUrl, ExpectedServer, Protocol, check, split_url};

use crate::codec::is_framing;
use crate::codec::line_protocol::{Precision, RESERVED_KEYS};
use crate::codec::query::{Query, is_encoded, parameter};

/// How long requests use a secret before its file is read again.
const SECRET_MAX_AGE: Duration = Duration::from_secs(1);

/// The default of `batch.max_messages`.
const BATCH_MESSAGES: usize = 100;
/// The idempotency keys of this many messages fit into the 8 KiB that servers allow for headers.
const MAX_LISTED_MESSAGES: usize = 200;
/// The defaults of `batch.max_messages` and `max_in_flight` for line protocol. InfluxDB 3 answers a
/// write at the next flush of its log, once a second, so they limit the points per second.
const INFLUX_BATCH_MESSAGES: usize = 5000;
const INFLUX_IN_FLIGHT: usize = 8192;

/// Selects the result of a message in the batch format `elasticsearch`. The ID of a document is its
/// idempotency key, so a conflict means that an earlier attempt has stored it.
const BULK_ITEM: &str = r#"response.items[index].create.status == 409 ? {"status": 200}
    : [response.items[index].create]"#;
/// Selects the failed actions of any other request to `_bulk`.
const BULK_FAILURES: &str = r#"!body.matches('"errors" *: *true') ? {"status": 200} : response.items
    .map(entry, entry.map(action, entry[action])[0]).filter(result, has(result.error))"#;
/// Converts the first selected result to an outcome. Elasticsearch also reports a closed index or a
/// missing pipeline as 400, so only an error of parsing or mapping is certainly the document's.
const BULK_OUTCOME: &str = r#".map(result, {
    "status": result.status == 400 && !result.error.type.matches("pars|mapp") ? 500 : result.status,
    "error": result.?error.?reason.orValue("")})[0]"#;

/// The keys that an HTTP server has in addition to those of all brokers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct BrokerOptions {
    /// A token for the login.
    pub(crate) token: Option<Secret>,
    /// A login with OAuth 2 client credentials, instead of `token`.
    pub(crate) oauth: Option<OAuthConfig>,
    /// Settings of the HTTP requests.
    pub(crate) http: HttpOptions,
}

/// Settings of the HTTP requests.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub(crate) struct HttpOptions {
    /// Headers for every request, such as `{ X-Site = "7" }`. They replace those of a message.
    pub(crate) headers: BTreeMap<String, String>,
    /// Headers with a secret value, such as `{ X-Api-Key = { secret_env = "API_KEY" } }`.
    pub(crate) secret_headers: BTreeMap<String, SecretHeader>,
    /// How the bodies of requests are compressed.
    pub(crate) compression: Compression,
    /// How long the server may take to respond. The request is then sent again.
    #[default(Time::new(30 * SECOND))]
    pub(crate) request_timeout: Time<100, HOUR>,
    /// The most connections that each route uses at once, and therefore its concurrent requests.
    /// The routes to this server share idle connections.
    #[default(Count::new(32))]
    pub(crate) max_connections: Count<1, 1024>,
}

/// How the bodies of requests are compressed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Compression {
    /// Not at all.
    #[default]
    None,
    /// With gzip, unless the message has a `content-encoding` header.
    Gzip,
}

/// The value of a secret header.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub(crate) struct SecretHeader {
    /// The value.
    pub(crate) secret: Secret,
}

/// `route.to` at an HTTP server.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub(crate) struct SinkConfig {
    /// The template for the path, such as `"/ingest/{topic}"` or `"/set?id={1}"`. It is appended to
    /// the path of the broker's `url`. Logs show it, so a token belongs in `url`.
    pub(crate) path: Option<String>,
    /// The request method.
    pub(crate) method: Method,
    /// Sends a message only after the server has answered the previous one of its topic or
    /// ordering key. Disable it to send messages of one topic concurrently.
    #[default(true)]
    pub(crate) ordered: bool,
    /// Sends several messages in one request. `{}` selects the defaults.
    pub(crate) batch: Option<BatchConfig>,
    /// The message header that identifies a message of a topic, such as `"message-id"`. The
    /// idempotency key is derived from it. The default is an ID that the gateway assigns.
    pub(crate) id_header: Option<String>,
    /// An expression that reads the outcome of each message from the response, such as
    /// `"response.ok"` or `"response.results[index].status"`. By default, the status code decides,
    /// and for Elasticsearch's `_bulk` the status of each item.
    pub(crate) outcome: Option<String>,
    /// Makes the route carry requests, and returns the server's response as the reply.
    pub(crate) reply: bool,
}

/// A request method.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Method {
    /// `GET`. The request has no body, so put the values into the query of `path`.
    Get,
    /// `POST`.
    #[default]
    Post,
    /// `PUT`.
    Put,
    /// `PATCH`.
    Patch,
}

/// The limits and the format of a batch.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub(crate) struct BatchConfig {
    /// How the payloads are joined.
    pub(crate) format: BatchFormat,
    /// The most messages in a request. The default is 5000 for `influx`. For other formats it is
    /// 100, and the limit is 200.
    max_messages: Option<Count<1, 65_536>>,
    /// The largest body. A larger message is sent alone.
    #[default(Size::new(MIB))]
    pub(crate) max_bytes: Size<KIB, { 256 * MIB }>,
    /// How long a message waits for its batch to fill.
    #[default(Time::new(10))]
    pub(crate) max_delay: Time<0, MINUTE>,
    /// For `influx`, the template of the measurement. The default is the route's `id`.
    pub(crate) measurement: Option<String>,
    /// For `influx`, the template of each tag, such as `{ device = "{1}" }`. The default is
    /// `{ topic = "{topic}" }`.
    pub(crate) tags: Option<BTreeMap<String, String>>,
    /// For `influx`, the template of the point's time in RFC 3339 or Unix seconds, such as
    /// `"{json.time}"`. The default is the message's own time, or else that of its arrival.
    pub(crate) time: Option<String>,
}

impl BatchConfig {
    pub(crate) fn max_messages(&self) -> usize {
        match self.max_messages {
            Some(count) => count.get(),
            None if self.format == BatchFormat::Influx => INFLUX_BATCH_MESSAGES,
            None => BATCH_MESSAGES,
        }
    }
}

/// How the payloads of a batch are joined.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum BatchFormat {
    /// A JSON array. Each payload must be JSON.
    #[default]
    JsonArray,
    /// One payload per line. Each payload must be JSON or a single line.
    Lines,
    /// A bulk request of Elasticsearch or OpenSearch that creates a document from each payload,
    /// which must be JSON. `ordered` is then `false` by default.
    Elasticsearch,
    /// The line protocol of InfluxDB and VictoriaMetrics. Each payload becomes a point. Without
    /// `measurement` and `tags`, a payload may also be line protocol already.
    Influx,
}

/// Returns the unit of the timestamps that InfluxDB expects with this query, if it is valid.
pub(crate) fn precision(query: &str) -> Option<Precision> {
    Precision::parse(parameter(query, "precision").unwrap_or_default())
}

/// Returns the path and the query of a broker's URLs.
fn resource(broker: &BrokerConfig) -> (&str, &str) {
    let resource = broker.url.first().map_or("", |url| split_url(url).1);
    resource.split_once('?').unwrap_or((resource, ""))
}

impl BrokerOptions {
    /// Validates the broker. `section` is its table.
    pub(crate) fn check(&self, common: &BrokerConfig, section: &Section, out: &mut Diagnostics) {
        let (origins, paths): (Vec<_>, Vec<_>) =
            common.url.iter().map(|url| split_url(url)).unzip();
        let without_paths = BrokerConfig {
            url: Vec::from_iter(origins.into_iter().map(str::to_owned)).into(),
            ..common.clone()
        };
        let has_login = common.password.is_some() || self.token.is_some() || self.oauth.is_some();
        let has_secret = has_login || !self.http.secret_headers.is_empty();
        check::broker(&URLS, &without_paths, has_secret, section, out);
        let url = section.key("url").without_excerpt();
        if !paths.iter().all(|path| is_encoded(path)) {
            report!(out, error "E044" at url, "the path or query of `url` has an invalid character";
                help: "percent-encode it, and put placeholders in the route's `path`");
        } else if paths.iter().any(|path| *path != paths[0]) {
            report!(out, error "E044" at url, "the addresses in `url` have different paths";
                help: "give them the same path and query");
        }
        if let Some(oauth) = &self.oauth {
            oauth.check(common, &section.section("oauth"), out);
        }
        let logins = ["username", "token", "oauth"].into_iter();
        if let [first, second, ..] = Vec::from_iter(logins.filter(|key| section.has(key)))[..] {
            report!(out, error "E012" at section.key(second).without_excerpt(),
                "the broker has two logins, `{first}` and `{second}`";
                help: "keep the login that the server expects, and remove the keys of the other");
        } else if section.has("password") && !section.has("username") {
            report!(out, error "E009" at section.location(), "a password is set without `username`";
                help: "add `username`, or use `token_env` or `token_file` for a bearer token");
        }
        let http = section.section("http");
        for name in self.http.headers.keys() {
            if name.eq_ignore_ascii_case("authorization") || is_secret(&name.replace('-', "_")) {
                report!(out, error "E012" at http.key("headers").without_excerpt(),
                    "the header `{name}` is a secret, but is written in the configuration";
                    help: "write `secret_headers = {{ {name} = {{ secret_env = \"VARIABLE\" }} }}` \
                           in the broker's `http` table");
            }
        }
        if let Err(error) = self.header_fields(common) {
            report!(out, error "E011" at http.location().without_excerpt(), "{error}";
                help: "remove or correct it");
        }
    }

    /// Returns the fields that every request has.
    fn header_fields(&self, common: &BrokerConfig) -> Result<HeaderMap, InvalidHeader> {
        let basic = common.username.as_ref().map(|user| {
            let password = common.password.as_ref().map(Secret::current);
            let password = password.as_ref().map_or("", Secret::expose);
            format!(
                "Basic {}",
                BASE64.encode(format!("{user}:{password}").as_bytes())
            )
        });
        let bearer = self
            .token
            .as_ref()
            .map(|token| format!("Bearer {}", token.current().expose()));
        let login = basic.or(bearer);
        let mut fields = HeaderMap::new();
        let mut insert = |name: &str, text: &str, is_sensitive| {
            let field = HeaderName::try_from(name).map_err(|_| InvalidHeader::Name(name.into()))?;
            if is_framing(field.as_str()) && field != http::header::HOST {
                return Err(InvalidHeader::Framing(name.into()));
            }
            let value = HeaderValue::from_bytes(text.as_bytes());
            let mut value = value.map_err(|_| InvalidHeader::Value(name.into()))?;
            value.set_sensitive(is_sensitive);
            fields.insert(field, value);
            Ok(())
        };
        if let Some(login) = login {
            insert(AUTHORIZATION.as_str(), &login, true)?;
        }
        for (name, value) in &self.http.headers {
            insert(name, value, false)?;
        }
        for (name, value) in &self.http.secret_headers {
            insert(name, value.secret.current().expose(), true)?;
        }
        Ok(fields)
    }
}

#[derive(Debug, thiserror::Error)]
enum InvalidHeader {
    #[error("{0:?} is not a valid header name")]
    Name(String),
    #[error("the value of the header `{0}` contains a line break or another control character")]
    Value(String),
    #[error("the header `{0}` is managed by the gateway")]
    Framing(String),
}

impl SinkConfig {
    /// Splits `path` at the first `?` outside a placeholder. The query may be empty.
    pub(crate) fn path_and_query(&self) -> Option<(&str, &str)> {
        let path = self.path.as_deref()?;
        let query = path.find(outside_placeholders('?'));
        Some(query.map_or((path, ""), |at| (&path[..at], &path[at + 1..])))
    }

    fn is_elasticsearch(&self) -> bool {
        self.format() == Some(BatchFormat::Elasticsearch)
    }

    pub(crate) fn format(&self) -> Option<BatchFormat> {
        self.batch.as_ref().map(|batch| batch.format)
    }

    /// Returns the default of the route's `max_in_flight`, if the format needs one of its own.
    pub(crate) fn max_in_flight(&self) -> Option<usize> {
        (self.format() == Some(BatchFormat::Influx)).then_some(INFLUX_IN_FLIGHT)
    }

    /// Returns the query of the broker's URL followed by that of `path`, without `?`.
    pub(crate) fn query(&self, of_broker: &str) -> String {
        let (_, own) = self.path_and_query().unwrap_or_default();
        let parts = [of_broker, own].into_iter().filter(|part| !part.is_empty());
        Vec::from_iter(parts).join("&")
    }

    /// Returns the unit of the timestamps in the format `influx`, if it is valid.
    pub(crate) fn precision(&self, broker: &BrokerConfig) -> Option<Precision> {
        precision(&self.query(resource(broker).1))
    }

    /// Returns the placeholders of the query, and the templates of the format `influx`.
    pub(crate) fn text_templates(&self) -> Vec<TextTemplate> {
        let template = |key, text: &str, names_series| TextTemplate {
            key,
            text: text.to_owned(),
            names_series,
        };
        let query = Query::parse(&self.query("")).unwrap_or_default();
        let placeholders = query.placeholders();
        let mut all =
            Vec::from_iter(placeholders.map(|value| template("path", value.as_str(), false)));
        if let Some(batch) = &self.batch {
            let measurement = batch.measurement.iter();
            all.extend(measurement.map(|text| template("batch.measurement", text, true)));
            let tags = batch.tags.iter().flat_map(BTreeMap::values);
            all.extend(tags.map(|text| template("batch.tags", text, true)));
            all.extend(
                batch
                    .time
                    .iter()
                    .map(|text| template("batch.time", text, false)),
            );
        }
        all
    }

    /// Returns `outcome` or its default. Elasticsearch answers 200 even if it has stored nothing.
    pub(crate) fn outcome(&self, broker: &BrokerConfig) -> Option<String> {
        let (path, _) = self.path_and_query().unwrap_or_else(|| resource(broker));
        let default = if self.is_elasticsearch() {
            Some(BULK_ITEM)
        } else {
            path.ends_with("/_bulk").then_some(BULK_FAILURES)
        };
        let default = default.map(|results| format!("{results}{BULK_OUTCOME}"));
        self.outcome.clone().or(default)
    }

    /// Validates the keys, and applies the defaults that depend on others. `section` is the `to`
    /// table.
    pub(crate) fn check(
        &mut self,
        broker: &BrokerConfig,
        section: &Section,
        out: &mut Diagnostics,
    ) {
        if self.reply {
            let keys = ["batch", "ordered", "outcome"];
            section.reject(&keys, "a route with `reply`", out);
        }
        if self.method == Method::Get {
            section.reject(&["batch"], "a GET request, which has no body", out);
        }
        match &self.batch {
            Some(batch) if batch.format == BatchFormat::Influx => {
                self.check_influx(batch, broker, section, out);
            }
            _ => self.check_without_influx(broker, section, out),
        }
        // To restore the order after a refusal, the route would create later documents again.
        self.ordered &= section.has("ordered") || !self.is_elasticsearch();
        let Some((path, query)) = self.path_and_query() else {
            return;
        };
        if !path.starts_with('/') {
            report!(out, error "E035" at section.value("path"), "the path must start with `/`";
                help: "add `/` in front of `{path}`");
        } else if path.split('/').any(|segment| matches!(segment, "." | "..")) {
            report!(out, error "E035" at section.value("path"),
                "the gateway sends no request whose path has a `.` or `..` segment";
                help: "write the path without it, and shorten the broker's `url` if necessary");
        } else if let Err(error) = Query::parse(query) {
            report!(out, error "E035" at section.value("path"), "{error}";
                help: "write values such as `?id={{1}}&on={{json.on}}`, and percent-encode the \
                       other text");
        }
    }

    fn check_influx(
        &self,
        batch: &BatchConfig,
        broker: &BrokerConfig,
        section: &Section,
        out: &mut Diagnostics,
    ) {
        if self.precision(broker).is_none() {
            report!(out, error "E035" at section.key("batch.format").without_excerpt(),
                "the `precision` in the query is not a unit of InfluxDB";
                help: "remove it to write nanoseconds, or write `precision=ms` or `precision=s`");
        }
        let tags = batch.tags.iter().flat_map(BTreeMap::keys);
        for key in tags.filter(|key| RESERVED_KEYS.contains(&key.as_str())) {
            report!(out, error "E011" at section.key("batch.tags"),
                "InfluxDB does not allow a tag named {key:?}"; help: "choose another name");
        }
        if let Some(time) = batch.time.as_ref().filter(|time| !time.contains('{')) {
            let field = time.strip_prefix("json.").unwrap_or("time");
            report!(out, error "E036" at section.value("batch.time"),
                "this is literal text, so all points would get the same time";
                help: "write \"{{json.{field}}}\" for a field of the payload, or remove `time` for \
                       the message's own time");
        }
    }

    fn check_without_influx(
        &self,
        broker: &BrokerConfig,
        section: &Section,
        out: &mut Diagnostics,
    ) {
        let keys = ["batch.measurement", "batch.tags", "batch.time"];
        section.reject(&keys, "a batch whose `format` is not \"influx\"", out);
        if self.batch.as_ref().map_or(0, BatchConfig::max_messages) > MAX_LISTED_MESSAGES {
            report!(out, error "E007" at section.value("batch.max_messages"),
                "a batch of this format has at most {MAX_LISTED_MESSAGES} messages, because a \
                 header lists their keys";
                help: "set `max_messages = {MAX_LISTED_MESSAGES}`");
        }
        let (path, _) = self.path_and_query().unwrap_or_else(|| resource(broker));
        let query = self.query(resource(broker).1);
        let names_database = ["db", "bucket"]
            .iter()
            .any(|name| parameter(&query, name).is_some());
        if names_database
            && (path.ends_with("/write") || path.ends_with("/write_lp"))
            && !self.reply
            && self.method != Method::Get
        {
            report!(out, warning "W025" at section.location().without_excerpt(),
                "this looks like InfluxDB, which gives a line without a timestamp the time of its \
                 request, and keeps one point per series and time";
                help: "write `batch = {{ format = \"influx\" }}`, which converts JSON and adds \
                       each message's arrival time");
        }
    }
}

/// The validated settings of a broker.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) urls: Vec<BrokerUrl>,
    /// The path of the URLs. It may contain a secret, so it is never displayed.
    pub(crate) path: String,
    /// The query of the URLs, without `?`. It may contain a secret too.
    pub(crate) query: String,
    common: BrokerConfig,
    options: BrokerOptions,
    /// The fields of every request, and when their secrets were read.
    fields: Mutex<(Arc<HeaderMap>, Instant)>,
    pub(crate) tls: Option<ClientTlsConfig>,
    pub(crate) proxy: HttpProxy,
    pub(crate) tokens: Option<TokenSource>,
    pub(crate) compression: Compression,
    pub(crate) connect_timeout: Duration,
    pub(crate) request_timeout: Duration,
    pub(crate) max_connections: usize,
}

impl Server {
    pub(crate) fn new(
        common: &BrokerConfig,
        options: &BrokerOptions,
    ) -> Result<Self, ComponentError> {
        let urls = common.url.iter().map(|url| URLS.parse(split_url(url).0));
        let (path, query) = resource(common);
        let connect_timeout = common.connect_timeout.map(Time::get);
        let tokens = (options.oauth.as_ref()).map(|oauth| TokenSource::new(oauth, common));
        Ok(Self {
            proxy: HttpProxy::of_broker(common)?,
            tokens: tokens.transpose()?,
            compression: options.http.compression,
            urls: urls.collect::<Result<_, _>>()?,
            path: if path.is_empty() { "/" } else { path }.to_owned(),
            query: query.to_owned(),
            fields: Mutex::new((Arc::new(options.header_fields(common)?), Instant::now())),
            common: common.clone(),
            options: options.clone(),
            tls: common.tls.clone(),
            connect_timeout: connect_timeout.unwrap_or(Duration::from_secs(10)),
            request_timeout: options.http.request_timeout.get(),
            max_connections: options.http.max_connections.get(),
        })
    }

    /// Returns what to expect at `url`, unless a proxy is in between.
    pub(crate) fn expected(&self, url: &BrokerUrl) -> Option<ExpectedServer> {
        if HttpProxy::is_in_environment(url) {
            return None;
        }
        ExpectedServer::of_broker(Protocol::Http, &self.common)
    }

    /// Returns the fields that every request has, with the current secrets.
    pub(crate) fn fields(&self) -> Arc<HeaderMap> {
        let now = Instant::now();
        let (fields, read_at) = &mut *self.fields.lock();
        if now >= *read_at + SECRET_MAX_AGE {
            *read_at = now;
            match self.options.header_fields(&self.common) {
                Ok(renewed) => *fields = Arc::new(renewed),
                Err(error) => warn!(
                    code = "SEC005", %error,
                    "cannot use the secret file, keeping its last value"
                ),
            }
        }
        Arc::clone(fields)
    }
}
