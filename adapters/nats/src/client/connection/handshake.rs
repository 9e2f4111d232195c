//! Opens a [`Connection`]: TCP, `INFO`, TLS, then `CONNECT` with the login.

use std::sync::Arc;

use async_nats::ServerInfo;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use nkeys::KeyPair;
use rustls_pki_types::ServerName;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::{Connection, Event, MIN_READ, Stream, control_line};
use crate::client::config::{Auth, Broker, BrokerAddr};
use crate::client::end::End;
use crate::client::notice::Notice;
use crate::client::role::Connect;
use crate::client::secrets::{client_config, warn_of_end};
use crate::client::wire::Facts;
use crate::codec::{ClientOp, Json, Op, ServerOp};
use crate::metrics::{BrokerMetrics, Ended};

impl Connect for Connection {
    async fn open(
        broker: &Broker,
        addr: &BrokerAddr,
        metrics: &Arc<BrokerMetrics>,
    ) -> Result<Self, End> {
        let unreachable = |error| End::UNREACHABLE.saying(&format!("{addr}: {error}"));
        let socket = TcpStream::connect((&*addr.host, addr.port)).await;
        let socket = socket.map_err(unreachable)?;
        socket.set_nodelay(true).map_err(unreachable)?;
        let mut stream: Box<dyn Stream> = Box::new(socket);
        if broker.tls_first {
            stream = start_tls(stream, broker, addr).await?;
        }
        let info = read_info(&mut stream).await?;
        if !info.headers {
            return Err(End::NO_HEADERS);
        }
        let is_tls = broker.tls_first || addr.tls || info.tls_required;
        if is_tls && !broker.tls_first {
            stream = start_tls(stream, broker, addr).await?;
        }
        let connect = connect_options(broker, &info.nonce, is_tls)?.to_string();
        let connect = Json::new(connect).expect("a JSON object is written on one line");
        let mut connection = Self::new(stream, info, broker, Arc::clone(metrics));
        ClientOp::Connect(connect).encode(&mut connection.write);
        connection.ping();
        loop {
            match connection.next_event()? {
                None => connection
                    .exchange()
                    .await
                    .map_err(|end| closed(end, is_tls))?,
                Some(Event::Pong(_)) => return Ok(connection),
                Some(Event::Notice(Notice::Other(text))) => return Err(refused(&text)),
                Some(Event::Notice(_) | Event::Message(_)) => {}
            }
        }
    }

    fn facts(&self) -> &Facts {
        &self.facts
    }
}

/// Reads the server's first line. Anything behind it is discarded, so that no plaintext is taken
/// for part of a TLS session.
async fn read_info(stream: &mut Box<dyn Stream>) -> Result<ServerInfo, End> {
    let mut buffer = Vec::with_capacity(MIN_READ);
    loop {
        match control_line(&buffer) {
            Ok(Some((ServerOp::Info(json), _))) => {
                return serde_json::from_slice(json.as_bytes()).map_err(|_| End::NOT_NATS);
            }
            Ok(Some((ServerOp::Error(text), _))) => return Err(refused(&text)),
            Ok(Some(_)) | Err(_) => return Err(End::NOT_NATS),
            Ok(None) => {}
        }
        match stream.read_buf(&mut buffer).await {
            Ok(0) => return Err(End::UNREACHABLE.saying("closed before the greeting")),
            Ok(_) => {}
            Err(error) => return Err(End::UNREACHABLE.saying(&error.to_string())),
        }
    }
}

async fn start_tls(
    stream: Box<dyn Stream>,
    broker: &Broker,
    addr: &BrokerAddr,
) -> Result<Box<dyn Stream>, End> {
    let connector = TlsConnector::from(Arc::new(client_config(&broker.tls)?));
    let name = ServerName::try_from(addr.host.to_string());
    let name = name.map_err(|error| End::TLS.saying(&error.to_string()))?;
    match connector.connect(name, stream).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(End::TLS.saying(&error.to_string())),
    }
}

fn connect_options(broker: &Broker, nonce: &str, is_tls: bool) -> Result<Value, End> {
    let mut options = json!({
        "name": "weida-gateway",
        "lang": "rust",
        "version": env!("CARGO_PKG_VERSION"),
        "protocol": 1,
        "verbose": false,
        "pedantic": false,
        "tls_required": is_tls,
        "echo": true,
        "headers": true,
        "no_responders": true,
    });
    let sign = |seed: &str| -> Result<(String, String), End> {
        let key = KeyPair::from_seed(seed.trim()).map_err(|_| End::BAD_SEED)?;
        let signature = key.sign(nonce.as_bytes()).map_err(|_| End::BAD_SEED)?;
        Ok((key.public_key(), BASE64_URL_SAFE_NO_PAD.encode(signature)))
    };
    match &broker.auth {
        Auth::None => {}
        Auth::Password { user, password } => {
            options["user"] = json!(user);
            options["pass"] = json!(password.read()?.as_str());
        }
        Auth::Token(token) => options["auth_token"] = json!(token.read()?.as_str()),
        Auth::Nkey(seed) => {
            let (key, signature) = sign(&seed.read()?)?;
            options["nkey"] = json!(key);
            options["sig"] = json!(signature);
        }
        Auth::Credentials(file) => {
            let text = file.read()?;
            warn_of_end(&broker.name, &text);
            let (jwt, seed) = split_credentials(&text).ok_or(End::BAD_SEED)?;
            options["jwt"] = json!(jwt);
            options["sig"] = json!(sign(seed)?.1);
        }
    }
    Ok(options)
}

/// Returns the JWT and the seed of a credentials file: the lines after its two `BEGIN` markers.
fn split_credentials(text: &str) -> Option<(&str, &str)> {
    let mut lines = text.lines().map(str::trim);
    let mut block = || {
        lines.find(|line| line.starts_with("---") && line.contains("BEGIN"))?;
        lines.next()
    };
    Some((block()?, block()?))
}

/// Classifies an error that the server sent instead of accepting the login.
fn refused(text: &str) -> End {
    let lower = text.to_ascii_lowercase();
    let is_about_login = lower.contains("authorization") || lower.contains("authentication");
    match is_about_login && !lower.contains("timeout") {
        true => End::BAD_LOGIN.saying(text),
        false => End::new(Ended::Handshake, "the server refused the connection").saying(text),
    }
}

/// Classifies a connection that ended during the login. With TLS 1.3, a rejected client certificate
/// is reported only after the TLS handshake.
fn closed(end: End, is_tls: bool) -> End {
    let detail = end.detail.unwrap_or_default();
    match is_tls && detail.contains("alert") {
        true => End::TLS.saying(&detail),
        false => End::UNREACHABLE.saying(&detail),
    }
}
