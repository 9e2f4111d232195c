//! The client's side of the opening handshake (RFC 6455 §4.1).

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tungstenite::handshake::client::{Response, generate_key};
use tungstenite::handshake::derive_accept_key;
use tungstenite::handshake::machine::TryParse;
use tungstenite::http::StatusCode;
use tungstenite::http::header::{
    SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_EXTENSIONS, SEC_WEBSOCKET_PROTOCOL,
};

use super::WebSocket;
use crate::{BrokerUrl, Disconnect, DisconnectKind, WebSocketTarget};

/// Maximum size of the response's status line and headers.
const MAX_RESPONSE_BYTES: usize = 16 << 10;

const NOT_WEBSOCKET: Disconnect = Disconnect::new(
    DisconnectKind::Handshake,
    "the peer at this address is not a WebSocket server",
);

/// Upgrades an open stream to WebSocket.
pub(crate) async fn upgrade<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    url: &BrokerUrl,
    target: &WebSocketTarget,
) -> Result<WebSocket<S>, Disconnect> {
    let key = generate_key();
    let exchange = async {
        let request = request(url, target, &key);
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;
        // Single bytes, because the server's first frame may follow in the same segment.
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") && head.len() < MAX_RESPONSE_BYTES {
            head.push(stream.read_u8().await?);
            if !b"HTTP/".starts_with(&head[..head.len().min(5)]) {
                break;
            }
        }
        std::io::Result::Ok(head)
    };
    let head = exchange.await.map_err(|error| {
        Disconnect::if_tls_error(&error).unwrap_or_else(|| NOT_WEBSOCKET.with_detail(error))
    })?;
    match Response::try_parse(&head) {
        Ok(Some((_, response))) => check_response(&response, target, &key)?,
        Ok(None) | Err(_) => return Err(NOT_WEBSOCKET),
    }
    Ok(WebSocket::client(stream))
}

fn request(url: &BrokerUrl, target: &WebSocketTarget, key: &str) -> String {
    let mut host = url.authority();
    // Some virtual hosts and signed URLs match only without the default port.
    if url.port == if url.tls { 443 } else { 80 } {
        host.truncate(host.rfind(':').unwrap_or(host.len()));
    }
    let subprotocol = target.subprotocol;
    let subprotocol = subprotocol.map(|name| format!("Sec-WebSocket-Protocol: {name}\r\n"));
    format!(
        "GET {} HTTP/1.1\r\nHost: {host}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Key: {key}\r\nSec-WebSocket-Version: 13\r\n{}\r\n",
        target.resource,
        subprotocol.unwrap_or_default()
    )
}

fn check_response(
    response: &Response,
    target: &WebSocketTarget,
    key: &str,
) -> Result<(), Disconnect> {
    let status = response.status();
    let headers = response.headers();
    if status != StatusCode::SWITCHING_PROTOCOLS {
        let reason = "the server refused the WebSocket upgrade";
        let detail = format!("HTTP {status} for the path {}", target.path());
        let remedy = match status.as_u16() {
            200..=400 | 404 | 405 => Some("Correct the path and the port in `url`."),
            401 | 403 => Some("Check the login, and that the server allows this client and path."),
            _ => None,
        };
        let refusal = Disconnect::new(DisconnectKind::Handshake, reason);
        return Err(refusal.with_detail(detail).or_remedy(remedy));
    }
    let accept = derive_accept_key(key.as_bytes());
    if headers
        .get(SEC_WEBSOCKET_ACCEPT)
        .is_none_or(|value| *value != *accept)
    {
        return Err(NOT_WEBSOCKET.with_detail("wrong Sec-WebSocket-Accept"));
    }
    let selected = headers.get(SEC_WEBSOCKET_PROTOCOL);
    if headers.contains_key(SEC_WEBSOCKET_EXTENSIONS)
        || selected.is_some_and(|name| name.to_str().ok() != target.subprotocol)
    {
        let detail = "it selected a subprotocol or extension that was not offered";
        return Err(NOT_WEBSOCKET.with_detail(detail));
    }
    Ok(())
}
