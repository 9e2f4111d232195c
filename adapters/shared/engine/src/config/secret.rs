//! A secret that is given inline, in an environment variable or in a file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::SystemTime;
use std::{fmt, io};

use data_encoding::HEXLOWER;
use parking_lot::Mutex;
use rand::RngExt as _;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer};
use sha2::{Digest as _, Sha256};
use tracing::warn;
use weida_core::text_file;
use zeroize::Zeroizing;

use super::mask::{is_variable_name, redact};
use super::tree::{Entry, join};
use super::variables::whole_variable;
use super::{Context, Diagnostics, Location, MIB, files};
use crate::{WeakList, report};

type SecretText = Arc<Zeroizing<String>>;

/// The secrets that exist in this process, for [`Secret::redact_all`].
static KNOWN: WeakList<Zeroizing<String>> = WeakList::new();

/// The secret files that are in use in this process, for [`Secret::unusable_files`].
static FILES: WeakList<SecretFile> = WeakList::new();

/// Returns the stand-in for a secret whose file or variable is missing. No client can guess it, and its 40
/// hexadecimal digits are valid as every kind of secret.
///
/// Each `source` has its own, because a broker receives its password, and must not learn the admin
/// token from it.
fn placeholder(source: &Path) -> String {
    static KEY: LazyLock<[u8; 32]> = LazyLock::new(|| rand::rng().random());
    let digest = Sha256::new()
        .chain_update(*KEY)
        .chain_update(source.as_os_str().as_encoded_bytes())
        .finalize();
    let mut digits = HEXLOWER.encode(&digest);
    digits.truncate(40);
    digits
}

fn register(text: Zeroizing<String>) -> SecretText {
    let text = Arc::new(text);
    KNOWN.push(&text);
    text
}

/// A password, token or key. It is never printed, and is wiped when dropped.
///
/// A field `password` of this type accepts `password_env`, `password_file`, `password = "${NAME}"`
/// and, if inline secrets are allowed, any other `password`. Log in with [`current`](Self::current), so that another
/// program can renew the file while the gateway runs.
#[derive(Clone)]
pub struct Secret {
    text: SecretText,
    file: Option<Arc<SecretFile>>,
}

struct SecretFile {
    path: PathBuf,
    last_read: Mutex<LastRead>,
}

struct LastRead {
    /// The last usable content.
    text: SecretText,
    has_failed: bool,
    /// Whether [`Secret::expected`] has since found other content, which was unusable.
    is_replaced: bool,
    /// The file's modification time when [`Secret::expected`] last found it usable.
    modified: Option<SystemTime>,
    /// The reader's test of the content.
    is_valid: fn(&str) -> bool,
}

impl Secret {
    /// Wraps a secret that never changes.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        let text = register(Zeroizing::new(text.into()));
        Self { text, file: None }
    }

    /// Hides all secrets of this process in a text from a peer, which may repeat one.
    ///
    /// A secret that may be an ordinary word stays, because the gap would reveal it.
    #[must_use]
    pub fn redact_all(text: &str) -> String {
        let known = KNOWN.to_vec();
        let secrets = known.iter().map(|secret| secret.as_str());
        redact(text, secrets.filter(|secret| !Self::may_be_word(secret)))
    }

    /// Returns whether `text` is short and has only lower-case letters.
    #[must_use]
    pub fn may_be_word(text: &str) -> bool {
        text.len() <= 8 && text.bytes().all(|byte| byte.is_ascii_lowercase())
    }

    /// Reads a secret from a file. The secret is empty until the file is usable.
    #[must_use]
    pub fn from_file(path: &Path) -> Self {
        Self::new(&**read(path).unwrap_or_default()).with_file(path)
    }

    fn with_file(mut self, path: &Path) -> Self {
        let last_read = Mutex::new(LastRead {
            text: Arc::clone(&self.text),
            has_failed: false,
            is_replaced: false,
            modified: None,
            is_valid: |_| true,
        });
        let path = path.to_owned();
        let file = Arc::new(SecretFile { path, last_read });
        FILES.push(&file);
        self.file = Some(file);
        self
    }

    /// Returns the secret as it was when this value was created. Do not log it.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.text
    }

    /// Returns the secret as it is now, which reads its file if it has one.
    ///
    /// While the file is missing, empty or accessible to all users, returns its last usable
    /// content, and logs that once.
    #[must_use]
    pub fn current(&self) -> Self {
        self.current_if(|_| true)
    }

    /// Like [`current`](Self::current), but new content is usable only if `is_valid` accepts it.
    #[must_use]
    pub fn current_if(&self, is_valid: fn(&str) -> bool) -> Self {
        let Some(file) = &self.file else {
            return self.clone();
        };
        // The lock covers the read, so that a slower caller cannot bring an old value back.
        let mut last_read = file.last_read.lock();
        last_read.is_valid = is_valid;
        let result = read_valid(&file.path, is_valid);
        let had_failed = std::mem::replace(&mut last_read.has_failed, result.is_err());
        match result {
            Ok(text) if text == *last_read.text => {}
            Ok(text) => last_read.text = register(text),
            Err(_) if had_failed => {}
            Err(error) => warn!(
                code = "SEC005", file = %file.path.display(), %error,
                "cannot use the secret file"
            ),
        }
        let text = Arc::clone(&last_read.text);
        Self { text, file: None }
    }

    /// Like [`current_if`](Self::current_if), for a secret against which clients are checked.
    ///
    /// New content always ends the previous secret, which may have leaked. While that content is
    /// unusable, returns a random secret that no client has.
    #[must_use]
    pub fn expected(&self, is_valid: fn(&str) -> bool) -> Self {
        let current = self.current_if(is_valid);
        let Some(file) = &self.file else {
            return current;
        };
        let mut last_read = file.last_read.lock();
        if !last_read.has_failed {
            last_read.is_replaced = false;
            last_read.modified = modified(&file.path);
        } else if has_new_content(&file.path, &last_read) {
            last_read.is_replaced = true;
        }
        if last_read.is_replaced {
            return Self::new(placeholder(&file.path));
        }
        current
    }

    /// Reads those of `paths` that hold a secret, and returns the problem of each from which the
    /// secret cannot be renewed.
    #[must_use]
    pub fn unusable_files(paths: &BTreeSet<PathBuf>) -> BTreeMap<PathBuf, io::Error> {
        let in_use = FILES.to_vec();
        let mut unusable = BTreeMap::new();
        for file in in_use.iter().filter(|file| paths.contains(&file.path)) {
            let is_valid = file.last_read.lock().is_valid;
            if let Err(error) = read_valid(&file.path, is_valid) {
                unusable.insert(file.path.clone(), error);
            }
        }
        unusable
    }

    /// Returns the file that the secret comes from.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        self.file.as_ref().map(|file| &*file.path)
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text && self.path() == other.path()
    }
}

impl Eq for Secret {}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        /// The secret, followed by its file if it has one.
        #[derive(Deserialize)]
        #[serde(rename = "$Secret")]
        struct Resolved(Vec<String>);

        let mut parts = Resolved::deserialize(deserializer)?.0.into_iter();
        let secret = Self::new(parts.next().unwrap_or_default());
        Ok(match parts.next() {
            Some(path) => secret.with_file(path.as_ref()),
            None => secret,
        })
    }
}

impl JsonSchema for Secret {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Secret".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "string", "x-type": "secret" })
    }
}

fn read(path: &Path) -> io::Result<Zeroizing<String>> {
    if files::is_public(path) {
        return Err(io::Error::other("every user of this machine can access it"));
    }
    let bytes = Zeroizing::new(files::read_small(path, MIB)?);
    let text = parse(&bytes).map_err(|problem| io::Error::other(format!("it {problem}")))?;
    Ok(Zeroizing::new(text))
}

fn read_valid(path: &Path, is_valid: fn(&str) -> bool) -> io::Result<Zeroizing<String>> {
    let text = read(path)?;
    if is_valid(&text) {
        Ok(text)
    } else {
        Err(io::Error::other(
            "it is invalid; `weida-gateway check` says why",
        ))
    }
}

/// Returns whether the file holds something else than its last usable content. A missing or empty
/// file does not, because many programs pass through these states while they renew one.
fn has_new_content(path: &Path, last_read: &LastRead) -> bool {
    let Ok(bytes) = files::read_small(path, MIB).map(Zeroizing::new) else {
        // For example, root has written a file that only root can read.
        return modified(path).is_some_and(|time| Some(time) != last_read.modified);
    };
    match parse(&bytes).map(Zeroizing::new) {
        Ok(text) => text != *last_read.text,
        Err(Unusable::Empty) => false,
        Err(Unusable::NotUtf8(_)) => true,
    }
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.metadata().ok()?.modified().ok()
}

/// The reason why a file or variable holds no secret. Its text follows the name of that.
#[derive(Debug, thiserror::Error)]
enum Unusable {
    #[error("is empty")]
    Empty,
    #[error("is not UTF-8 in line {}", .0.line)]
    NotUtf8(#[from] text_file::NotUtf8),
}

/// Returns the secret in the content of a file or variable.
fn parse(bytes: &[u8]) -> Result<String, Unusable> {
    let text = text_file::decode_secret(bytes)?;
    if text.trim().is_empty() {
        return Err(Unusable::Empty);
    }
    Ok(text)
}

/// Returns the secret `name` of the table at `path`, given the forms of it that are set.
pub(super) fn resolve(
    name: &str,
    forms: &[&Entry],
    path: &str,
    context: &Context,
    out: &mut Diagnostics,
) -> Option<Secret> {
    let first = forms.first()?;
    let entry = forms.last()?;
    let key = Location {
        secret: true,
        ..Location::new(&entry.origin, join(path, &entry.key))
    };
    if forms.len() > 1 {
        report!(out, error "E012" at key, "both `{}` and `{}` are set", first.key, entry.key;
            help: "remove `{}`", first.key);
        return None;
    }
    let text = entry.node.text()?;
    let value = Location::new(&entry.node.origin, key.path.clone());
    let expansion = entry.node.origin.expansion();
    let variable = expansion.and_then(|expansion| whole_variable(&expansion.written));
    let (form, text) = match variable {
        Some(variable) if entry.key == name => (Some("_env"), variable),
        _ => (entry.key.strip_prefix(name), text),
    };
    match form {
        Some("_env") => {
            let content = context.raw_variable(text);
            let problem = match content.map(|content| parse(content.as_encoded_bytes())) {
                Some(Ok(secret)) => return Some(Secret::new(secret)),
                Some(Err(problem)) => Some(problem.to_string()),
                None => is_variable_name(text).then(|| "is not set".to_owned()),
            };
            if let Some(problem) = problem {
                let mut found = diagnostics(context);
                report!(found, unavailable "E013" at value,
                    "the environment variable {text} {problem}";
                    help: "set {text} where the gateway starts, or use `{name}_file` instead");
                out.extend(found);
                let source = format!("${text}");
                let stand_in = || Secret::new(placeholder(Path::new(&source)));
                return context.is_lenient.then(stand_in);
            }
            // The text is probably the secret itself. The excerpt of `key` omits it.
            report!(out, error "E013" at key,
                "`{name}_env` takes the NAME of an environment variable, but no variable of \
                 the given name is set";
                help: "put the secret in a variable and write only its name, without `$`, as \
                       in `{name}_env = \"{}\"`", name.to_ascii_uppercase());
            None
        }
        Some("_file") => {
            let mut found = diagnostics(context);
            let secret = from_file(text, &value, context, &mut found);
            out.extend(found);
            secret
        }
        _ => {
            let message = format!("`{name}` is a secret, but is written in the configuration");
            let placeholder = text
                .strip_prefix("${")
                .and_then(|rest| rest.strip_suffix('}'));
            let variable = placeholder.map_or_else(|| name.to_ascii_uppercase(), str::to_owned);
            let help = format!(
                "replace it with `{name}_env = \"{variable}\"` and set that environment \
                 variable, or with `{name}_file` and the path of a file that contains it"
            );
            if context.allow_inline_secrets {
                out.warning("W001", key, message, help);
                // An override is a variable too.
                if entry.node.origin.is_env()
                    && let Ok(secret) = parse(text.as_bytes())
                {
                    return Some(Secret::new(secret));
                }
                return Some(Secret::new(text));
            }
            report!(out, error "E012" at key, "{message}";
                help: "{help}; or set `allow_inline_secrets = true` in `[gateway]`");
            None
        }
    }
}

/// Returns an empty list that is as lenient as `context`. The list of one table never is.
fn diagnostics(context: &Context) -> Diagnostics {
    if context.is_lenient {
        Diagnostics::lenient()
    } else {
        Diagnostics::default()
    }
}

fn from_file(
    path: &str,
    value: &Location,
    context: &Context,
    out: &mut Diagnostics,
) -> Option<Secret> {
    let path = context.resolve(path.as_ref());
    let (message, help) = match files::read_or_explain(&path).map(Zeroizing::new) {
        Ok(bytes) => {
            files::check_private(&path, value, out);
            match parse(&bytes) {
                Ok(text) => return Some(Secret::new(text).with_file(&path)),
                Err(problem) => (
                    format!("{} {problem}", path.display()),
                    "write the secret into the file as one line of UTF-8 text",
                ),
            }
        }
        Err(problem) => problem,
    };
    out.unavailable("E013", value, message, help);
    let stand_in = || Secret::new(placeholder(&path)).with_file(&path);
    context.is_lenient.then(stand_in)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_secrets_do_not_share_a_placeholder() {
        let token = placeholder(Path::new("token"));
        assert_eq!(token, placeholder(Path::new("token")));
        assert_ne!(token, placeholder(Path::new("password")));
        assert_eq!(token.len(), 40);
    }
}
