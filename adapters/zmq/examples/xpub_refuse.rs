//! A publisher that admits subscriptions to the allowed prefixes and refuses all others.
//!
//! ```text
//! cargo run -p weida-zmq --example xpub_refuse -- \
//!     --bind tcp://127.0.0.1:5556 --allow ticks. --allow news.
//! cargo run -p weida-zmq --example xpub_refuse -- \
//!     --bind tcp://*:5556 --allow ticks. --user ann=secret
//! ```
//!
//! With `--user`, peers must log in with PLAIN as one of the listed users. The program prints a
//! line for each admitted or refused subscription, and publishes a counter on every allowed prefix
//! once a second.

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use weida_zmq::{Context, PeerInfo, Security, SocketOptions, XPubEvent, XPubSocket};

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> ExitCode {
    match run(std::env::args().skip(1)).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let written = writeln!(std::io::stderr(), "xpub_refuse: {error}");
            drop(written);
            ExitCode::FAILURE
        }
    }
}

pub(crate) async fn run(
    mut arguments: impl Iterator<Item = String>,
) -> Result<(), Box<dyn std::error::Error>> {
    let mut endpoint = None;
    let mut allowed = Vec::new();
    let mut users = Vec::new();
    while let Some(name) = arguments.next() {
        let value = arguments.next().ok_or("the last option needs a value")?;
        match name.as_str() {
            "--bind" => endpoint = Some(value),
            "--allow" => allowed.push(value),
            "--user" => {
                let (user, password) = value
                    .split_once('=')
                    .ok_or("--user expects NAME=PASSWORD")?;
                users.push((user.to_owned(), password.to_owned()));
            }
            _ => return Err(format!("unknown argument {name}").into()),
        }
    }
    let mut options = SocketOptions::new();
    if !users.is_empty() {
        options = options.security(Security::plain_server(users));
    }
    let context = Context::new();
    let mut publisher = XPubSocket::with_admission(&context, options)?;
    let bound = publisher.bind(endpoint.ok_or("--bind ENDPOINT is missing")?)?;
    print_line(format_args!("bound {bound}"))?;

    let mut clock = tokio::time::interval(Duration::from_secs(1));
    let mut count = 0u64;
    loop {
        tokio::select! {
            event = publisher.recv() => {
                // An unsubscribe needs no response: the socket ends the admission itself.
                let XPubEvent::Subscribe { prefix, peer, token } = event? else { continue };
                let escaped = prefix.escape_ascii().to_string();
                let subscriber = describe_peer(&peer);
                if allowed.iter().any(|allowed| prefix.starts_with(allowed.as_bytes())) {
                    if publisher.admit(token, &prefix) {
                        print_line(format_args!("admitted {escaped} {subscriber}"))?;
                    }
                } else if publisher.refuse_event(token, "not allowed").is_ok() {
                    print_line(format_args!("refused {escaped} {subscriber}"))?;
                }
            }
            _ = clock.tick() => {
                count += 1;
                for prefix in &allowed {
                    publisher.send(format!("{prefix}{count}")).await?;
                }
            }
        }
    }
}

fn describe_peer(peer: &PeerInfo) -> String {
    match (&peer.user_id, peer.remote_address) {
        (Some(user), _) => format!("user={user}"),
        (None, Some(address)) => format!("address={address}"),
        (None, None) => format!("connection={}", peer.connection),
    }
}

fn print_line(line: std::fmt::Arguments<'_>) -> std::io::Result<()> {
    writeln!(std::io::stdout().lock(), "{line}")
}
