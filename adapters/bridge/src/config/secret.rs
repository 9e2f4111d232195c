//! Resolves a secret that is given inline, in an environment variable or in a file.

use super::tree::{Entry, join};
use super::{Context, Diagnostics, Location, Secret, files};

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
        let message = format!("both `{}` and `{}` are set", first.key, entry.key);
        out.error("E012", key, message, format!("remove `{}`", first.key));
        return None;
    }
    let text = entry.node.text()?;
    let value = Location::new(&entry.node.origin, key.path.clone());
    match entry.key.strip_prefix(name) {
        Some("_env") => from_variable(name, text, &value, context, out),
        Some("_file") => from_file(text, &value, context, out),
        _ => {
            let message = format!("`{name}` is a secret, but is written in the configuration");
            let meant = text
                .strip_prefix("${")
                .and_then(|rest| rest.strip_suffix('}'));
            let variable = meant.map_or_else(|| name.to_ascii_uppercase(), str::to_owned);
            let help = format!(
                "replace it with `{name}_env = \"{variable}\"` and set that environment \
                 variable, or with `{name}_file` and the path of a file that contains it"
            );
            if context.allow_inline_secrets {
                out.warning("W001", key, message, help);
                return Some(Secret::new(text));
            }
            let help = format!("{help}; or set `allow_inline_secrets = true` in `[gateway]`");
            out.error("E012", key, message, help);
            None
        }
    }
}

fn from_variable(
    name: &str,
    variable: &str,
    location: &Location,
    context: &Context,
    out: &mut Diagnostics,
) -> Option<Secret> {
    let secret = context.variable(variable).map(Secret::new);
    if secret.is_none() {
        let message = format!("the environment variable {variable} is not set");
        let help = match variable.trim_matches(['$', '{', '}']) {
            bare if bare != variable => format!("write `{name}_env = \"{bare}\"`"),
            _ => format!("set {variable} where the gateway starts, or use `{name}_file` instead"),
        };
        out.error("E013", location, message, help);
    }
    secret
}

fn from_file(
    path: &str,
    location: &Location,
    context: &Context,
    out: &mut Diagnostics,
) -> Option<Secret> {
    let path = context.resolve(path.as_ref());
    let bytes = zeroize::Zeroizing::new(files::read(&path, location, out)?);
    files::check_private(&path, location, out);
    let problem = match str::from_utf8(bytes.strip_suffix(b"\n").unwrap_or(&bytes)) {
        Ok("") => "is empty",
        Ok(text) => return Some(Secret::new(text)),
        Err(_) => "is not UTF-8",
    };
    let message = format!("{} {problem}", path.display());
    out.error(
        "E013",
        location,
        message,
        "write the secret into the file as one line of text",
    );
    None
}
