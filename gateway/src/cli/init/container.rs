//! What is different when the gateway is to run in a container: where it listens, and the commands of somebody who has an engine and
//! nothing else. `[gateway.md 15]`

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use super::FILE;
use super::file::Plan;
use super::tries::word;

/// The container that the file is written for.
#[derive(Debug)]
pub(super) struct Container {
    pub(super) image: String,
    pub(super) network: String,
}

/// The network in which a container has the addresses of its machine.
pub(super) const HOST: &str = "host";
/// The image's volume.
pub(super) const DATA_DIR: &str = "/var/lib/weida-gateway";
/// Of the container, and so of the gateway in a network of containers.
pub(super) const NAME: &str = "weida-gateway";
/// Whoever ran `init` runs the gateway: nobody else may read the secrets.
pub(super) const USER: &str = r#"--user "$(id -u):$(id -g)""#;

impl Container {
    /// Whether its loopback is its own, where neither a broker is nor a published port arrives.
    pub(super) fn is_apart(&self) -> bool {
        self.network != HOST
    }

    /// What is bound inside for an address of the machine.
    pub(super) fn bind(&self, at: SocketAddr) -> SocketAddr {
        match self.is_apart() {
            true => (Ipv4Addr::UNSPECIFIED, at.port()).into(),
            false => at,
        }
    }

    /// The command that runs it for good, in the folder where `init` ran.
    pub(super) fn start(&self, plan: &Plan, file: &Path) -> String {
        let Self { image, network } = self;
        let mut lines = vec![format!(
            "docker run -d --name {NAME} --restart unless-stopped --read-only --cap-drop all --network {network}"
        )];
        if self.is_apart() {
            let publish = |at: SocketAddr| format!("-p {at}:{}", at.port());
            let mut ports = vec![publish(plan.weida) + "/udp", publish(plan.admin)];
            ports.extend(plan.serve_mqtt.map(publish));
            lines.push(ports.join(" "));
        }
        if file != Path::new(FILE) {
            // Not `--config`: the health check has to find it too.
            let file = word(&file.to_string_lossy());
            lines.push(format!("-e WEIDA_GATEWAY_CONFIG={file}"));
        }
        lines.push(format!(
            r#"{USER} -v "$PWD:/etc/weida-gateway:ro" -v weida:{DATA_DIR} {image}"#
        ));
        lines.join(" \\\n    ")
    }

    /// What stands in front of `mosquitto_pub` and `mosquitto_sub`.
    pub(super) fn clients(&self) -> String {
        format!(
            "docker run --rm --network {} eclipse-mosquitto:2",
            self.network
        )
    }
}
