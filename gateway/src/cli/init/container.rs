//! Builds the `docker run` commands that `init` prints for a gateway in a container.

use std::net::SocketAddr;
use std::path::Path;

use weida_engine::adapter::setup::shell_word;

use super::GeneratedConfig;
use crate::config::{DEFAULT_FILE, SYSTEM_DATA_DIR};

/// The name of the container, which is also its host name on a container network.
pub(super) const NAME: &str = "weida-gateway";
pub(super) const WRITABLE_ADVICE: &str = "the container needs a writable directory: run it with \
    `--user \"$(id -u):$(id -g)\" -v \"$PWD:/etc/weida-gateway\"`; with a rootless engine, use \
    `--user 0`";
/// The variable in which the container of a client gets its password.
pub(super) const PASSWORD_VARIABLE: &str = "PASSWORD";
const HOST_NETWORK: &str = "host";

/// The container that the configuration is for.
#[derive(Debug)]
pub(super) struct Container {
    image: String,
    network: String,
}

impl Container {
    pub(super) fn new(image: String, network: Option<String>) -> Self {
        let network = network.unwrap_or_else(|| HOST_NETWORK.to_owned());
        Self { image, network }
    }

    /// Returns the network name, or `None` for the host network.
    pub(super) fn custom_network(&self) -> Option<&str> {
        (self.network != HOST_NETWORK).then_some(&self.network)
    }

    /// Returns the command that starts the gateway from the directory where `init` ran.
    pub(super) fn start_command(&self, generated: &GeneratedConfig) -> String {
        let Self { image, network } = self;
        let mut lines = vec![format!(
            "docker run -d --name {NAME} --restart unless-stopped --read-only --cap-drop all \
             --network {network}"
        )];
        if self.custom_network().is_some() {
            let publish = |address: SocketAddr| format!("-p {address}:{}", address.port());
            let mut ports =
                Vec::from_iter(generated.listeners.peers.map(|udp| publish(udp) + "/udp"));
            ports.extend(generated.listeners.peers.map(publish));
            ports.push(publish(generated.admin));
            ports.extend(generated.listeners.clients.map(publish));
            lines.push(ports.join(" "));
        }
        if generated.path != Path::new(DEFAULT_FILE) {
            // The health check would not see `--config`.
            let file = shell_word(&generated.path.to_string_lossy());
            lines.push(format!("-e WEIDA_GATEWAY_CONFIG={file}"));
        }
        // Only the user who ran `init` can read the secrets.
        lines.push(format!(
            "--user \"$(id -u):$(id -g)\" -v \"$PWD:/etc/weida-gateway:ro\" \
             -v weida:{SYSTEM_DATA_DIR} {image}"
        ));
        lines.join(" \\\n    ")
    }

    /// Returns the command that runs a client `command` in a container of `image`. `password` is the
    /// shell word for [`PASSWORD_VARIABLE`].
    pub(super) fn client_command(
        &self,
        image: &str,
        command: &str,
        password: Option<&str>,
    ) -> String {
        let run = format!("docker run --rm --network {}", self.network);
        match password {
            // Ctrl-C reaches a child of the shell only through a terminal.
            Some(password) => format!(
                "{PASSWORD_VARIABLE}={password} {run} -it -e {PASSWORD_VARIABLE} {image} sh -c {}",
                shell_word(command)
            ),
            None => format!("{run} {image} {command}"),
        }
    }
}
