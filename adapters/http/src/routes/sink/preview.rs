//! Shows the request for a message, without the login.

use std::collections::BTreeMap;

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use weida_engine::adapter::{Preview, SinkPreview};
use weida_engine::config::{BrokerConfig, is_secret};
use weida_engine::message::cloud_events::Binding;
use weida_engine::{Envelope, NameRejected, Route};
use weida_net::split_url;

use super::request::{
    EncodeError, batch_content, batch_content_type, encode_path, http_method, message_content_type,
};
use crate::codec::query::MaskedQuery;
use crate::config::broker::{BatchFormat, BrokerOptions, SinkConfig};
use crate::routes::headers;

/// Previews the requests of one route. Of a batch, it shows the part of one message.
#[derive(Debug, PartialEq)]
pub(crate) struct RequestPreview {
    method: Method,
    /// The path of the broker's URL, which may be a secret: empty, or `/***`.
    base_path: &'static str,
    has_own_path: bool,
    /// The query of `to.path`, if it depends on the message. It is then a part of the name.
    own_query: Option<MaskedQuery>,
    /// The queries of the broker's URL and of `to.path`.
    query: Option<MaskedQuery>,
    format: Option<BatchFormat>,
    /// `http.headers` of the broker.
    headers: BTreeMap<String, String>,
}

impl RequestPreview {
    pub(crate) fn new(broker: &BrokerConfig, options: &BrokerOptions, sink: &SinkConfig) -> Self {
        let resource = broker.url.first().map_or("", |url| split_url(url).1);
        let (path, query) = resource.split_once('?').unwrap_or((resource, ""));
        Self {
            method: http_method(sink.method),
            base_path: if matches!(path, "" | "/") { "" } else { "/***" },
            has_own_path: sink.path.is_some(),
            own_query: MaskedQuery::new(&sink.query("")).filter(MaskedQuery::has_placeholders),
            query: MaskedQuery::new(&sink.query(query)),
            format: sink.batch.as_ref().map(|batch| batch.format),
            headers: options.http.headers.clone(),
        }
    }

    fn request_line(
        &self,
        route: &Route,
        envelope: &Envelope,
        name: &str,
    ) -> Result<String, EncodeError> {
        let mut line = format!("{} {}", self.method, self.base_path);
        if self.has_own_path || self.base_path.is_empty() {
            encode_path(name, &mut line)?;
        }
        if let Some(query) = &self.query {
            let query = query.display(route, envelope)?;
            // A placeholder can hold a login, such as a token for each device.
            let parameters = query
                .split('&')
                .map(|parameter| match parameter.split_once('=') {
                    Some((name, _)) if is_secret(name) => "***",
                    _ => parameter,
                });
            line.extend(["?", &Vec::from_iter(parameters).join("&")]);
        }
        Ok(line)
    }

    fn fields(&self, envelope: &Envelope) -> Result<HeaderMap, EncodeError> {
        let mut fields = HeaderMap::new();
        if let Some(format) = self.format {
            fields.insert(CONTENT_TYPE, batch_content_type(format));
        } else {
            let envelope = &*envelope.to_binding(Binding::Http);
            headers::write(&envelope.headers, &mut fields)?;
            if self.method != Method::GET {
                fields.insert(CONTENT_TYPE, message_content_type(envelope));
            }
        }
        for (name, value) in &self.headers {
            if let Ok(name) = HeaderName::try_from(name) {
                fields.insert(name, headers::value(value));
            }
        }
        Ok(fields)
    }
}

impl SinkPreview for RequestPreview {
    fn apply(
        &self,
        route: &Route,
        envelope: &Envelope,
        preview: &mut Preview,
    ) -> Result<(), NameRejected> {
        let rejected = |error: EncodeError| NameRejected {
            cause: error.cause(),
            reason: error.to_string(),
        };
        batch_content(self.format, &envelope.payload).map_err(rejected)?;
        let line = self.request_line(route, envelope, &preview.name);
        preview.request = Some(line.map_err(rejected)?);
        if let Some(query) = &self.own_query {
            preview.name.extend(["?", &query.display(route, envelope)?]);
        }
        let mut fields = self.fields(envelope).map_err(rejected)?;
        let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        preview.content_type = fields.remove(CONTENT_TYPE).as_ref().map(text);
        preview.headers = Vec::from_iter(
            fields
                .iter()
                .map(|(name, value)| (name.to_string(), text(value))),
        );
        if self.method == Method::GET {
            preview.payload.clear();
        }
        Ok(())
    }
}
