//! `check --diff`: what a reload would change in a running gateway.

use serde_json::Value;

use super::super::asked::{Asked, At, list};
use super::super::http::Method;
use super::super::{Common, OK, terminal};
use crate::config::settings::Settings;
use crate::config::{Config, needs_restart};

pub(super) fn run(common: &Common, at: &At, config: &Config) -> u8 {
    let asked = Asked::new(common, at);
    let page = asked.and_then(|asked| asked.json(Method::Get, "/api/v1/config"));
    let page = match page {
        Ok(page) => page,
        Err(code) => return code,
    };
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let settings = list(&page["settings"]).iter();
    let settings = settings.map(|it| (text(&it["path"]), it["value"].clone(), text(&it["origin"])));
    // Secrets of another process cannot be told apart.
    let (old, new) = (
        Settings::shown(settings),
        config.loaded.settings.without_secrets(),
    );
    let changes = old.changes(&new);
    let restart = needs_restart(&old, &new, &changes);
    if changes.is_empty() {
        return terminal::out("no changes (secrets are not compared)");
    }
    for change in &changes {
        let shown = |value: &Option<Value>| {
            value
                .as_ref()
                .map_or_else(|| "-".to_owned(), Value::to_string)
        };
        let (before, after) = (shown(&change.before), shown(&change.after));
        terminal::out(format!("{}: {before} -> {after}", change.path));
    }
    for finding in &restart {
        terminal::out(&finding.message);
    }
    if !restart.is_empty() {
        terminal::note("a reload would be rejected: these changes require a restart");
    }
    OK
}
