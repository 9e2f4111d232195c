//! Opens a [`Connection`]: TCP or WebSocket, `INFO`, TLS, then `CONNECT` with the login.

use std::sync::Arc;

use async_nats::ServerInfo;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use nkeys::KeyPair;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt};
use weida_net::{
    BrokerUrl, Disconnect, DisconnectKind, Socket, Stream, connect_tcp, dial, start_tls,
};

use super::{Connection, Event, MIN_READ};
use crate::client::Broker;
use crate::client::broker::Connect;
use crate::client::login::{Login, split_credentials, warn_if_expiring};
use crate::client::notice::ServerNotice;
use crate::client::reason;
use crate::client::server_details::ServerDetails;
use crate::codec::{ClientOp, ControlOp};
use crate::metrics::BrokerMetrics;

impl Connect for Connection {
    async fn open(
        broker: &Broker,
        url: &BrokerUrl,
        metrics: &Arc<BrokerMetrics>,
    ) -> Result<Self, Disconnect> {
        let tls = broker.tls.as_ref();
        let name = url.certificate_name();
        let (stream, info) = if url.websocket.is_some() {
            let mut stream = dial(url, tls, &[]).await?;
            let info = read_info(&mut stream).await?;
            (stream, info)
        } else if broker.nats.tls_first {
            let socket = Socket::from(connect_tcp(&url.host, url.port).await?);
            let mut stream = start_tls(socket, name, tls, &[b"nats"]).await?;
            let info = read_info(&mut stream).await?;
            (Stream::Tls(stream), info)
        } else {
            let mut socket = Socket::from(connect_tcp(&url.host, url.port).await?);
            let info = read_info(&mut socket).await?;
            if url.tls || info.tls_required {
                (
                    Stream::Tls(start_tls(socket, name, tls, &[b"nats"]).await?),
                    info,
                )
            } else {
                (Stream::Tcp(socket), info)
            }
        };
        if !info.headers {
            return Err(reason::NO_HEADERS);
        }
        let is_tls = stream.is_tls();
        let options = connect_options(broker, &info.nonce, is_tls)?.to_string();
        let mut connection = Self::new(stream, info, broker, Arc::clone(metrics));
        ClientOp::Connect(&options).encode(&mut connection.write);
        connection.ping();
        loop {
            match connection.next_event()? {
                None => connection
                    .drive_io()
                    .await
                    .map_err(classify_login_disconnect)?,
                Some(Event::Pong(_)) => return Ok(connection),
                Some(Event::Notice(ServerNotice::Other(text))) => return Err(login_error(&text)),
                Some(Event::Notice(_) | Event::Message(_)) => {}
            }
        }
    }

    fn server_info(&self) -> &ServerDetails {
        &self.server_info
    }
}

/// Reads the server's `INFO` line. Any bytes after it are discarded, so that no plaintext can be
/// injected into a TLS session.
async fn read_info(stream: &mut (impl AsyncRead + Unpin)) -> Result<ServerInfo, Disconnect> {
    let mut buffer = Vec::with_capacity(MIN_READ);
    loop {
        match ControlOp::parse(&buffer) {
            Ok(Some((ControlOp::Info(json), length))) => {
                // A server at its connection limit sends the error without waiting for `CONNECT`.
                if let Ok(Some((ControlOp::Error(text), _))) = ControlOp::parse(&buffer[length..]) {
                    return Err(login_error(&text));
                }
                return serde_json::from_slice(json).map_err(|_| reason::NOT_NATS);
            }
            Ok(Some((ControlOp::Error(text), _))) => return Err(login_error(&text)),
            Ok(Some(_)) | Err(_) => return Err(reason::NOT_NATS),
            Ok(None) => {}
        }
        match stream.read_buf(&mut buffer).await {
            Ok(0) => return Err(reason::NO_HANDSHAKE.with_detail("closed before the greeting")),
            Ok(_) => {}
            Err(error) => {
                let alert = Disconnect::if_tls_error(&error);
                return Err(alert.unwrap_or_else(|| reason::NO_HANDSHAKE.with_detail(error)));
            }
        }
    }
}

fn connect_options(broker: &Broker, nonce: &str, is_tls: bool) -> Result<Value, Disconnect> {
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
    let sign = |seed: &str| -> Result<(String, String), Disconnect> {
        let key = KeyPair::from_seed(seed.trim()).map_err(|_| reason::BAD_SEED)?;
        let signature = key.sign(nonce.as_bytes()).map_err(|_| reason::BAD_SEED)?;
        Ok((key.public_key(), BASE64_URL_SAFE_NO_PAD.encode(signature)))
    };
    match &broker.login {
        Login::None => {}
        Login::Password { user, password } => {
            options["user"] = json!(user);
            options["pass"] = json!(password.current().expose());
        }
        Login::Token(token) => options["auth_token"] = json!(token.current().expose()),
        Login::Nkey(seed) => {
            let (key, signature) = sign(seed.current().expose())?;
            options["nkey"] = json!(key);
            options["sig"] = json!(signature);
        }
        Login::Credentials(file) => {
            let text = file.current();
            warn_if_expiring(&broker.name, text.expose());
            let (jwt, seed) = split_credentials(text.expose()).ok_or(reason::BAD_SEED)?;
            options["jwt"] = json!(jwt);
            options["sig"] = json!(sign(seed)?.1);
        }
    }
    Ok(options)
}

/// Classifies an error that the server sent instead of accepting the login.
fn login_error(text: &str) -> Disconnect {
    reason::refusal(text)
        .unwrap_or(reason::REFUSED)
        .with_detail(text)
}

/// Classifies a connection that ended during the login. With TLS 1.3, a rejected client certificate
/// is reported only after the TLS handshake.
fn classify_login_disconnect(disconnect: Disconnect) -> Disconnect {
    if disconnect.kind == DisconnectKind::Tls {
        return disconnect;
    }
    Disconnect {
        detail: disconnect.detail,
        ..reason::NO_HANDSHAKE
    }
}
