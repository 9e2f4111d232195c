//! Reads `mosquitto.conf` into the settings of the broker, of each listener and of each bridge.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use weida_engine::adapter::import::{ImportError, Note, Origin, read_text};
use weida_engine::config::files::text_file;

/// The keys that belong to the listener before them.
const LISTENER_KEYS: &str = "bind_interface cafile capath certfile ciphers ciphers_tls1.3 crlfile \
    dhparamfile http_dir keyfile listener_allow_anonymous max_connections max_qos maximum_qos \
    max_topic_alias mount_point plugin_use protocol psk_hint require_certificate socket_domain \
    tls_engine tls_engine_kpass_sha1 tls_keyform tls_version use_identity_as_username \
    use_subject_as_username use_username_as_clientid websockets_origin";
/// The listener keys that keep no client out, so that a misplaced one is harmless.
const TUNING_KEYS: &str = "ciphers ciphers_tls1.3 dhparamfile http_dir max_connections max_qos \
    maximum_qos max_topic_alias tls_version";
/// The keys that load a plugin. Its options follow.
const PLUGIN_KEYS: &str = "auth_plugin global_plugin plugin plugin_load";
/// The keys that belong to a listener with `per_listener_settings`, and otherwise to the broker.
const SECURITY_KEYS: &str = "acl_file allow_anonymous allow_zero_length_clientid auth_plugin \
    auto_id_prefix password_file plugin psk_file";
/// The keys that belong to the `connection` before them, besides those that start with `bridge_`.
const BRIDGE_KEYS: &str = "address addresses cleansession clientid idle_timeout \
    keepalive_interval local_cleansession local_clientid local_password local_username \
    notification_topic notifications notifications_local_only password remote_clientid \
    remote_password remote_username restart_timeout round_robin start_type threshold topic \
    try_private username";

/// One line of the form `KEY VALUE`.
#[derive(Debug)]
pub(super) struct Setting {
    pub(super) key: String,
    pub(super) value: String,
    pub(super) origin: Origin,
    /// Whether the conversion has dealt with it.
    is_used: Cell<bool>,
}

impl Setting {
    /// Returns the words of the value, up to a comment.
    pub(super) fn words(&self) -> impl Iterator<Item = &str> {
        let words = self.value.split_whitespace();
        words.take_while(|word| !word.starts_with('#'))
    }

    pub(super) fn word(&self) -> &str {
        self.words().next().unwrap_or_default()
    }

    /// Returns the error for a value that is not `expected`. A value may be a password, so it is
    /// never repeated.
    pub(super) fn invalid(&self, expected: &str) -> ImportError {
        let message = format!("`{}` must be followed by {expected}", self.key);
        ImportError::Invalid(self.origin.note(message))
    }
}

/// The settings of the broker, a listener or a bridge. Reading a key marks it as converted.
#[derive(Debug)]
pub(super) struct Scope {
    /// The line that starts the scope.
    pub(super) origin: Origin,
    settings: Vec<Setting>,
}

impl Scope {
    const fn new(origin: Origin) -> Self {
        Self {
            origin,
            settings: Vec::new(),
        }
    }

    /// Returns the settings with one of `keys`, in the order of the file.
    pub(super) fn all(&self, keys: &[&str]) -> Vec<&Setting> {
        let settings = self.settings.iter();
        let found = settings.filter(|setting| keys.contains(&&*setting.key));
        found.inspect(|setting| setting.is_used.set(true)).collect()
    }

    /// Returns the last setting with one of `keys`.
    pub(super) fn any(&self, keys: &[&str]) -> Option<&Setting> {
        self.all(keys).pop()
    }

    pub(super) fn get(&self, key: &str) -> Option<&Setting> {
        self.any(&[key])
    }

    /// Marks keys that need no equivalent.
    pub(super) fn accept(&self, keys: &[&str]) {
        self.all(keys);
    }

    /// Marks all keys, for a scope that is left out with a note of its own.
    pub(super) fn accept_all(&self) {
        for setting in &self.settings {
            setting.is_used.set(true);
        }
    }

    pub(super) fn flag(&self, key: &str) -> Result<Option<bool>, ImportError> {
        let parse = |setting: &Setting| match setting.word() {
            "true" | "1" => Ok(true),
            "false" | "0" => Ok(false),
            _ => Err(setting.invalid("`true` or `false`")),
        };
        self.get(key).map(parse).transpose()
    }

    /// Returns the setting if it is `true`.
    pub(super) fn enabled(&self, key: &str) -> Result<Option<&Setting>, ImportError> {
        if self.flag(key)? != Some(true) {
            return Ok(None);
        }
        Ok(self.get(key))
    }

    /// Returns a number. A negative one means "no limit", like 0.
    pub(super) fn number(&self, key: &str) -> Result<Option<u64>, ImportError> {
        let parse = |setting: &Setting| match setting.word().parse::<i64>() {
            Ok(number) => Ok(number.max(0).unsigned_abs()),
            Err(_) => Err(setting.invalid("a number")),
        };
        self.get(key).map(parse).transpose()
    }
}

/// A whole configuration.
#[derive(Debug)]
pub(super) struct MosquittoConf {
    pub(super) global: Scope,
    /// The settings that precede every `listener`, with `port` and `bind_address`.
    pub(super) default_listener: Scope,
    pub(super) listeners: Vec<Scope>,
    pub(super) bridges: Vec<Scope>,
    /// The options of each plugin. Its origin is the line that loads it.
    pub(super) plugins: Vec<Scope>,
    per_listener_settings: bool,
    /// The folder of the main file.
    folder: PathBuf,
}

impl MosquittoConf {
    pub(super) fn read(path: &Path) -> Result<Self, ImportError> {
        let origin = Origin {
            file: path.into(),
            line: 1,
        };
        let mut conf = Self {
            global: Scope::new(origin.clone()),
            default_listener: Scope::new(origin),
            listeners: Vec::new(),
            bridges: Vec::new(),
            plugins: Vec::new(),
            per_listener_settings: false,
            folder: path.parent().map(Path::to_owned).unwrap_or_default(),
        };
        conf.read_file(path.into(), true)?;
        Ok(conf)
    }

    /// Resolves a path against the folder of the main file.
    pub(super) fn path(&self, text: &str) -> PathBuf {
        self.folder.join(text)
    }

    /// Returns the scope that has the security settings of `listener`.
    pub(super) const fn security<'a>(&'a self, listener: &'a Scope) -> &'a Scope {
        if self.per_listener_settings {
            listener
        } else {
            &self.global
        }
    }

    /// Returns whether no key configures a listener, in which case Mosquitto admits local clients.
    pub(super) fn is_local_only(&self) -> bool {
        let mut settings = self.default_listener.settings.iter();
        self.listeners.is_empty() && settings.all(|setting| setting.key == "tls_version")
    }

    fn read_file(&mut self, file: Arc<Path>, is_main: bool) -> Result<(), ImportError> {
        // A `listener` or `connection` extends to the next one in the same file.
        let mut listener = None;
        let mut bridge = None;
        let content = read_text(&file, |bytes| {
            text_file::decode_checking(bytes, without_comment)
        })?;
        for (text, line) in content.lines().map(str::trim).zip(1..) {
            if text.is_empty() || text.starts_with('#') {
                continue;
            }
            let (key, value) = text.split_once([' ', '\t']).unwrap_or((text, ""));
            let file = Arc::clone(&file);
            let origin = Origin { file, line };
            let misplaced = |after: &str| {
                let message = format!("`{key}` must come after a `{after}` line of the same file");
                ImportError::Invalid(origin.note(message))
            };
            let is_in = |keys: &str| keys.split(' ').any(|known| known == key);
            if is_in(PLUGIN_KEYS) {
                self.plugins.push(Scope::new(origin.clone()));
            }
            let is_option = key.starts_with("plugin_opt_") || key.starts_with("auth_opt_");
            let scope = if key == "include_dir" && is_main {
                self.read_folder(&self.path(value.trim()))?;
                continue;
            } else if key == "listener" {
                self.listeners.push(Scope::new(origin.clone()));
                let index = *listener.insert(self.listeners.len() - 1);
                &mut self.listeners[index]
            } else if key == "connection" {
                self.bridges.push(Scope::new(origin.clone()));
                let index = *bridge.insert(self.bridges.len() - 1);
                &mut self.bridges[index]
            } else if matches!(key, "port" | "bind_address") {
                self.default_listener.origin = origin.clone();
                &mut self.default_listener
            } else if is_option && let Some(index) = self.plugins.len().checked_sub(1) {
                &mut self.plugins[index]
            } else if is_in(BRIDGE_KEYS) || key.starts_with("bridge_") {
                &mut self.bridges[bridge.ok_or_else(|| misplaced("connection"))?]
            } else if is_in(LISTENER_KEYS) || (is_in(SECURITY_KEYS) && self.per_listener_settings) {
                match listener {
                    Some(index) => &mut self.listeners[index],
                    None if self.listeners.is_empty() => &mut self.default_listener,
                    // Nothing reads it there, so it gets a note.
                    None if is_in(TUNING_KEYS) => &mut self.global,
                    // Guessing the listener could leave the intended one unprotected.
                    None => return Err(misplaced("listener")),
                }
            } else {
                &mut self.global
            };
            scope.settings.push(Setting {
                key: key.to_owned(),
                value: value.trim().to_owned(),
                origin: origin.clone(),
                is_used: Cell::new(false),
            });
            if key == "per_listener_settings" {
                self.per_listener_settings = self.global.flag(key)? == Some(true);
                let keys: Vec<_> = SECURITY_KEYS.split(' ').collect();
                if self.per_listener_settings && self.global.any(&keys).is_some() {
                    let message = "`per_listener_settings` must come before all security settings";
                    return Err(ImportError::Invalid(origin.note(message)));
                }
            }
        }
        Ok(())
    }

    fn read_folder(&mut self, folder: &Path) -> Result<(), ImportError> {
        let list = || {
            std::fs::read_dir(folder)?
                .map(|entry| Ok(entry?.path()))
                .collect()
        };
        let files: std::io::Result<Vec<PathBuf>> = list();
        let mut files = files.map_err(|error| ImportError::Read {
            path: folder.into(),
            error,
        })?;
        files.retain(|file| file.extension().is_some_and(|suffix| suffix == "conf"));
        // Mosquitto's order: alphabetical, with a capital before the same letter in lower case.
        files.sort_by_cached_key(|file| {
            let letter = |&byte: &u8| (byte.to_ascii_lowercase(), byte);
            Vec::from_iter(file.as_os_str().as_encoded_bytes().iter().map(letter))
        });
        let read = |file: PathBuf| self.read_file(file.into(), false);
        files.into_iter().try_for_each(read)
    }

    /// Returns a note for each setting that the conversion has not read.
    pub(super) fn unconverted(&self) -> impl Iterator<Item = Note> {
        let scopes = [&self.global, &self.default_listener].into_iter();
        let scopes = scopes.chain(&self.listeners).chain(&self.bridges);
        let settings = scopes
            .chain(&self.plugins)
            .flat_map(|scope| &scope.settings);
        let unused = settings.filter(|setting| !setting.is_used.get());
        unused.map(|Setting { key, origin, .. }| {
            origin.note(format!("`{key}` is not converted{}", advice(key)))
        })
    }
}

/// Returns a line without its comment. A login, a name or a path extends to the end of the line.
fn without_comment(line: &str) -> &str {
    const WHOLE_LINE_SUFFIXES: &str =
        "password username clientid file path _dir _topic _alpn _prefixes";
    let line = line.trim();
    if line.starts_with('#') {
        return "";
    }
    let (key, value) = line.split_once([' ', '\t']).unwrap_or((line, ""));
    let mut suffixes = WHOLE_LINE_SUFFIXES.split(' ');
    if suffixes.any(|suffix| key.ends_with(suffix)) {
        return line;
    }
    // The first word is never a comment, because `#` is also a topic filter.
    let value = value.trim_start();
    let start = [" #", "\t#"]
        .iter()
        .filter_map(|mark| value.find(mark))
        .min();
    let comment_bytes = start.map_or(0, |start| value.len() - start);
    &line[..line.len() - comment_bytes]
}

fn advice(key: &str) -> &'static str {
    match key {
        "user" | "pid_file" => "; leave that to the service manager",
        "sys_interval" => "; the gateway has `/metrics`, and `mqtt.sys_topics` for `$SYS/gateway/`",
        "ciphers" | "ciphers_tls1.3" | "dhparamfile" => {
            "; the gateway offers all of its AES-GCM and ChaCha20 suites with ECDHE"
        }
        "tls_version" => "; it belongs to no listener, and a bridge has `bridge_tls_version`",
        "memory_limit" => "; see `limits.memory_max`",
        "include_dir" => "; Mosquitto also reads it only in the main file",
        _ if key.starts_with("log_") || key == "connection_messages" => {
            "; the gateway logs to standard error, as set in `[telemetry]`"
        }
        _ => "",
    }
}
