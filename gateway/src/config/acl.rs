//! Reads and validates the `[[acl]]` and `[[credential]]` tables.

use std::collections::{HashMap, HashSet};

use weida_engine::access::acl::{AclRule, fill_variables};
use weida_engine::access::auth::PrincipalKind;
use weida_engine::adapter::{AnyAdapter, AnyInstance, RoleKind};
use weida_engine::config::{Diagnostics, Section};
use weida_engine::report;
use weida_login::CredentialConfig;

use crate::names::{check_reference, names};

const ADD_LISTENER_HELP: &str =
    "add `listener = \"NAME\"` to this rule, and give the other listeners rules of their own";

/// Reads and validates `[[credential]]`.
pub(super) fn credentials(root: &Section, out: &mut Diagnostics) -> Vec<CredentialConfig> {
    let mut credentials: Vec<CredentialConfig> = Vec::new();
    for section in root.sections("credential") {
        let errors = out.error_count();
        let Some(credential) = section.parse::<CredentialConfig>(out) else {
            continue;
        };
        if out.error_count() > errors {
            continue;
        }
        credential.check(&section, out);
        let has_callout = |other: &CredentialConfig| other.http.is_some();
        if has_callout(&credential) && credentials.iter().any(has_callout) {
            report!(out, error "E010" at section.key("http").without_excerpt(),
                "there is already an authentication server";
                help: "remove one of the two");
        }
        credentials.push(credential);
    }
    credentials
}

/// Reads `[[acl]]` and checks the rules against the listeners among `instances`.
pub(super) fn read(
    root: &Section,
    instances: &[AnyInstance],
    adapters: &[AnyAdapter],
    out: &mut Diagnostics,
) -> Vec<AclRule> {
    let tables = root.sections("listener");
    let known = names(root, "listener");
    let mut listeners: Vec<&AnyInstance> = instances.iter().collect();
    listeners.retain(|instance| instance.listener().is_some());
    let by_name: HashMap<&str, _> = listeners
        .iter()
        .map(|listener| (&*listener.name, *listener))
        .collect();
    let routes = root.sections("route");
    let ends =
        (routes.iter()).flat_map(|route| ["from.weida", "to.weida"].map(|end| route.text(end)));
    let paths: HashSet<&str> = ends.flatten().collect();
    let errors = out.error_count();
    let mut rules: Vec<AclRule> = Vec::new();
    for section in root.sections("acl") {
        if section
            .text("listener")
            .is_some_and(|name| !by_name.contains_key(name))
        {
            check_reference(&section, "listener", &known, out);
        }
        let before = out.error_count();
        let Some(rule) = section.parse::<AclRule>(out) else {
            continue;
        };
        // After an invalid item, the indices of `principals` no longer match the file.
        let parsed_without_errors = out.error_count() == before;
        let rule = AclRule { section, ..rule };
        if rule.principals.is_empty() {
            report!(out, error "E050" at rule.section.value("principals"), "`principals` is empty";
                help: "list the clients, as in `principals = [\"user:alice\"]`");
        }
        if parsed_without_errors
            && let Some(rate) = rule.rate
            && rate.messages_per_second.is_none()
            && rate.bytes_per_second.is_none()
        {
            report!(out, warning "W015" at rule.section.key("rate"),
                "`rate` has no effect without `messages_per_second` or `bytes_per_second`";
                help: "add one of them, or remove `rate`");
        }
        if tables.is_empty() && rule.listener.is_none() {
            report!(out, warning "W015" at rule.section.location(),
                "this rule has no effect, because ACLs apply only to listeners"; help: "remove it");
        }
        let rule_listeners = match rule.listener.as_deref() {
            Some(name) => by_name
                .get(name)
                .map(std::slice::from_ref)
                .unwrap_or_default(),
            None => &listeners[..],
        };
        // A listener with an error is missing from `listeners`, and the rule may be meant for it.
        // Skip these checks in that case.
        if !rule_listeners.is_empty()
            && (rule.listener.is_some() || listeners.len() == tables.len())
        {
            check_patterns(&rule, rule_listeners, adapters, out);
            check_optional_keys(&rule, rule_listeners, out);
            if parsed_without_errors {
                check_principals(&rule, rule_listeners, &paths, out);
            }
        }
        rules.push(rule);
    }
    if out.error_count() > errors {
        return rules;
    }
    let covered: HashSet<_> = rules.iter().map(|rule| rule.listener.as_deref()).collect();
    for AnyInstance { name, section, .. } in listeners {
        if !covered.contains(&None) && !covered.contains(&Some(&**name)) {
            report!(out, warning "W012" at section.location(),
                "no ACL rule applies to listener `{name}`, so it denies everything";
                help: "add an `[[acl]]` with `listener = \"{name}\"`, its `principals`, and where \
                       they may `publish` or `subscribe`");
        }
    }
    rules
}

/// Checks that each pattern is valid for at least one of the listeners that enforce its key.
fn check_patterns(
    rule: &AclRule,
    listeners: &[&AnyInstance],
    adapters: &[AnyAdapter],
    out: &mut Diagnostics,
) {
    for (key, patterns) in [
        ("publish", &rule.publish[..]),
        ("subscribe", &rule.subscribe),
        ("deny_publish", &rule.deny_publish),
        ("deny_subscribe", &rule.deny_subscribe),
        ("retain", rule.retain.as_deref().unwrap_or_default()),
        ("will", rule.will.as_deref().unwrap_or_default()),
    ] {
        let mut rule_adapters: Vec<&AnyAdapter> =
            listeners.iter().map(|table| &table.adapter).collect();
        rule_adapters
            .retain(|adapter| !matches!(key, "retain" | "will") || adapter.acl_keys.contains(&key));
        for (index, pattern) in patterns.iter().enumerate() {
            let location = rule.section.item(key, index);
            if let Some(name) = unknown_variable(pattern) {
                report!(out, warning "W015" at location.clone(),
                    "`{{{name}}}` is not a variable, so it matches only that text";
                    help: "write `{{user}}`, `{{client_id}}`, `{{peer}}` or `{{claim.NAME}}`");
            }
            let check = |adapter: &&AnyAdapter| (adapter.check_acl_pattern)(pattern).err();
            let errors: Option<Vec<_>> = rule_adapters.iter().map(check).collect();
            if key.starts_with("deny_")
                && rule_adapters
                    .iter()
                    .any(|adapter| *adapter != rule_adapters[0])
            {
                // Each protocol matches patterns differently, so the pattern could fail to deny a
                // topic on one of the listeners.
                let message = format!("{pattern:?} cannot be denied for several protocols at once");
                out.error("E051", location, message, ADD_LISTENER_HELP);
            } else if let Some(error) = errors.into_iter().flatten().next() {
                let help = error.help.as_deref().unwrap_or("correct the pattern");
                out.error("E051", location, error.message, help);
            } else if let Some(adapter) = find_filter_typo(pattern, &rule_adapters, adapters) {
                report!(out, error "E051" at location,
                    "{pattern:?} is not a valid {} filter, and this rule also applies to a \
                     listener of that protocol", adapter.title;
                    help: "{ADD_LISTENER_HELP}");
            }
        }
    }
}

/// Returns a word in braces that looks like a variable but is none.
fn unknown_variable(pattern: &str) -> Option<String> {
    let text = fill_variables(pattern, |_| "-");
    let (name, _) = text.split_once('{')?.1.split_once('}')?;
    let is_word = |char: char| char.is_ascii_alphanumeric() || matches!(char, '_' | '.');
    (!name.is_empty() && name.chars().all(is_word)).then(|| name.to_owned())
}

/// Detects a probable typo in a wildcard filter, and returns the adapter whose filter syntax
/// `pattern` violates.
///
/// Some adapters accept any string as a pattern, which would hide the typo. So the pattern counts
/// as mistyped if one of `rule_adapters` has wildcard filters, and no adapter that validates its
/// patterns accepts it. A valid weida path does not count as a typo.
fn find_filter_typo<'a>(
    pattern: &str,
    rule_adapters: &[&'a AnyAdapter],
    all: &[AnyAdapter],
) -> Option<&'a AnyAdapter> {
    let accepts = |adapter: &AnyAdapter, text: &str| (adapter.check_acl_pattern)(text).is_ok();
    let validates_patterns =
        |adapter: &AnyAdapter| !(accepts(adapter, "") && accepts(adapter, "#/#"));
    let has_filters = |adapter: &&AnyAdapter| accepts(adapter, "#") && !accepts(adapter, "#/#");
    let peer_adapters = all
        .iter()
        .filter(|adapter| adapter.role == RoleKind::Listener && adapter.end_key.is_some());
    let mut candidates = rule_adapters.iter().copied().chain(peer_adapters);
    if candidates.any(|adapter| validates_patterns(adapter) && accepts(adapter, pattern)) {
        return None;
    }
    rule_adapters.iter().copied().find(has_filters)
}

/// Reports keys that a listener would ignore.
fn check_optional_keys(rule: &AclRule, listeners: &[&AnyInstance], out: &mut Diagnostics) {
    let admits_anonymous_peers = |listener: &&&AnyInstance| {
        listener.adapter.end_key.is_some() && listener.caps.principals == [PrincipalKind::Anonymous]
    };
    let mut kinds = rule.principals.iter().map(|principal| principal.kind());
    if rule.rate.is_some()
        && kinds.any(|kind| matches!(kind, PrincipalKind::Peer | PrincipalKind::Anonymous))
        && let Some(listener) = listeners.iter().find(admits_anonymous_peers)
    {
        report!(out, error "E024" at rule.section.key("rate"),
            "`rate` cannot tell the anonymous peers of `{}` apart", listener.name;
            help: "remove `rate`");
    }
    for key in ["client_id", "rate", "retain", "will", "ordered"] {
        if !rule.section.has(key) {
            continue;
        }
        let enforces = |listener: &&&AnyInstance| listener.adapter.acl_keys.contains(&key);
        let ignoring = listeners.iter().find(|listener| !enforces(listener));
        let Some(listener) = ignoring else {
            continue;
        };
        let help = match listeners.iter().find(enforces) {
            None => format!("remove `{key}`"),
            // `client_id` and `rate` restrict every client, so ignoring them on one listener would
            // be unsafe.
            Some(_) if matches!(key, "client_id" | "rate") => ADD_LISTENER_HELP.to_owned(),
            Some(_) => continue,
        };
        report!(out, error "E051" at rule.section.key(key),
            "`{key}` has no effect on {} listener `{}`", listener.adapter.title, listener.name;
            help: "{help}");
    }
}

/// Warns about principals that cannot log in. `paths` are the weida paths of the routes.
fn check_principals(
    rule: &AclRule,
    listeners: &[&AnyInstance],
    paths: &HashSet<&str>,
    out: &mut Diagnostics,
) {
    let mut patterns = rule.publish.iter().chain(&rule.subscribe).peekable();
    let has_only_paths =
        patterns.peek().is_some() && patterns.all(|pattern| paths.contains(pattern.as_str()));
    let serves_paths = |listener: &&AnyInstance| listener.adapter.end_key.is_some();
    let mut listeners = listeners.to_vec();
    // That another listener admits the principal is of no use for these paths.
    if rule.listener.is_none() && has_only_paths && listeners.iter().any(serves_paths) {
        listeners.retain(serves_paths);
    }
    let mut kinds = rule.principals.iter().map(|principal| principal.kind());
    let has_anonymous = kinds.any(|kind| kind == PrincipalKind::Anonymous);
    for (index, principal) in rule.principals.iter().enumerate() {
        let location = rule.section.item("principals", index);
        let name = principal.to_string();
        // A rule can list both `peer:*` and `anonymous`, and work whether or not peers must
        // authenticate.
        let is_peer = has_anonymous && principal.kind() == PrincipalKind::Peer;
        let accepts_principal = |listener: &&&AnyInstance| {
            listener.caps.principals.contains(&principal.kind())
                || (is_peer && listener.adapter.end_key.is_some())
        };
        if !listeners
            .iter()
            .any(|listener| accepts_principal(&listener))
        {
            let names: Vec<&str> = listeners.iter().map(|listener| &*listener.name).collect();
            // A rule without principals is an error.
            let part = if rule.principals.len() > 1 {
                "it"
            } else {
                "this `[[acl]]`"
            };
            report!(out, warning "W010" at location,
                "no client of `{}` can log in as {name:?}", names.join("`, `");
                help: "remove {part}, or use a listener with {}",
                      required_listener_config(principal.kind()));
        }
    }
}

const fn required_listener_config(kind: PrincipalKind) -> &'static str {
    match kind {
        PrincipalKind::User => "`auth = [\"password\"]`",
        PrincipalKind::Cert | PrincipalKind::CertSubject => "`auth = [\"client-cert\"]`",
        PrincipalKind::Uid => "a Unix socket and `auth = [\"unix-peer\"]`",
        PrincipalKind::CurveKey => "a `curve` table",
        PrincipalKind::Peer => "`protocol = \"weida\"` that requires a client identity",
        PrincipalKind::Anonymous => {
            "`auth = [\"anonymous\"]` (for weida, `require_client_identity = false`)"
        }
    }
}
