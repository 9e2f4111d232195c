//! `identity init`, `identity show`, `identity export` and `identity rotate`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use weida::Fingerprint;
use weida_bridge::config::{Bind, IdentitySettings};

use super::{GlobalArgs, terminal};
use crate::config::Config;
use crate::process::identity;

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
    place: KeyFileArgs,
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
    place: KeyFileArgs,
    /// How long the current key stays active.
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = humantime::parse_duration)]
    overlap: Duration,
}

#[derive(Debug, Args)]
struct Show {
    #[command(flatten)]
    place: KeyFileArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> u8 {
    match &arguments.command {
        Command::Init(place) => init(global, place),
        Command::Rotate(rotate) => self::rotate(global, rotate),
        Command::Show(show) => self::show(global, show),
        Command::Export(export) => self::export(global, &export.place),
    }
}

/// Returns the identity's files, and the configuration if they come from it.
fn files(
    global: &GlobalArgs,
    key_args: &KeyFileArgs,
) -> Result<(IdentitySettings, Option<Config>), u8> {
    match &key_args.key_file {
        Some(file) => {
            let identity = IdentitySettings {
                key_file: file.clone(),
                cert_file: None,
                trust: Vec::new(),
            };
            Ok((identity, None))
        }
        None => {
            let (config, _warnings) = global.load()?;
            Ok((config.settings.identity.clone(), Some(config)))
        }
    }
}

fn init(global: &GlobalArgs, key_args: &KeyFileArgs) -> u8 {
    let (files, _) = match files(global, key_args) {
        Ok(files) => files,
        Err(code) => return code,
    };
    match identity::create(&files.key_file) {
        Ok(fingerprint) => {
            terminal::note(format!("wrote {}", files.key_file.display()));
            terminal::out(fingerprint)
        }
        Err(error) => terminal::fail(&error),
    }
}

fn rotate(global: &GlobalArgs, rotate: &Rotate) -> u8 {
    let (files, _) = match files(global, &rotate.place) {
        Ok(files) => files,
        Err(code) => return code,
    };
    if files.cert_file.is_some() {
        return terminal::fail_with(
            "cannot rotate an externally issued certificate (`identity.cert_file`): replace the certificate and key files, then restart the gateway",
        );
    }
    // A rotation needs a current key.
    let rotated = identity::load(&files)
        .and_then(|_| identity::rotate(&files.key_file, SystemTime::now() + rotate.overlap));
    match rotated {
        Ok(next) => {
            let due = humantime::format_rfc3339_seconds(next.due);
            terminal::note(format!(
                "add this key to your peers' trust lists; the gateway switches to it at its first start after {due}"
            ));
            terminal::out(next.fingerprint)
        }
        Err(error) => terminal::fail(&error),
    }
}

fn export(global: &GlobalArgs, key_args: &KeyFileArgs) -> u8 {
    let (files, _) = match files(global, key_args) {
        Ok(files) => files,
        Err(code) => return code,
    };
    match identity::load(&files).map(|identity| identity.certificate_pem()) {
        Ok(Ok(pem)) => terminal::out(pem.trim_end()),
        Ok(Err(error)) => terminal::fail(&error),
        Err(error) => terminal::fail(&error),
    }
}

/// Reads only the key file, so it works while the gateway is running.
fn show(global: &GlobalArgs, show: &Show) -> u8 {
    let (files, config) = match files(global, &show.place) {
        Ok(files) => files,
        Err(code) => return code,
    };
    let loaded = identity::load(&files).and_then(|identity| {
        let key = |source| identity::IdentityError::Key {
            path: files.key_file.clone(),
            source,
        };
        Ok((
            identity.fingerprint().map_err(key)?,
            identity.certificate_pem().map_err(key)?,
        ))
    });
    let (fingerprint, certificate) = match loaded {
        Ok(loaded) => loaded,
        Err(error) => return terminal::fail(&error),
    };
    let next = match identity::next_key(&files.key_file) {
        Ok(next) => next,
        Err(error) => return terminal::fail(&error),
    };
    let due = |next: &identity::NextKey| humantime::format_rfc3339_seconds(next.due).to_string();
    if let Some(next) = &next {
        terminal::note(format!(
            "next key, from {}: {}",
            due(next),
            next.fingerprint
        ));
    }
    let addresses = addresses(fingerprint, config.as_ref());
    if show.json {
        return terminal::out(serde_json::json!({
            "schema": 1,
            "fingerprint": fingerprint.to_string(),
            "key_file": files.key_file,
            "certificate": certificate,
            "addresses": addresses,
            "next": next.as_ref().map(|next| {
                serde_json::json!({ "fingerprint": next.fingerprint.to_string(), "from": due(next) })
            }),
        }));
    }
    let lines: String = addresses
        .iter()
        .map(|address| format!("\n{address}"))
        .collect();
    terminal::out(format!("{fingerprint}{lines}"))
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
