//! `[[acl]]` and `[[credential]]`.

use weida_bridge::adapter::AnyInstance;
use weida_bridge::auth::{AclRule, CredentialFile, PrincipalKind};
use weida_bridge::config::{Diagnostics, Section, files, legacy};

use super::names::check_reference;
use super::passwd;

const NAME_THE_LISTENER: &str =
    "add `listener = \"NAME\"` to this rule, and give the other listeners rules of their own";

/// Reads `[[credential]]` and validates each password file.
pub(super) fn credentials(root: &Section, out: &mut Diagnostics) -> Vec<CredentialFile> {
    let credential = |section: &Section| {
        let credential: CredentialFile = section.parse(out)?;
        let (path, location) = (credential.file.display(), section.value("file"));
        if !credential.file.exists() {
            let help = format!("run `weida-gateway passwd --file {path} set NAME` to create it");
            out.error("E013", location, format!("{path} does not exist"), help);
        } else if let Some(bytes) = files::read(&credential.file, &location, out) {
            files::check_private(&credential.file, &location, out);
            if let Err(error) = passwd::File::parse(&bytes) {
                let help =
                    "delete that line, and add the user with `weida-gateway passwd set NAME`";
                out.error("E052", location, format!("{path}: {error}"), help);
            }
        }
        Some(credential)
    };
    root.sections("credential")
        .iter()
        .filter_map(credential)
        .collect()
}

/// Reads `[[acl]]` and checks the rules against the listeners among `instances`.
pub(super) fn read(
    root: &Section,
    instances: &[AnyInstance],
    out: &mut Diagnostics,
) -> Vec<AclRule> {
    let tables = root.sections("listener");
    let listeners: Vec<&AnyInstance> = instances
        .iter()
        .filter(|table| table.listener().is_some())
        .collect();
    let errors = out.error_count();
    let mut rules: Vec<AclRule> = Vec::new();
    for section in root.sections("acl") {
        let section = legacy::upgrade(&section, "acl", None, out);
        check_reference(&section, "listener", &tables, out);
        let before = out.error_count();
        let Some(rule) = section.parse::<AclRule>(out) else {
            continue;
        };
        // After an invalid item, the indices of `principals` no longer match the file.
        let is_intact = out.error_count() == before;
        let rule = AclRule { section, ..rule };
        if rule.principals.is_empty() {
            let help = "list the clients, as in `principals = [\"user:alice\"]`";
            out.error(
                "E050",
                rule.section.value("principals"),
                "`principals` is empty",
                help,
            );
        }
        if tables.is_empty() && rule.listener.is_none() {
            let message = "this rule has no effect, because ACLs apply only to listeners";
            out.warning("W015", rule.section.location(), message, "remove it");
        }
        let mut own = listeners.clone();
        own.retain(|listener| rule.applies_to(&listener.name));
        // A listener with an error is absent, and may be the one that the rule is meant for.
        if !own.is_empty() && (rule.listener.is_some() || listeners.len() == tables.len()) {
            check_patterns(&rule, &own, out);
            check_optional_keys(&rule, &own, out);
            if is_intact {
                check_principals(&rule, &rules, &own, out);
            }
        }
        rules.push(rule);
    }
    let is_complete = out.error_count() == errors;
    for AnyInstance { name, section, .. } in listeners.into_iter().filter(|_| is_complete) {
        if !rules.iter().any(|rule| rule.applies_to(name)) {
            let message =
                format!("no ACL rule applies to listener `{name}`, so it denies everything");
            let help = format!(
                "add an `[[acl]]` with `listener = \"{name}\"`, its `principals`, and where they \
                 may `publish` or `subscribe`"
            );
            out.warning("W012", section.location(), message, help);
        }
    }
    rules
}

/// Checks that each pattern is valid for at least one of the rule's listeners.
fn check_patterns(rule: &AclRule, listeners: &[&AnyInstance], out: &mut Diagnostics) {
    let is_mixed = listeners
        .iter()
        .any(|listener| listener.adapter != listeners[0].adapter);
    for (key, patterns) in [
        ("publish", &rule.publish[..]),
        ("subscribe", &rule.subscribe),
        ("deny_publish", &rule.deny_publish),
        ("deny_subscribe", &rule.deny_subscribe),
        ("retain", rule.retain.as_deref().unwrap_or_default()),
        ("will", rule.will.as_deref().unwrap_or_default()),
    ] {
        for (index, pattern) in patterns.iter().enumerate() {
            let location = rule.section.item(key, index);
            let check =
                |listener: &&AnyInstance| (listener.adapter.check_acl_pattern)(pattern).err();
            let errors: Option<Vec<_>> = listeners.iter().map(check).collect();
            if is_mixed && key.starts_with("deny_") {
                // Each protocol matches patterns differently, so one of them would not deny.
                let message = format!("{pattern:?} cannot be denied for several protocols at once");
                out.error("E051", location, message, NAME_THE_LISTENER);
            } else if let Some(error) = errors.into_iter().flatten().next() {
                let help = error
                    .help
                    .unwrap_or_else(|| "correct the pattern".to_owned());
                out.error("E051", location, error.message, help);
            }
        }
    }
}

/// Reports keys that a listener would ignore.
fn check_optional_keys(rule: &AclRule, listeners: &[&AnyInstance], out: &mut Diagnostics) {
    let peer_kinds = [PrincipalKind::Peer, PrincipalKind::Anonymous];
    let admits_anonymous_peers = |listener: &&&AnyInstance| {
        listener.adapter.end_key.is_some() && listener.caps.principals == [PrincipalKind::Anonymous]
    };
    if rule.rate.is_some()
        && rule
            .principals
            .iter()
            .any(|principal| peer_kinds.contains(&principal.kind()))
        && let Some(listener) = listeners.iter().find(admits_anonymous_peers)
    {
        let message = format!(
            "`rate` cannot tell the anonymous peers of `{}` apart",
            listener.name
        );
        out.error("E024", rule.section.key("rate"), message, "remove `rate`");
    }
    for key in ["client_id", "rate", "retain", "will", "ordered"] {
        let enforces = |listener: &&&AnyInstance| listener.adapter.acl_keys.contains(&key);
        let ignoring = listeners.iter().find(|listener| !enforces(listener));
        let Some(listener) = ignoring.filter(|_| rule.section.has(key)) else {
            continue;
        };
        let help = match listeners.iter().find(enforces) {
            None => format!("remove `{key}`"),
            // These restrict every client, so ignoring them on one listener would be unsafe.
            Some(_) if matches!(key, "client_id" | "rate") => NAME_THE_LISTENER.to_owned(),
            Some(_) => continue,
        };
        let message = format!(
            "`{key}` has no effect on {} listener `{}`",
            listener.adapter.title, listener.name
        );
        out.error("E051", rule.section.key(key), message, help);
    }
}

/// Warns of principals that cannot log in, or that an earlier rule always matches first.
fn check_principals(
    rule: &AclRule,
    earlier: &[AclRule],
    listeners: &[&AnyInstance],
    out: &mut Diagnostics,
) {
    for (index, principal) in rule.principals.iter().enumerate() {
        let (location, name) = (
            rule.section.item("principals", index),
            principal.to_string(),
        );
        // `peer:*` beside `anonymous` lets a rule work whether or not peers must identify.
        let is_peer = principal.kind() == PrincipalKind::Peer;
        let admits = |listener: &&&AnyInstance| {
            listener.caps.principals.contains(&principal.kind())
                || (is_peer && listener.adapter.end_key.is_some())
        };
        let is_shadowed = |listener: &&AnyInstance| {
            let rules = earlier
                .iter()
                .filter(|rule| rule.applies_to(&listener.name));
            rules
                .flat_map(|rule| &rule.principals)
                .any(|other| other.covers(principal))
        };
        if !listeners.iter().any(|listener| admits(&listener)) {
            let names: Vec<&str> = listeners.iter().map(|listener| &*listener.name).collect();
            let message = format!(
                "no client of `{}` can log in as {name:?}",
                names.join("`, `")
            );
            let help = format!(
                "remove it, or use a listener with {}",
                requirement(principal.kind())
            );
            out.warning("W010", location, message, help);
        } else if listeners.iter().filter(admits).all(is_shadowed) {
            let message = format!(
                "this rule never applies to {name:?}, because an earlier rule matches first"
            );
            let help = "merge the two rules, or put the more specific one first";
            out.warning("W016", location, message, help);
        }
    }
}

const fn requirement(kind: PrincipalKind) -> &'static str {
    match kind {
        PrincipalKind::User => "`auth = [\"password\"]`",
        PrincipalKind::Cert | PrincipalKind::CertSubject => "`auth = [\"client-cert\"]`",
        PrincipalKind::Uid => "a Unix socket and `auth = [\"unix-peer\"]`",
        PrincipalKind::CurveKey => "a `curve` table",
        PrincipalKind::Peer => "`protocol = \"weida\"`",
        PrincipalKind::Anonymous => {
            "`auth = [\"anonymous\"]` (for weida, `require_client_identity = false`)"
        }
    }
}
