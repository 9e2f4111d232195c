//! The WebSocket opening handshake, with checks of path, subprotocol and origin. [MQTT5 6.0] (RFC
//! 6455 §4.2)

use std::future::poll_fn;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tracing::info;
use tungstenite::handshake::machine::TryParse;
use tungstenite::handshake::server::{Request, create_response, write_response};
use tungstenite::http::header::{HOST, ORIGIN, SEC_WEBSOCKET_PROTOCOL};
use tungstenite::http::{HeaderValue, StatusCode};
use weida_engine::Untrusted;
use weida_engine::metrics::RefusedCause;
use weida_net::WebSocket;

use super::stream::Stream;
use crate::broker::io::{ReadBuffer, WriteBuffer, close};
use crate::config;

/// Maximum size of the request, including headers.
const MAX_REQUEST_BYTES: usize = 8 << 10;
/// The standard subprotocol name, and the one that MQTT 3.1 clients still offer.
const SUBPROTOCOLS: [&str; 2] = ["mqtt", "mqttv3.1"];

/// Performs the opening handshake, and wraps the transport in WebSocket framing.
///
/// # Errors
///
/// Fails if the request is rejected, after sending an HTTP error, or if the client disconnects.
pub(super) async fn upgrade(
    mut stream: Stream,
    read: &mut ReadBuffer,
    rules: &config::WebSocket,
    max_frame_bytes: usize,
) -> Result<Stream, RefusedCause> {
    let result = loop {
        if let Some(result) = handle_request(read, rules) {
            break result;
        }
        match poll_fn(|cx| read.poll_fill(&mut stream, cx)).await {
            Ok(0) | Err(_) => return Err(RefusedCause::Malformed),
            Ok(_) => {}
        }
    };
    let mut write = WriteBuffer::default();
    match result {
        Ok(response) => {
            write.control().extend_from_slice(&response);
            let sent: io::Result<()> = async {
                while poll_fn(|cx| write.poll_write(&mut stream, cx)).await? > 0 {}
                poll_fn(|cx| tokio::io::AsyncWrite::poll_flush(std::pin::Pin::new(&mut stream), cx))
                    .await
            }
            .await;
            sent.map_err(|_| RefusedCause::Malformed)?;
            let mut socket = WebSocket::server(stream, max_frame_bytes);
            socket.strip(&mut read.bytes);
            Ok(Stream::WebSocket(Box::new(socket)))
        }
        Err(rejection) => {
            info!(
                status = rejection.status.as_u16(),
                reason = rejection.reason,
                claimed_origin = rejection
                    .origin
                    .as_deref()
                    .map(|origin| tracing::field::debug(Untrusted(origin))),
                "websocket refused"
            );
            write.control().extend_from_slice(&rejection.response());
            close(stream, write).await;
            Err(rejection.cause)
        }
    }
}

/// The reason for rejecting an upgrade request.
#[derive(Debug)]
struct UpgradeRejection {
    status: StatusCode,
    reason: &'static str,
    cause: RefusedCause,
    /// The request's `Origin` header.
    origin: Option<Box<str>>,
}

impl UpgradeRejection {
    const fn new(status: StatusCode, reason: &'static str, cause: RefusedCause) -> Self {
        Self {
            status,
            reason,
            cause,
            origin: None,
        }
    }

    fn response(&self) -> Vec<u8> {
        let upgrade = match self.status {
            StatusCode::UPGRADE_REQUIRED => {
                "Upgrade: websocket\r\nConnection: Upgrade, close\r\nSec-WebSocket-Version: 13\r\n"
            }
            _ => "Connection: close\r\n",
        };
        let status = self.status;
        let reason = self.reason;
        let length = reason.len() + 1;
        format!(
            "HTTP/1.1 {status}\r\n{upgrade}Content-Type: text/plain\r\n\
             Content-Length: {length}\r\n\r\n{reason}\n"
        )
        .into_bytes()
    }
}

/// Consumes the request at the front of `read` and returns the response, or `None` if it is
/// incomplete.
fn handle_request(
    read: &mut ReadBuffer,
    rules: &config::WebSocket,
) -> Option<Result<Vec<u8>, UpgradeRejection>> {
    let reject = |status, reason| {
        Some(Err(UpgradeRejection::new(
            status,
            reason,
            RefusedCause::Malformed,
        )))
    };
    let request_bytes = &read.bytes[..read.bytes.len().min(MAX_REQUEST_BYTES)];
    let (length, request) = match Request::try_parse(request_bytes) {
        Ok(Some(parsed)) => parsed,
        Ok(None) if request_bytes.len() == MAX_REQUEST_BYTES => {
            let too_large = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            return reject(too_large, "the request is larger than 8 KiB");
        }
        Ok(None) => return None,
        Err(_) => return reject(StatusCode::BAD_REQUEST, "invalid HTTP/1.1 request"),
    };
    drop(read.bytes.split_to(length));
    Some(accept(&request, rules))
}

/// Validates a request and builds the response.
fn accept(request: &Request, rules: &config::WebSocket) -> Result<Vec<u8>, UpgradeRejection> {
    let path = request.uri().path();
    if !rules.paths.iter().any(|allowed| **allowed == *path) {
        let reason = "no MQTT endpoint at this path";
        return Err(UpgradeRejection::new(
            StatusCode::NOT_FOUND,
            reason,
            RefusedCause::NotAuthorized,
        ));
    }
    let Ok(mut response) = create_response(request) else {
        let reason = "this endpoint serves MQTT and requires an upgrade to WebSocket version 13";
        return Err(UpgradeRejection::new(
            StatusCode::UPGRADE_REQUIRED,
            reason,
            RefusedCause::Unsupported,
        ));
    };
    if let Some(origin) = request.headers().get(ORIGIN)
        && !is_allowed(origin, request.headers().get(HOST), &rules.origins)
    {
        let reason = "this origin is not allowed";
        return Err(UpgradeRejection {
            origin: Some(String::from_utf8_lossy(origin.as_bytes()).into()),
            ..UpgradeRejection::new(StatusCode::FORBIDDEN, reason, RefusedCause::NotAuthorized)
        });
    }
    let offered = request.headers().get_all(SEC_WEBSOCKET_PROTOCOL);
    let offered = offered.iter().filter_map(|value| value.to_str().ok());
    let offered: Vec<&str> = offered
        .flat_map(|list| list.split(',').map(str::trim))
        .collect();
    let Some(subprotocol) = SUBPROTOCOLS.iter().find(|name| offered.contains(name)) else {
        let reason = "Sec-WebSocket-Protocol must include mqtt";
        return Err(UpgradeRejection::new(
            StatusCode::BAD_REQUEST,
            reason,
            RefusedCause::Unsupported,
        ));
    };
    response.headers_mut().insert(
        SEC_WEBSOCKET_PROTOCOL,
        HeaderValue::from_static(subprotocol),
    );
    let mut bytes = Vec::new();
    // Writing into memory does not fail.
    match write_response(&mut bytes, &response) {
        Ok(()) => Ok(bytes),
        Err(_) => {
            let reason = "failed to write the handshake response";
            Err(UpgradeRejection::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                reason,
                RefusedCause::Internal,
            ))
        }
    }
}

/// Returns whether an origin may connect. This check protects only browsers, because other clients
/// can send any `Origin`.
///
/// An origin with the same host and port as the request is allowed, if it is safe from DNS
/// rebinding.
fn is_allowed(
    origin: &HeaderValue,
    host_header: Option<&HeaderValue>,
    allowed: &[Box<str>],
) -> bool {
    let Ok(origin) = origin.to_str() else {
        return false;
    };
    let listed = |pattern: &str| pattern == "*" || pattern.eq_ignore_ascii_case(origin);
    let is_same_host = || {
        let (scheme, authority) = origin.split_once("://")?;
        let same = host_header?.to_str().ok()?.eq_ignore_ascii_case(authority);
        Some(same && (scheme == "https" || is_ip_or_localhost(authority)))
    };
    allowed.iter().any(|pattern| listed(pattern)) || is_same_host() == Some(true)
}

/// Returns whether `authority` is an IP address or `localhost`, which DNS rebinding cannot target.
fn is_ip_or_localhost(authority: &str) -> bool {
    let hostname = authority
        .rsplit_once(':')
        .map_or(authority, |(hostname, _)| hostname);
    hostname == "localhost"
        || authority.parse::<SocketAddr>().is_ok()
        || authority.parse::<Ipv4Addr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(origins: &[&str]) -> config::WebSocket {
        config::WebSocket {
            paths: vec!["/mqtt".into(), "/ws".into()],
            origins: origins.iter().map(|&origin| origin.into()).collect(),
        }
    }

    fn send(text: &str, rules: &config::WebSocket) -> Option<Result<String, u16>> {
        let mut read = ReadBuffer::new();
        read.bytes.extend_from_slice(text.as_bytes());
        let response = handle_request(&mut read, rules)?;
        Some(match response {
            Ok(bytes) => Ok(String::from_utf8(bytes).unwrap()),
            Err(rejection) => Err(rejection.status.as_u16()),
        })
    }

    fn request(path: &str, headers: &str) -> String {
        format!(
            "GET {path} HTTP/1.1\r\nHost: gw.example:8083\r\nUpgrade: websocket\r\n\
             Connection: keep-alive, Upgrade\r\n\
             Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
             Sec-WebSocket-Version: 13\r\n{headers}\r\n"
        )
    }

    const MQTT: &str = "Sec-WebSocket-Protocol: mqtt\r\n";

    /// The accept key is the sample of RFC 6455 1.3.
    #[test]
    fn an_offered_subprotocol_is_echoed() {
        for (offer, subprotocol) in [
            ("mqtt", "mqtt"),
            ("mqttv3.1", "mqttv3.1"),
            ("chat, mqttv3.1,mqtt", "mqtt"),
        ] {
            let headers = format!("Sec-WebSocket-Protocol: {offer}\r\n");
            let response = send(&request("/mqtt?token=x", &headers), &rules(&[])).unwrap();
            let response = response.unwrap().to_ascii_lowercase();
            assert!(response.starts_with("http/1.1 101"), "{response}");
            assert!(
                response.contains("s3pplmbitxaq9kygzzhzrbk+xoo="),
                "{response}"
            );
            let line = format!("sec-websocket-protocol: {subprotocol}\r\n");
            assert!(response.contains(&line), "{response}");
        }
    }

    #[test]
    fn invalid_requests_get_an_http_error() {
        let all = rules(&[]);
        assert_eq!(send(&request("/other", MQTT), &all), Some(Err(404)));
        assert_eq!(send(&request("/mqtt", ""), &all), Some(Err(400)));
        let other = "Sec-WebSocket-Protocol: chat\r\n";
        assert_eq!(send(&request("/mqtt", other), &all), Some(Err(400)));
        let probe = "GET /mqtt HTTP/1.1\r\nHost: x\r\n\r\n";
        assert_eq!(send(probe, &all), Some(Err(426)));
        assert_eq!(send("\u{10}\u{0c}\0\u{4}MQTT", &all), Some(Err(400)));
        let endless = format!("GET /mqtt HTTP/1.1\r\nX: {}", "a".repeat(9000));
        assert_eq!(send(&endless, &all), Some(Err(431)));
        for end in 0..probe.len() {
            assert_eq!(send(&probe[..end], &all), None, "{end}");
        }
    }

    /// This prevents cross-site WebSocket hijacking.
    #[test]
    fn only_listed_and_same_host_origins_are_allowed() {
        let is_accepted = |origin: &str, allowed: &[&str]| {
            let headers = format!("{MQTT}Origin: {origin}\r\n");
            send(&request("/mqtt", &headers), &rules(allowed))
                .unwrap()
                .is_ok()
        };
        assert!(!is_accepted("https://evil.example", &[]));
        assert!(!is_accepted(
            "https://evil.example",
            &["https://ui.example"]
        ));
        assert!(!is_accepted("null", &["https://ui.example"]));
        assert!(!is_accepted(
            "https://ui.example.evil.example",
            &["https://ui.example"]
        ));
        assert!(is_accepted("https://ui.example", &["https://ui.example"]));
        assert!(is_accepted("https://evil.example", &["*"]));
        assert!(is_accepted("https://gw.example:8083", &[]));
        assert!(
            !is_accepted("https://gw.example", &[]),
            "another port is another site"
        );
        assert!(!is_accepted("http://gw.example:8083", &[]), "DNS rebinding");
        for hostname in ["localhost:8083", "127.0.0.1:8083", "[::1]:8083", "10.0.0.7"] {
            assert!(is_ip_or_localhost(hostname), "{hostname}");
        }
        for hostname in [
            "gw.example",
            "127.0.0.1.evil.example:80",
            "localhost.evil.example",
            "",
        ] {
            assert!(!is_ip_or_localhost(hostname), "{hostname}");
        }
    }
}
