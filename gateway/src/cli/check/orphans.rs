//! Reports the state of a running gateway that a configuration would leave without a route.

use std::collections::HashSet;
use std::os::unix::net::UnixStream;

use weida_engine::message::untrusted::escape;

use crate::cli::admin_client::AdminClient;
use crate::cli::terminal;
use crate::config::Config;
use crate::hints;
use crate::route::OwnedState;

/// Like [`print()`], for the gateway at the admin socket of `config`, if one runs there.
pub(super) fn print_local(config: &Config) {
    if let Some(socket) = &config.admin.socket
        && UnixStream::connect(&socket.path).is_ok()
    {
        print(&AdminClient::at_socket(socket.path.clone()), config);
    }
}

/// Prints a line for each ID that has state and is not in `config`.
pub(super) fn print(client: &AdminClient, config: &Config) {
    // A standby runs no routes.
    if client.is_standby() {
        return;
    }
    let Ok(states) = client.all_pages::<OwnedState>("/api/v1/spools", "&running=true") else {
        terminal::note("cannot tell whether state would be left without a route");
        return;
    };
    let routes = config.routes.iter().chain(&config.disabled_routes);
    let ids: HashSet<&str> = routes.map(|config| config.route.id.as_str()).collect();
    for state in states {
        if state.is_queue() || ids.contains(state.route.as_str()) {
            continue;
        }
        let mut line = format!(
            "the state of `{}` would be left without a route: {state}; to keep it, {}",
            state.route,
            state.how_to_keep()
        );
        if state.messages > 0 {
            let command = hints::command(&format!(
                "spool move {} --to ROUTE",
                hints::word(&state.route)
            ));
            line += &format!(", or move its messages afterwards with `{command}`");
        }
        terminal::out(escape(&line));
    }
}
