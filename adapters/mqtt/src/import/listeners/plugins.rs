//! Finds the password and ACL files of a listener. Mosquitto 2.1 also loads them through plugins.

use std::path::Path;

use crate::import::conf::{MosquittoConf, Scope, Setting};

/// The settings that name the files of a listener.
#[derive(Debug)]
pub(super) struct AccessFiles<'a> {
    pub(super) passwords: Option<&'a Setting>,
    pub(super) rules: Option<&'a Setting>,
}

impl<'a> AccessFiles<'a> {
    /// Fails with the line of any other plugin, or of one that adds a second file of a kind.
    pub(super) fn find(conf: &'a MosquittoConf, listener: &'a Scope) -> Result<Self, &'a Setting> {
        let security = conf.security(listener);
        let mut files = Self {
            passwords: security.get("password_file"),
            rules: security.get("acl_file"),
        };
        let mut lines = security.all(&["plugin", "auth_plugin"]);
        lines.extend(conf.global.all(&["global_plugin"]));
        lines.extend(listener.all(&["plugin_use"]));
        for line in lines {
            let (name, options) = plugin(conf, line).ok_or(line)?;
            let (known, keys) = match name {
                "mosquitto_password_file" => (
                    &mut files.passwords,
                    ["plugin_opt_password_file", "auth_opt_password_file"],
                ),
                "mosquitto_acl_file" => (
                    &mut files.rules,
                    ["plugin_opt_acl_file", "auth_opt_acl_file"],
                ),
                _ => return Err(line),
            };
            let file = options.any(&keys).ok_or(line)?;
            if known.get_or_insert(file).value != file.value {
                return Err(line);
            }
        }
        Ok(files)
    }
}

/// Returns the library name and the options of the plugin that `line` loads or uses.
fn plugin<'a>(conf: &'a MosquittoConf, line: &'a Setting) -> Option<(&'a str, &'a Scope)> {
    let load = if line.key == "plugin_use" {
        let mut loads = conf.global.all(&["plugin_load"]).into_iter();
        loads.find(|load| load.word() == line.word())?
    } else {
        line
    };
    let name = Path::new(load.words().last()?).file_stem()?.to_str()?;
    let mut plugins = conf.plugins.iter();
    Some((name, plugins.find(|options| options.origin == load.origin)?))
}
