//! Verifies that a server answers, and that InfluxDB accepts each route's login and database.

use std::sync::Arc;

use http::{Method, StatusCode, Uri};
use weida_engine::Reason;
use weida_engine::adapter::status::NOT_CONNECTED;
use weida_engine::adapter::{ComponentError, ProbeResult, RouteEndSpec};
use weida_engine::config::BrokerConfig;
use weida_net::http::Redirect;
use weida_net::{CHECK_PROXY, Disconnect, DisconnectKind};

use crate::client::connection::Client;
use crate::client::redirect;
use crate::client::response::{describe, remedy};
use crate::config::broker::{BatchFormat, BrokerOptions, Server, SinkConfig};
use crate::routes::sink::request::RequestEncoder;

/// The ends of the paths at which the versions of InfluxDB take points.
const WRITE_PATHS: [&str; 3] = ["/api/v3/write_lp", "/api/v2/write", "/write"];

/// Returns the result for the server, followed by one for each route.
pub(super) async fn probe(
    broker: &BrokerConfig,
    options: &BrokerOptions,
    sinks: &[RouteEndSpec<SinkConfig>],
) -> Vec<ProbeResult> {
    let client = connect(broker, options).await;
    let result = client
        .as_ref()
        .map(|client| format!("{} answers HTTP requests", client.url));
    let mut results = vec![ProbeResult {
        route: None,
        result: result.map_err(Clone::clone),
    }];
    if let Ok(client) = client {
        for sink in sinks {
            results.push(probe_route(&client, sink).await);
        }
    }
    results
}

/// Sends `OPTIONS` to each URL until one responds. Servers differ in whether they implement the
/// method, so only a rejected login and the failure of a proxy count as errors.
async fn connect(broker: &BrokerConfig, options: &BrokerOptions) -> Result<Client, ComponentError> {
    let server = Arc::new(Server::new(broker, options)?);
    let mut failure = ComponentError::new(NOT_CONNECTED);
    for url in &server.urls {
        let client = Client::new(Arc::clone(&server), url, Arc::default());
        match client.probe().await {
            Ok(status)
                if client.http.is_forwarded()
                    && matches!(status.as_u16(), 401 | 407 | 500 | 502..=504) =>
            {
                failure = ComponentError::new(format!("the proxy answered {status} for {url}"))
                    .with_help(CHECK_PROXY);
            }
            Ok(status @ StatusCode::UNAUTHORIZED) => {
                let reason = Reason::from(format!("{url} answered {status}"));
                return Err(ComponentError::from_reason(&reason.or_remedy(remedy(
                    status,
                    &[],
                    url,
                ))));
            }
            // Many servers answer so if the port has TLS, and some because of the method.
            Ok(StatusCode::BAD_REQUEST) if !url.tls => {
                let answer = Disconnect::new(DisconnectKind::Handshake, "400 Bad Request");
                let diagnosed = answer.clone().diagnose(url, server.expected(url)).await;
                if diagnosed == answer {
                    return Ok(client);
                }
                failure = diagnosed.probe_error(url);
            }
            Ok(_) => return Ok(client),
            Err(error) => {
                failure = error
                    .diagnose(url, server.expected(url))
                    .await
                    .probe_error(url)
            }
        }
    }
    Err(failure)
}

async fn probe_route(client: &Client, sink: &RouteEndSpec<SinkConfig>) -> ProbeResult {
    let name = &sink.spec.route.name;
    let encoder = RequestEncoder::new(&client.server, &sink.config, sink.spec.sink_route());
    let path = &encoder.shown_path;
    let skip = |reason| {
        ProbeResult::not_tried(
            Some(name),
            format_args!("the login at {path}, because {reason}"),
        )
    };
    let Some(target) = &encoder.fixed_target else {
        return skip("the request depends on the message");
    };
    let base = WRITE_PATHS
        .iter()
        .find_map(|end| target.path().strip_suffix(end));
    // Any other server may take an empty request for a message.
    let (Some(base), Some(BatchFormat::Influx)) = (base, sink.config.format()) else {
        return skip("the server may act on a request");
    };
    if creates_databases(client, base, target).await {
        return skip("InfluxDB 3 would create a missing database");
    }
    ProbeResult {
        route: Some(name.clone()),
        result: write_nothing(client, &encoder, target).await,
    }
}

/// Returns whether the server is InfluxDB 3, and has not refused the login.
async fn creates_databases(client: &Client, base: &str, target: &Uri) -> bool {
    let is_v3_path = target.path().ends_with(WRITE_PATHS[0]);
    let ping = format!("{base}/ping").try_into().unwrap_or_default();
    let Ok(response) = client.send_empty(Method::GET, ping).await else {
        return is_v3_path;
    };
    let version = response.head.headers.get("x-influxdb-version");
    let version = version
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let is_v3 = is_v3_path || version.trim_start_matches('v').starts_with("3.");
    is_v3 && response.head.status != StatusCode::UNAUTHORIZED
}

/// Sends a batch without points. InfluxDB checks the login and the database before it reads one.
async fn write_nothing(
    client: &Client,
    encoder: &RequestEncoder,
    target: &Uri,
) -> Result<String, ComponentError> {
    let send = |target| client.send_empty(encoder.method.clone(), target);
    let mut response = send(target.clone()).await?;
    if let Some(redirect) = Redirect::read(&response.head, &client.url, target)
        && redirect::check(
            &encoder.method,
            response.head.status,
            &client.url,
            &redirect.origin,
        )
        .is_ok()
    {
        response = send(redirect.target).await?;
    }
    let status = response.head.status;
    let path = &encoder.shown_path;
    // This is the last check of some releases of InfluxDB 2.
    let lacks_points = String::from_utf8_lossy(&response.body).contains("requires points");
    if status.is_success() || status == StatusCode::BAD_REQUEST && lacks_points {
        return Ok(format!("the login may write to {path}"));
    }
    let remedy = match status.as_u16() {
        400 | 404 => Some(
            "Create the database or bucket, or correct the path and its `db`, `bucket` or `org`.",
        ),
        _ => remedy(status, &response.body, &client.url),
    };
    let answer = describe(
        status,
        &response.head.headers,
        &response.body,
        &response.secrets,
    );
    let message = format!("the server answered an empty write to {path} with {answer}");
    Err(ComponentError::from_reason(
        &Reason::from(message).or_remedy(remedy),
    ))
}
