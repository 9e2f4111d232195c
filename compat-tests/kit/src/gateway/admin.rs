//! Calls a gateway's admin API.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};

use super::{Gateway, GatewayBuilder, listener_address, port_of};
use crate::{TIMEOUT, eventually_some};

/// The places of the admin socket in a gateway's folder.
const SOCKETS: [&str; 2] = ["data/admin.sock", "admin.sock"];

impl GatewayBuilder {
    /// Like [`Gateway::try_request`], over the admin socket of whichever gateway runs in the
    /// folder.
    ///
    /// # Errors
    ///
    /// Fails if there is no such socket, or if no HTTP response arrives within [`TIMEOUT`].
    pub async fn request_locally(&self, method: &str, target: &str) -> io::Result<(u16, String)> {
        let stream = self
            .connect_locally()
            .await
            .ok_or(io::ErrorKind::NotFound)?;
        exchange(stream, method, target, "Host: localhost\r\n").await
    }

    async fn connect_locally(&self) -> Option<UnixStream> {
        for socket in SOCKETS {
            if let Ok(stream) = UnixStream::connect(self.path(socket)).await {
                return Some(stream);
            }
        }
        None
    }
}

impl Gateway {
    /// Returns the address of the admin API.
    #[must_use]
    pub fn admin_address(&self) -> SocketAddr {
        socket_address(&self.admin)
    }

    /// Returns a resource of the admin API. `path` follows `/api/v1/`.
    pub async fn get(&self, path: &str) -> Value {
        self.request("GET", path).await
    }

    /// Returns the JSON response to a request, whatever its status. `path` follows `/api/v1/`.
    pub async fn request(&self, method: &str, path: &str) -> Value {
        let response = self.try_request(method, &format!("/api/v1/{path}")).await;
        let (status, body) = response.unwrap_or_else(|error| panic!("{method} {path}: {error}"));
        serde_json::from_str(&body).unwrap_or_else(|_| panic!("{method} {path}: {status} {body}"))
    }

    /// Returns the body of a page such as `/metrics`, which must have the status 200.
    pub async fn page(&self, target: &str) -> String {
        expect_ok(target, self.try_request("GET", target).await)
    }

    /// Sends a request without a body, and returns the status and the body of the response.
    ///
    /// Without a token, it prefers the admin socket, because the address then shows only states and
    /// counters.
    ///
    /// # Errors
    ///
    /// Fails if no HTTP response arrives within [`TIMEOUT`].
    pub async fn try_request(&self, method: &str, target: &str) -> io::Result<(u16, String)> {
        let token = self.builder.token.as_deref();
        if token.is_none()
            && let Some(stream) = self.builder.connect_locally().await
        {
            return exchange(stream, method, target, "Host: localhost\r\n").await;
        }
        http_request(self.admin_address(), method, target, token).await
    }

    /// Waits until a page contains `text`, and returns the page.
    pub async fn wait_for_page(&self, target: &str, text: &str, within: Duration) -> String {
        let poll = || async {
            let (_, page) = self.try_request("GET", target).await.ok()?;
            page.contains(text).then_some(page)
        };
        if let Some(page) = eventually_some(poll, within).await {
            return page;
        }
        let response = self.try_request("GET", target).await;
        panic!("no {text:?} in {response:?}");
    }

    /// Returns the address of the named listener.
    pub async fn address(&self, name: &str) -> String {
        let status = self.get("status").await;
        let address = listener_address(&status, "name", name);
        address
            .unwrap_or_else(|| panic!("no {name} in {status}"))
            .to_owned()
    }

    /// Returns the port of the named listener.
    pub async fn port(&self, name: &str) -> u16 {
        port_of(&self.address(name).await)
    }

    /// Returns whether this alarm is raised.
    pub async fn has_alarm(&self, code: &str, subject: &str) -> bool {
        let status = self.get("status").await;
        let alarms = status["alarms"].as_array().expect("the status has alarms");
        alarms
            .iter()
            .any(|alarm| alarm["code"] == code && alarm["subject"] == subject)
    }
}

/// Returns the body of a page of the server at `base`, which is `http://IP:PORT`.
///
/// # Panics
///
/// If the status is not 200.
pub async fn http_get(base: &str, target: &str) -> String {
    let response = http_request(socket_address(base), "GET", target, None).await;
    expect_ok(target, response)
}

/// Sends a request without a body and with an optional bearer token, and returns the status and the
/// body of the response.
///
/// # Errors
///
/// Fails if no HTTP response arrives within [`TIMEOUT`].
pub async fn http_request(
    server: SocketAddr,
    method: &str,
    target: &str,
    token: Option<&str>,
) -> io::Result<(u16, String)> {
    let headers = match token {
        Some(token) => format!("Host: {server}\r\nAuthorization: Bearer {token}\r\n"),
        None => format!("Host: {server}\r\n"),
    };
    let stream = tokio::time::timeout(TIMEOUT, TcpStream::connect(server)).await??;
    exchange(stream, method, target, &headers).await
}

async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    method: &str,
    target: &str,
    headers: &str,
) -> io::Result<(u16, String)> {
    // An HTTP/1.0 response is never chunked, and ends with the connection.
    let request = format!("{method} {target} HTTP/1.0\r\n{headers}Content-Length: 0\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut response)).await??;
    parse_response(&response).ok_or_else(|| io::Error::other(format!("not HTTP: {response:?}")))
}

fn parse_response(response: &str) -> Option<(u16, String)> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    Some((status, body.to_owned()))
}

fn expect_ok(target: &str, response: io::Result<(u16, String)>) -> String {
    match response {
        Ok((200, body)) => body,
        other => panic!("{target}: {other:?}"),
    }
}

fn socket_address(url: &str) -> SocketAddr {
    let address = url.trim_start_matches("http://").parse();
    address.unwrap_or_else(|_| panic!("{url} is not http://IP:PORT"))
}
