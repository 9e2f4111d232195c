//! The HTTP request in front of MQTT over WebSocket: which paths, subprotocols and pages are let in. [MQTT5 6.0] [RFC 6455 4.2]

use std::future::poll_fn;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tracing::info;
use tungstenite::handshake::machine::TryParse;
use tungstenite::handshake::server::{Request, create_response, write_response};
use tungstenite::http::header::{HOST, ORIGIN, SEC_WEBSOCKET_PROTOCOL};
use tungstenite::http::{HeaderValue, StatusCode};
use weida_bridge::Claim;

use super::close::close;
use super::read::ReadBuffer;
use super::stream::Stream;
use super::websocket::WebSocket;
use super::write::WriteBuffer;
use crate::config;
use crate::metrics::Cause;

/// Longest request, headers included.
const MAX_HEAD_BYTES: usize = 8 << 10;
/// The name in force, and the one that clients of MQTT 3.1 still offer.
const SUBPROTOCOLS: [&str; 2] = ["mqtt", "mqttv3.1"];

/// Reads the request, answers it, and puts frames around the transport.
///
/// # Errors
///
/// The cause of a refusal, which the client was told over HTTP; or that it went away.
pub(super) async fn upgrade(
    mut stream: Stream,
    read: &mut ReadBuffer,
    rules: &config::WebSocket,
    max_frame_bytes: usize,
) -> Result<Stream, Cause> {
    let verdict = loop {
        if let Some(verdict) = judge(read, rules) {
            break verdict;
        }
        match poll_fn(|cx| read.poll_fill(&mut stream, cx)).await {
            Ok(0) | Err(_) => return Err(Cause::Malformed),
            Ok(_) => {}
        }
    };
    let mut answer = WriteBuffer::default();
    match verdict {
        Ok(response) => {
            answer.control().extend_from_slice(&response);
            let sent: io::Result<()> = async {
                while poll_fn(|cx| answer.poll_write(&mut stream, cx)).await? > 0 {}
                poll_fn(|cx| tokio::io::AsyncWrite::poll_flush(std::pin::Pin::new(&mut stream), cx))
                    .await
            }
            .await;
            sent.map_err(|_| Cause::Malformed)?;
            let mut socket = WebSocket::new(stream, max_frame_bytes);
            socket.strip(&mut read.bytes);
            Ok(Stream::WebSocket(Box::new(socket)))
        }
        Err(no) => {
            info!(
                status = no.status.as_u16(),
                why = no.why,
                claimed_origin = no
                    .origin
                    .as_deref()
                    .map(|it| tracing::field::debug(Claim(it))),
                "websocket refused"
            );
            answer.control().extend_from_slice(&no.answer());
            close(stream, answer).await;
            Err(no.cause)
        }
    }
}

/// Why a request does not become a WebSocket.
#[derive(Debug)]
struct No {
    status: StatusCode,
    why: &'static str,
    cause: Cause,
    /// The page behind the request, as its browser says.
    origin: Option<Box<str>>,
}

impl No {
    const fn new(status: StatusCode, why: &'static str, cause: Cause) -> Self {
        Self {
            status,
            why,
            cause,
            origin: None,
        }
    }

    fn answer(&self) -> Vec<u8> {
        let upgrade = match self.status {
            StatusCode::UPGRADE_REQUIRED => {
                "Upgrade: websocket\r\nConnection: Upgrade, close\r\nSec-WebSocket-Version: 13\r\n"
            }
            _ => "Connection: close\r\n",
        };
        let (status, why) = (self.status, self.why);
        let length = why.len() + 1;
        format!(
            "HTTP/1.1 {status}\r\n{upgrade}Content-Type: text/plain\r\nContent-Length: {length}\r\n\r\n{why}\n"
        )
        .into_bytes()
    }
}

/// The answer to the request in front of `read`, which is taken off; `None` while it is not whole.
fn judge(read: &mut ReadBuffer, rules: &config::WebSocket) -> Option<Result<Vec<u8>, No>> {
    let no = |status, why| Some(Err(No::new(status, why, Cause::Malformed)));
    let head = &read.bytes[..read.bytes.len().min(MAX_HEAD_BYTES)];
    let (length, request) = match Request::try_parse(head) {
        Ok(Some(parsed)) => parsed,
        Ok(None) if head.len() == MAX_HEAD_BYTES => {
            let too_large = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            return no(too_large, "the request is larger than 8 KiB");
        }
        Ok(None) => return None,
        Err(_) => return no(StatusCode::BAD_REQUEST, "invalid HTTP/1.1 request"),
    };
    drop(read.bytes.split_to(length));
    Some(accept(&request, rules))
}

/// What a whole request gets.
fn accept(request: &Request, rules: &config::WebSocket) -> Result<Vec<u8>, No> {
    let path = request.uri().path();
    if !rules.paths.iter().any(|allowed| **allowed == *path) {
        let why = "no MQTT endpoint at this path";
        return Err(No::new(StatusCode::NOT_FOUND, why, Cause::NotAuthorized));
    }
    let Ok(mut response) = create_response(request) else {
        let why = "this endpoint serves MQTT and requires an upgrade to WebSocket version 13";
        return Err(No::new(
            StatusCode::UPGRADE_REQUIRED,
            why,
            Cause::Unsupported,
        ));
    };
    if let Some(origin) = request.headers().get(ORIGIN)
        && !is_allowed(origin, request.headers().get(HOST), &rules.origins)
    {
        let why = "this origin is not allowed";
        return Err(No {
            origin: Some(String::from_utf8_lossy(origin.as_bytes()).into()),
            ..No::new(StatusCode::FORBIDDEN, why, Cause::NotAuthorized)
        });
    }
    let offered = request.headers().get_all(SEC_WEBSOCKET_PROTOCOL);
    let offered = offered.iter().filter_map(|value| value.to_str().ok());
    let offered: Vec<&str> = offered
        .flat_map(|list| list.split(',').map(str::trim))
        .collect();
    let Some(spoken) = SUBPROTOCOLS.iter().find(|name| offered.contains(name)) else {
        let why = "Sec-WebSocket-Protocol must include mqtt";
        return Err(No::new(StatusCode::BAD_REQUEST, why, Cause::Unsupported));
    };
    response
        .headers_mut()
        .insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(spoken));
    let mut bytes = Vec::new();
    // Writing into memory does not fail.
    match write_response(&mut bytes, &response) {
        Ok(()) => Ok(bytes),
        Err(_) => {
            let why = "failed to write the handshake response";
            Err(No::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                why,
                Cause::Internal,
            ))
        }
    }
}

/// Whether a page may connect. Only browsers say where a page comes from, and only their word is worth anything.
///
/// A page of this very host and port is ours, and libraries that claim to be one are no browsers.
fn is_allowed(origin: &HeaderValue, host: Option<&HeaderValue>, allowed: &[Box<str>]) -> bool {
    let Ok(origin) = origin.to_str() else {
        return false;
    };
    let listed = |it: &str| it == "*" || it.eq_ignore_ascii_case(origin);
    let own = || {
        let (scheme, authority) = origin.split_once("://")?;
        let same = host?.to_str().ok()?.eq_ignore_ascii_case(authority);
        Some(same && (scheme == "https" || is_no_name(authority)))
    };
    allowed.iter().any(|it| listed(it)) || own() == Some(true)
}

/// Any name can be made to point here, and its page would look like ours; not with a certificate, and not without a name.
fn is_no_name(authority: &str) -> bool {
    let host = authority
        .rsplit_once(':')
        .map_or(authority, |(host, _)| host);
    host == "localhost"
        || authority.parse::<SocketAddr>().is_ok()
        || authority.parse::<Ipv4Addr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(origins: &[&str]) -> config::WebSocket {
        config::WebSocket {
            paths: vec!["/mqtt".into(), "/ws".into()],
            origins: origins.iter().map(|&it| it.into()).collect(),
        }
    }

    fn ask(text: &str, rules: &config::WebSocket) -> Option<Result<String, u16>> {
        let mut read = ReadBuffer::new();
        read.bytes.extend_from_slice(text.as_bytes());
        let answer = judge(&mut read, rules)?;
        Some(match answer {
            Ok(bytes) => Ok(String::from_utf8(bytes).unwrap()),
            Err(no) => Err(no.status.as_u16()),
        })
    }

    fn request(path: &str, headers: &str) -> String {
        format!(
            "GET {path} HTTP/1.1\r\nHost: gw.example:8083\r\nUpgrade: websocket\r\nConnection: keep-alive, Upgrade\r\n\
             Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n{headers}\r\n"
        )
    }

    const MQTT: &str = "Sec-WebSocket-Protocol: mqtt\r\n";

    /// The accept key is the sample of RFC 6455 1.3.
    #[test]
    fn mqtt_3_1_an_offered_subprotocol_is_echoed() {
        for (offer, spoken) in [
            ("mqtt", "mqtt"),
            ("mqttv3.1", "mqttv3.1"),
            ("chat, mqttv3.1,mqtt", "mqtt"),
        ] {
            let headers = format!("Sec-WebSocket-Protocol: {offer}\r\n");
            let answer = ask(&request("/mqtt?token=x", &headers), &rules(&[])).unwrap();
            let answer = answer.unwrap().to_ascii_lowercase();
            assert!(answer.starts_with("http/1.1 101"), "{answer}");
            assert!(answer.contains("s3pplmbitxaq9kygzzhzrbk+xoo="), "{answer}");
            let line = format!("sec-websocket-protocol: {spoken}\r\n");
            assert!(answer.contains(&line), "{answer}");
        }
    }

    #[test]
    fn mqtt_3_1_what_is_no_request_for_mqtt_is_told_why() {
        let all = rules(&[]);
        assert_eq!(ask(&request("/other", MQTT), &all), Some(Err(404)));
        assert_eq!(ask(&request("/mqtt", ""), &all), Some(Err(400)));
        let other = "Sec-WebSocket-Protocol: chat\r\n";
        assert_eq!(ask(&request("/mqtt", other), &all), Some(Err(400)));
        let probe = "GET /mqtt HTTP/1.1\r\nHost: x\r\n\r\n";
        assert_eq!(ask(probe, &all), Some(Err(426)));
        assert_eq!(ask("\u{10}\u{0c}\0\u{4}MQTT", &all), Some(Err(400)));
        let endless = format!("GET /mqtt HTTP/1.1\r\nX: {}", "a".repeat(9000));
        assert_eq!(ask(&endless, &all), Some(Err(431)));
        for end in 0..probe.len() {
            assert_eq!(ask(&probe[..end], &all), None, "{end}");
        }
    }

    /// A page of another site cannot use the rights that a visitor's address has here. [mqtt 20 Security]
    #[test]
    fn mqtt_3_1_pages_connect_from_listed_origins_and_their_own_host() {
        let from = |origin: &str, allowed: &[&str]| {
            let headers = format!("{MQTT}Origin: {origin}\r\n");
            ask(&request("/mqtt", &headers), &rules(allowed))
                .unwrap()
                .is_ok()
        };
        assert!(!from("https://evil.example", &[]));
        assert!(!from("https://evil.example", &["https://ui.example"]));
        assert!(!from("null", &["https://ui.example"]));
        assert!(!from(
            "https://ui.example.evil.example",
            &["https://ui.example"]
        ));
        assert!(from("https://ui.example", &["https://ui.example"]));
        assert!(from("https://evil.example", &["*"]));
        assert!(from("https://gw.example:8083", &[]));
        assert!(
            !from("https://gw.example", &[]),
            "another port is another site"
        );
        assert!(!from("http://gw.example:8083", &[]), "DNS rebinding");
        for host in ["localhost:8083", "127.0.0.1:8083", "[::1]:8083", "10.0.0.7"] {
            assert!(is_no_name(host), "{host}");
        }
        for host in [
            "gw.example",
            "127.0.0.1.evil.example:80",
            "localhost.evil.example",
            "",
        ] {
            assert!(!is_no_name(host), "{host}");
        }
    }
}
