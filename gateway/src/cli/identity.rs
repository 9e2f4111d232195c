//! `identity init`, `identity show`, `identity export` and `identity rotate`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use serde_json::json;
use weida::Fingerprint;
use weida_engine::config::{Bind, IdentitySettings};

use super::{Exit, GlobalArgs, terminal};
use crate::config::Config;
use crate::process::identity::{self, IdentityError};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Generate a key. Fails if the key file already exists.
    Init(KeyFileArgs),
    /// Generate the next key. The gateway switches to it at its first start after the overlap
    /// period. Add it to your peers' trust lists before then.
    Rotate(Rotate),
    /// Print the key's fingerprint and the addresses that peers connect to.
    Show(Show),
    /// Print the certificate as PEM. The private key is never printed.
    Export(Export),
}

#[derive(Debug, Args)]
struct Export {
    #[command(flatten)]
    key: KeyFileArgs,
    /// Confirm that only the public certificate is exported.
    #[arg(long, required = true)]
    public: bool,
}

#[derive(Debug, Args)]
struct KeyFileArgs {
    /// Key file. Default: the one in the configuration.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct Rotate {
    #[command(flatten)]
    key: KeyFileArgs,
    /// How long the current key stays active.
    #[arg(long, value_name = "TIME", default_value = "7d")]
    #[arg(value_parser = weida_engine::config::parse_duration)]
    overlap: Duration,
}

#[derive(Debug, Args)]
struct Show {
    #[command(flatten)]
    key: KeyFileArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let (Command::Init(key)
    | Command::Rotate(Rotate { key, .. })
    | Command::Show(Show { key, .. })
    | Command::Export(Export { key, .. })) = &arguments.command;
    let (files, config) = match &key.key_file {
        Some(file) => {
            let identity = IdentitySettings {
                key_file: file.clone(),
                cert_file: None,
                trust: Vec::new(),
            };
            (identity, None)
        }
        None => {
            let config = global.load(&["identity."])?;
            (config.settings.identity.clone(), Some(config))
        }
    };
    let result = match &arguments.command {
        Command::Init(_) => init(&files),
        Command::Rotate(Rotate { overlap, .. }) => rotate(&files, *overlap),
        Command::Show(Show { json, .. }) => show(&files, config.as_ref(), *json),
        Command::Export(_) => public_parts(&files).map(|(_, pem)| terminal::out(pem.trim_end())),
    };
    result.map_err(|error| terminal::fail(&error))
}

fn init(files: &IdentitySettings) -> Result<Exit, IdentityError> {
    let fingerprint = identity::create(&files.key_file)?;
    terminal::note(format!("wrote {}", files.key_file.display()));
    Ok(terminal::out(fingerprint))
}

fn rotate(files: &IdentitySettings, overlap: Duration) -> Result<Exit, IdentityError> {
    if files.cert_file.is_some() {
        return Ok(terminal::fail_with(
            "cannot rotate an externally issued certificate (`identity.cert_file`): replace the \
             certificate and key files, then restart the gateway",
        ));
    }
    // A rotation needs a current key.
    identity::load(files)?;
    let next = identity::rotate(&files.key_file, SystemTime::now() + overlap)?;
    let due = humantime::format_rfc3339_seconds(next.due);
    terminal::note(format!(
        "add this key to your peers' trust lists; the gateway switches to it at its first start \
         after {due}"
    ));
    Ok(terminal::out(next.fingerprint))
}

/// Returns the identity's fingerprint, and its certificate as PEM.
fn public_parts(files: &IdentitySettings) -> Result<(Fingerprint, String), IdentityError> {
    let identity = identity::load(files)?;
    let invalid = |source| IdentityError::Key {
        path: files.key_file.clone(),
        source,
    };
    let fingerprint = identity.fingerprint().map_err(invalid)?;
    Ok((fingerprint, identity.certificate_pem().map_err(invalid)?))
}

/// Reads only the key file, so it works while the gateway is running.
fn show(
    files: &IdentitySettings,
    config: Option<&Config>,
    json: bool,
) -> Result<Exit, IdentityError> {
    let (fingerprint, certificate) = public_parts(files)?;
    let next = identity::next_key(&files.key_file)?;
    let due = |next: &identity::NextKey| humantime::format_rfc3339_seconds(next.due).to_string();
    if let Some(next) = &next {
        terminal::note(format!(
            "next key, from {}: {}",
            due(next),
            next.fingerprint
        ));
    }
    let addresses = addresses(fingerprint, config);
    if json {
        let next = next
            .map(|next| json!({ "fingerprint": next.fingerprint.to_string(), "from": due(&next) }));
        return Ok(terminal::out(json!({
            "schema": 1,
            "fingerprint": fingerprint.to_string(),
            "key_file": files.key_file,
            "certificate": certificate,
            "addresses": addresses,
            "next": next,
        })));
    }
    let lines: String = addresses
        .iter()
        .map(|address| format!("\n{address}"))
        .collect();
    Ok(terminal::out(format!("{fingerprint}{lines}")))
}

/// Returns the URL of each bound path at each weida listener. Unknown parts are in capitals.
fn addresses(fingerprint: Fingerprint, config: Option<&Config>) -> Vec<String> {
    let Some(config) = config else {
        return vec![format!("weida://{fingerprint}@HOST:PORT/PATH")];
    };
    let mut paths: Vec<&str> = Vec::new();
    let ends = config.routes.iter().flat_map(|route| route.ends());
    for target in ends.filter_map(|route| route.end.section.text("weida")) {
        if target.starts_with('/') && !paths.contains(&target) {
            paths.push(target);
        }
    }
    let listeners = config
        .instances
        .iter()
        .filter(|instance| instance.adapter.protocol == "weida");
    let mut out = Vec::new();
    for bind in listeners
        .flat_map(|listener| &listener.caps.addresses)
        .filter_map(Bind::ip)
    {
        let host = match bind.ip() {
            ip if ip.is_unspecified() => "HOST".to_owned(),
            IpAddr::V6(ip) => format!("[{ip}]"),
            IpAddr::V4(ip) => ip.to_string(),
        };
        let port = match bind.port() {
            0 => "PORT".to_owned(),
            port => port.to_string(),
        };
        for path in &paths {
            out.push(format!("weida://{fingerprint}@{host}:{port}{path}"));
        }
    }
    out
}
