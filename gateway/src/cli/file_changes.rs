//! Compares a configuration file with the configuration of its running gateway.

use weida_engine::message::untrusted::escape;

use super::admin_client::AdminClient;
use super::config_input;
use super::screen::join_names;
use crate::admin::ConfigView;
use crate::config::settings::Settings;
use crate::config::{needs_restart, written_settings};

/// The difference between a file and the active configuration.
pub(super) struct FileChanges {
    /// A sentence that names the file and the keys.
    pub(super) description: String,
    pub(super) remedy: &'static str,
}

impl FileChanges {
    /// Returns `None` if there is no difference, or if the client has no file or may not read the
    /// active configuration. Secrets are not compared.
    pub(super) fn find(client: &AdminClient) -> Option<Self> {
        let file = client.file.as_ref()?;
        let running = running_settings(client.try_get("/api/v1/config")?);
        if running.all().is_empty() {
            return None;
        }
        let description = format!("{} differs from the running configuration", file.display());
        let Some(written) = written_settings(&config_input(file.clone())) else {
            return Some(Self {
                description,
                remedy: "Correct the errors that `weida-gateway check` shows, and reload.",
            });
        };
        // The gateway and this command can have different environments.
        let settings = running.all().iter().chain(written.all());
        let overridden = Vec::from_iter(settings.filter(|setting| setting.is_override()));
        let mut changes = running.changes(&written.without_secrets());
        changes.retain(|change| overridden.iter().all(|setting| setting.path != change.path));
        // So a table whose name comes from a variable can have different paths.
        for setting in running.all().iter().chain(written.all()) {
            if let Some(table) = setting.path.strip_suffix("name")
                && table.matches('.').count() > 1
                && setting.value.to_string().contains("${")
            {
                changes.retain(|change| !change.path.starts_with(table));
            }
        }
        if changes.is_empty() {
            return None;
        }
        let keys = changes.iter().map(|change| escape(&change.path));
        let remedy = if client.runs_another_file() {
            "The gateway was started with another file, or another path to this one. A reload \
             reads only that path."
        } else if needs_restart(&running, &changes).is_empty() {
            "To apply the file, run `weida-gateway reload`."
        } else {
            "To apply the file, restart the gateway."
        };
        Some(Self {
            description: format!("{description} in {}", join_names(&Vec::from_iter(keys))),
            remedy,
        })
    }
}

/// Returns the settings in a response of `/api/v1/config`, which does not reveal secrets.
pub(super) fn running_settings(response: ConfigView) -> Settings {
    let settings = response.settings.into_iter();
    Settings::from_redacted(settings.map(|setting| (setting.path, setting.value, setting.origin)))
}
