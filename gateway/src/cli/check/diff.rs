//! `check --diff`: what a reload would change in a running gateway.

use std::os::unix::net::UnixStream;

use serde_json::Value;

use crate::cli::admin_client::{AdminArgs, AdminClient};
use crate::cli::file_changes::running_settings;
use crate::cli::http::Method;
use crate::cli::ports::reachable;
use crate::cli::serving::client_token;
use crate::cli::{Exit, GlobalArgs, terminal};
use crate::config::{Config, needs_restart};

pub(super) fn run(global: &GlobalArgs, admin: &AdminArgs, config: &Config) -> Exit {
    let mut client = match AdminClient::new(global, admin) {
        Ok(client) => client,
        Err(code) => return code,
    };
    let configured = || client_token(config.admin.token.as_ref()?);
    client.token = client.token.take().or_else(configured);
    // Without a token, only the socket shows the configuration.
    let own_url = format!("http://{}", reachable(config.admin.bind));
    if client.token.is_none()
        && admin.url.as_deref().map(|url| url.trim_end_matches('/')) == Some(&own_url)
        && let Some(socket) = &config.admin.socket
        && UnixStream::connect(&socket.path).is_ok()
    {
        client = AdminClient::at_socket(socket.path.clone());
    }
    let response = match client.call(Method::Get, "/api/v1/config") {
        Ok(response) => response,
        Err(code) => return code,
    };
    let old = running_settings(response);
    let new = config.loaded.settings.without_secrets();
    let changes = old.changes(&new);
    let restart = needs_restart(&old, &changes);
    if changes.is_empty() {
        return terminal::out("no changes (secrets are not compared)");
    }
    for change in &changes {
        let display = |value: &Option<Value>| {
            value
                .as_ref()
                .map_or_else(|| "-".to_owned(), Value::to_string)
        };
        let before = display(&change.before);
        let after = display(&change.after);
        terminal::out(format!("{}: {before} -> {after}", change.path));
    }
    super::orphans::print(&client, config);
    for diagnostic in restart.iter() {
        terminal::out(&diagnostic.message);
    }
    if !restart.is_empty() {
        terminal::note("a reload would be rejected: these changes require a restart");
    } else {
        terminal::note(
            "a few keys of listeners and brokers also need a restart; `reload` names them",
        );
    }
    Exit::Success
}
