//! Reads and validates the `[admin]` table.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::Deserialize;
use smart_default::SmartDefault;
use weida_engine::config::{
    Bind, ClientAuth, Context, Diagnostics, FilePath, Secret, Section, ServerTlsConfig,
};
use weida_engine::report;

use super::tokens::MIN_TOKEN_BYTES;
use super::{Role, parse_tokens};
use crate::names::warn_unused;

const DEFAULT_ADDRESS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 7480);
/// The environment variable that the container image sets to its own name.
pub(crate) const IMAGE_VARIABLE: &str = "WEIDA_GATEWAY_IMAGE";
const ADD_TOKEN_HELP: &str = "run `openssl rand -hex 32 | install -m 640 /dev/stdin admin.token \
    && chgrp --reference=. admin.token` beside this file, and add `token_file = \"admin.token\"` \
    to `[admin]`";

/// The HTTP server for the dashboard, the admin API, health checks and metrics.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub(super) struct AdminTable {
    /// The address to listen on. A non-loopback address requires a token or `client_ca_file`. With
    /// one of them, the default in the container image is `0.0.0.0:7480`.
    #[default(DEFAULT_ADDRESS.to_string())]
    bind: String,
    /// The bearer token, or `sha256:` and its digest, or lines of `ROLE:SHA-256` with the roles
    /// `view`, `operate` and `admin`.
    token: Option<Secret>,
    /// Requires the token also for `/metrics` and the probes.
    metrics_auth: bool,
    /// Serves the dashboard at `/`.
    #[default(true)]
    dashboard: bool,
    /// A Unix socket with the same API, where the gateway's own user needs no token. The default
    /// is `admin.sock` in `data_dir`.
    socket: Option<FilePath>,
    /// A PEM file with a certificate and its chain, which enables TLS.
    cert_file: Option<FilePath>,
    /// A PEM file with the key of that certificate.
    key_file: Option<FilePath>,
    /// A PEM file with the CA certificates that verify client certificates. A verified client needs
    /// no token.
    client_ca_file: Option<FilePath>,
    /// A PEM file with the revocation list of each CA that issues client certificates.
    client_crl_file: Option<FilePath>,
    /// The role of a client with a certificate.
    #[default(Role::Admin)]
    client_role: Role,
}

/// The settings of `[admin]`.
#[derive(Debug, Clone)]
pub struct AdminConfig {
    /// The address to listen on. Port 0 lets the system choose.
    pub bind: SocketAddr,
    /// The contents of the token file. See [`parse_tokens`].
    pub token: Option<Secret>,
    /// Whether `/metrics` and the probes need the token.
    pub metrics_auth: bool,
    /// Whether the dashboard is served.
    pub dashboard: bool,
    /// The Unix socket.
    pub socket: Option<AdminSocket>,
    /// The TLS settings of `bind`.
    pub tls: Option<ServerTlsConfig>,
    /// The role of a client with a certificate.
    pub client_role: Role,
}

impl AdminConfig {
    /// Returns whether the server asks for client certificates.
    #[must_use]
    pub fn accepts_client_certificates(&self) -> bool {
        self.tls
            .as_ref()
            .is_some_and(|tls| tls.client_auth() != ClientAuth::None)
    }
}

/// The Unix socket of the admin API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdminSocket {
    /// The socket's path.
    pub path: PathBuf,
    /// Whether the path is set explicitly in the configuration. If so, failing to bind the socket
    /// is fatal.
    pub required: bool,
}

pub(super) fn read(
    root: &Section,
    data_dir: &Path,
    context: &Context,
    out: &mut Diagnostics,
) -> AdminConfig {
    let section = root.section("admin");
    let table: AdminTable = section.parse(out).unwrap_or_default();
    let mut bind = address(&section, out).unwrap_or(DEFAULT_ADDRESS);
    let is_protected = section.has("token") || section.has("client_ca_file");
    // A published port does not reach a container's loopback interface.
    if is_protected && !section.has("bind") && context.variable(IMAGE_VARIABLE).is_some() {
        bind.set_ip(Ipv4Addr::UNSPECIFIED.into());
    }
    if !is_protected {
        if !bind.ip().is_loopback() {
            let message = "other machines can reach the admin API, but it has no token";
            out.error("E060", section.value("bind"), message, ADD_TOKEN_HELP);
        }
        if table.metrics_auth {
            let message = "`metrics_auth` requires a token, but no token is configured";
            out.error(
                "E060",
                section.value("metrics_auth"),
                message,
                ADD_TOKEN_HELP,
            );
        }
    }
    if !section.has("client_ca_file") {
        warn_unused(&section, &["client_role"], "without `client_ca_file`", out);
    }
    if let Some(token) = &table.token {
        check_token(token, &section, out);
    }
    AdminConfig {
        bind,
        tls: tls(&table, &section, out),
        token: table.token,
        metrics_auth: table.metrics_auth,
        dashboard: table.dashboard,
        socket: Some(AdminSocket {
            required: table.socket.is_some(),
            path: table
                .socket
                .map_or_else(|| data_dir.join("admin.sock"), |path| path.to_path_buf()),
        }),
        client_role: table.client_role,
    }
}

/// Returns `bind` or its default, or `None` if the value is invalid.
pub(super) fn address(section: &Section, out: &mut Diagnostics) -> Option<SocketAddr> {
    if !section.has("bind") {
        return Some(DEFAULT_ADDRESS);
    }
    Bind::check(&[section.text("bind")?.to_owned()], false, section, out)?.ip()
}

fn check_token(token: &Secret, section: &Section, out: &mut Diagnostics) {
    if let Err(line) = parse_tokens(token) {
        report!(out, error "E060" at section.key("token"),
            "line {line} of the token file is not `ROLE:SHA-256`";
            help: "write `view:`, `operate:` or `admin:`, followed by the 64 digits that `printf \
                   %s TOKEN | sha256sum` prints");
    } else if token.expose().len() < MIN_TOKEN_BYTES {
        report!(out, error "E060" at section.key("token"),
            "the token has fewer than {MIN_TOKEN_BYTES} characters";
            help: "use a longer one, such as the output of `openssl rand -hex 32`");
    }
}

fn tls(table: &AdminTable, section: &Section, out: &mut Diagnostics) -> Option<ServerTlsConfig> {
    let keys = ["cert_file", "key_file", "client_ca_file", "client_crl_file"];
    let present = keys.into_iter().find(|key| section.has(key))?;
    for (key, content) in [
        ("cert_file", "certificate chain"),
        ("key_file", "private key"),
    ] {
        if !section.has(key) {
            report!(out, error "E009" at section.key(key), "`{present}` needs `{key}`";
                help: "add `{key}` with the path of the server's {content} in PEM format");
        }
    }
    let tls = ServerTlsConfig {
        cert_file: table.cert_file.clone()?,
        key_file: table.key_file.clone()?,
        client_ca_file: table.client_ca_file.clone(),
        client_crl_file: table.client_crl_file.clone(),
        client_auth: None,
    };
    weida_net::check::server_tls(&tls, section, out);
    Some(tls)
}
