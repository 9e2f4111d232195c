//! Resolves a secret that is given inline, in an environment variable or in a file.

use super::mask::is_variable_name;
use super::tree::{Entry, join};
use super::{Context, Diagnostics, Location, Secret, files};
use crate::report;

/// Returns the secret `name` of the table at `path`, given the forms of it that are set.
pub(super) fn resolve(
    name: &str,
    forms: &[&Entry],
    path: &str,
    context: &Context,
    out: &mut Diagnostics,
) -> Option<Secret> {
    let (first, entry) = (forms.first()?, forms.last()?);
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
    match entry.key.strip_prefix(name) {
        Some("_env") => {
            let secret = context.variable(text).map(Secret::new);
            if secret.is_none() && is_variable_name(text) {
                report!(out, error "E013" at value, "the environment variable {text} is not set";
                    help: "set {text} where the gateway starts, or use `{name}_file` instead");
            } else if secret.is_none() {
                // The text is probably the secret itself. The excerpt of `key` omits it.
                report!(out, error "E013" at key,
                    "`{name}_env` takes the NAME of an environment variable, but no variable of \
                     the given name is set";
                    help: "put the secret in a variable and write only its name, without `$`, as \
                           in `{name}_env = \"{}\"`", name.to_ascii_uppercase());
            }
            secret
        }
        Some("_file") => from_file(text, &value, context, out),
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
                return Some(Secret::new(text));
            }
            report!(out, error "E012" at key, "{message}";
                help: "{help}; or set `allow_inline_secrets = true` in `[gateway]`");
            None
        }
    }
}

fn from_file(
    path: &str,
    value: &Location,
    context: &Context,
    out: &mut Diagnostics,
) -> Option<Secret> {
    let path = context.resolve(path.as_ref());
    let bytes = zeroize::Zeroizing::new(files::read(&path, value, out)?);
    files::check_private(&path, value, out);
    let problem = match str::from_utf8(bytes.strip_suffix(b"\n").unwrap_or(&bytes)) {
        Ok("") => "is empty",
        Ok(text) => return Some(Secret::new(text)),
        Err(_) => "is not UTF-8",
    };
    report!(out, error "E013" at value, "{} {problem}", path.display();
        help: "write the secret into the file as one line of text");
    None
}
