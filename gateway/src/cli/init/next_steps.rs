//! Prints the final output of `init`: how to start the gateway, and how to test its routes.

use std::io::IsTerminal as _;
use std::path::Path;

use weida_engine::adapter::setup::shell_word;

use super::GeneratedConfig;
use super::container::{NAME, PASSWORD_VARIABLE};
use crate::cli::draft::{Broker, Route, TestCommands, password_word};
use crate::cli::ports::{self, reachable};
use crate::cli::{Exit, config_input, serving, terminal};
use crate::config::{Config, load};
use crate::hints;
use crate::process::identity;

/// Prints the next steps, given the exit code of `check`.
pub(super) fn print(generated: &GeneratedConfig, code: Exit) {
    let file = generated.path.display();
    if !generated.listeners.warnings.is_empty() {
        let warnings = generated.listeners.warnings.join("\n");
        terminal::note(format!(
            "{warnings}\nto restrict access, edit each [[acl]] in {file}"
        ));
    }
    for note in &generated.logins.notes {
        terminal::note(note);
    }
    if code != Exit::Success {
        terminal::note(format!(
            "\nFix the errors above in {file}, then retry with `{}`.",
            hints::command("check --connect")
        ));
    }
    terminal::note(match &generated.container {
        Some(container) => {
            format!(
                "\nStart the gateway from this directory:\n\n  {}",
                container.start_command(generated)
            )
        }
        None if generated.is_for_service() => {
            let sudo = hints::sudo_prefix();
            format!("\nStart the gateway:\n\n  {sudo}systemctl start weida-gateway")
        }
        None => format!("\nStart the gateway:\n\n  {}", hints::command("run")),
    });
    // Continue if a broker is down, because the gateway retries the connection.
    let loaded = matches!(code, Exit::Success | Exit::BrokerFailed)
        .then(|| load(&config_input(generated.path.clone())));
    let Some(Ok((config, _))) = loaded else {
        return;
    };
    for address in ports::in_use(&config) {
        terminal::note(format!(
            "\n{address} is already in use: stop the other process, or change `bind` in {file}."
        ));
    }
    print_tests(generated, &config);
    if generated.is_joined && generated.listeners.peers.is_some() {
        print_peer_entry(generated, &config);
    }
    let status = match generated.container {
        Some(_) => format!("docker exec {NAME} weida-gateway status"),
        None => hints::command("status"),
    };
    let token = config.admin.token.as_ref();
    let dashboard =
        serving::dashboard_lines(generated.admin, token, std::io::stderr().is_terminal());
    terminal::note(format!(
        "\nOnce it runs, `{status}` and the dashboard show the routes.\n\n{}",
        dashboard.trim_end()
    ));
}

/// Returns the shell word that reads the password of `broker` on this machine.
fn local_password(generated: &GeneratedConfig, broker: &Broker) -> String {
    let folder = generated.path.parent().unwrap_or_else(|| Path::new(""));
    password_word(broker, folder)
}

fn print_tests(generated: &GeneratedConfig, config: &Config) {
    let password = |broker: &Broker| {
        if generated.container.is_some() && broker.setup().listener.is_some() {
            format!("\"${PASSWORD_VARIABLE}\"")
        } else {
            local_password(generated, broker)
        }
    };
    let mut tests: Vec<(&Route, TestCommands<'_>)> = Vec::new();
    for route in &generated.draft.routes {
        let checked = config
            .routes
            .iter()
            .find(|checked| checked.spec.route.name.as_str() == route.name);
        tests.extend(checked.map(|checked| {
            (
                route,
                TestCommands::new(&generated.draft, route, &checked.spec, password),
            )
        }));
    }
    if !generated.is_joined || generated.listeners.peers.is_none() {
        for (route, commands) in &tests {
            if route.to.path().is_some() {
                print_path_test(generated, config, route, commands);
            } else {
                print_test(generated, route, None, commands);
            }
        }
        return;
    }
    // `--join` generates many routes. Print the test for only one of them, which a container must
    // be able to run.
    let is_runnable = |client: &Option<(&Broker, String)>| {
        client.as_ref().is_some_and(|(broker, _)| {
            generated.container.is_none() || broker.setup().listener.is_some()
        })
    };
    let runnable = tests
        .iter()
        .filter(|(_, commands)| is_runnable(&commands.subscribe));
    let best = runnable.min_by_key(|(_, commands)| {
        let is_at_listener = commands
            .subscribe
            .as_ref()
            .is_some_and(|(broker, _)| broker.is_listener);
        (!is_runnable(&commands.publish), !is_at_listener)
    });
    if let Some((route, commands)) = best.filter(|(route, _)| route.from.broker.is_some()) {
        print_test(generated, route, None, commands);
    }
    let to_peers = tests.iter().find(|(route, _)| route.to.broker.is_none());
    if let (Some((route, commands)), None) = (to_peers, &generated.container) {
        print_path_test(generated, config, route, commands);
    }
}

/// Prints the test commands for a route to a weida path, or how to get its address.
fn print_path_test(
    generated: &GeneratedConfig,
    config: &Config,
    route: &Route,
    commands: &TestCommands<'_>,
) {
    // A container creates its key in a volume of its own.
    let show = if generated.container.is_some() {
        format!("docker exec {NAME} weida-gateway identity show")
    } else if let Some(subscribe) = peer_command(generated, config, route) {
        return print_test(generated, route, Some(subscribe), commands);
    } else {
        hints::command("identity show")
    };
    terminal::note(format!(
        "\nOnce it runs, `{show}` prints the addresses for weida peers."
    ));
}

/// Prints the test commands for one route. For a route to weida peers, `peer` is the subscribe
/// command.
fn print_test(
    generated: &GeneratedConfig,
    route: &Route,
    peer: Option<String>,
    commands: &TestCommands<'_>,
) {
    let mut sources = Vec::from_iter(
        peer.as_ref()
            .map(|_| "`cargo install --path weida/runtime`"),
    );
    let mut lines = Vec::from_iter(peer);
    for (broker, command) in commands.subscribe.iter().chain(&commands.publish) {
        let setup = broker.setup();
        lines.push(match (&generated.container, &setup.listener) {
            (Some(container), Some(listener)) => {
                let password = broker
                    .user
                    .is_some()
                    .then(|| local_password(generated, broker));
                container.client_command(listener.client_image, command, password.as_deref())
            }
            _ => {
                sources.push(setup.clients);
                command.clone()
            }
        });
    }
    if lines.is_empty() {
        return;
    }
    sources.dedup();
    let sources = if sources.is_empty() {
        String::new()
    } else {
        format!("\nThe clients come from {}.", sources.join(" and "))
    };
    terminal::note(format!(
        "\nTo test route {}, run each command in its own terminal.{sources}\n\n  {}",
        route.name,
        lines.join("\n  ")
    ));
}

/// Prints the entry that makes this gateway a site of a hub.
fn print_peer_entry(generated: &GeneratedConfig, config: &Config) {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let name = config
        .settings
        .name
        .replace(|letter| !is_allowed(letter), "-");
    // A container creates its key in a volume of its own.
    let key = if generated.container.is_none()
        && let Some(key) = fingerprint(config)
    {
        format!("\"{key}\"")
    } else {
        format!(
            "\"sha256:…\"   # from `{}`, once it has run",
            hints::command("identity show")
        )
    };
    terminal::note(format!(
        "\nTo make this gateway a site of a hub, give it the routes of docs/guides/sites.md,\n\
         and add this to the hub's file, with a name that no other site has:\n\n  \
         [[peer]]\n  name = \"{name}\"\n  key = {key}\n  groups = [\"sites\"]"
    ));
}

/// Returns the gateway's key, if it exists or can be created now.
fn fingerprint(config: &Config) -> Option<weida::Fingerprint> {
    let settings = &config.settings.identity;
    // Do not create a key in an existing directory: the directory may belong to the user who will
    // run the gateway, who must also own the key. Root gives it to that user.
    let is_root = rustix::process::geteuid().is_root();
    let identity = if settings.key_file.parent()?.exists() && !is_root {
        identity::load(settings)
    } else {
        identity::load_or_create(settings)
    };
    identity.ok()?.fingerprint().ok()
}

/// Returns the command with which a weida peer subscribes to `route`.
fn peer_command(generated: &GeneratedConfig, config: &Config, route: &Route) -> Option<String> {
    let fingerprint = fingerprint(config)?;
    let address = reachable(generated.listeners.peers?);
    let url = format!("weida://{fingerprint}@{address}{}", route.to.path()?);
    let url = shell_word(&url);
    let Some(key_file) = &generated.logins.key_file else {
        return Some(format!("weida sub --identity me.pem {url}"));
    };
    let key_file = shell_word(&generated.path.with_file_name(key_file).to_string_lossy());
    let sudo = hints::sudo_prefix();
    Some(format!("{sudo}weida sub --identity {key_file} {url}"))
}
