//! Warns about ACL rules that were written for a gateway that applied only the first matching rule.

use std::collections::{BTreeSet, HashMap, HashSet};

use weida_engine::access::acl::AclRule;
use weida_engine::config::Diagnostics;
use weida_engine::report;

/// Reports each rule that a later rule for the same clients makes ineffective. Routes write to the
/// `written` paths.
pub(super) fn check(rules: &[AclRule], written: &HashSet<&str>, out: &mut Diagnostics) {
    // A file may have a rule for each of many users. Only the same principal or a prefix can cover
    // one, so other pairs are not compared.
    let mut by_principal: HashMap<String, Vec<usize>> = HashMap::new();
    let mut with_prefix = Vec::new();
    for (index, rule) in rules.iter().enumerate() {
        for name in rule
            .principals
            .iter()
            .map(|principal| principal.to_string())
        {
            if name.ends_with('*') {
                with_prefix.push(index);
            } else {
                by_principal.entry(name).or_default().push(index);
            }
        }
    }
    for (index, rule) in rules.iter().enumerate() {
        let names = rule
            .principals
            .iter()
            .map(|principal| principal.to_string());
        let with_same = names.filter_map(|name| by_principal.get(&name)).flatten();
        let related: BTreeSet<usize> = with_same.chain(&with_prefix).copied().collect();
        for later in related.range(index + 1..).map(|later| &rules[*later]) {
            let is_covered = |principal| {
                let mut wider = later.principals.iter();
                wider.any(|wider| wider.covers(principal))
            };
            let has_same_listener =
                (rule.listener.as_deref()).is_none_or(|name| later.applies_to(name));
            let mut principals = rule.principals.iter().enumerate();
            let covered =
                principals.find(|(_, principal)| has_same_listener && is_covered(&principal.0));
            let Some((position, principal)) = covered else {
                continue;
            };
            let location = rule.section.item("principals", position);
            let name = principal.to_string();
            if adds_nothing(rule, later, written) {
                report!(out, warning "W016" at location,
                    "this rule does not restrict {name:?}, because a later rule allows as much, \
                     and permissions add up";
                    help: "use `deny_publish` and `deny_subscribe`, or narrow the later rule's \
                           `principals`");
                break;
            }
            if let Some(pattern) = denied_pattern(rule, later) {
                report!(out, warning "W016" at location,
                    "this rule does not allow {pattern:?} for {name:?}, because a later rule \
                     denies it";
                    help: "narrow the later rule's `principals`, or remove the pattern");
                break;
            }
        }
    }
}

/// Returns whether `rule` only allows things that `wider` allows too.
fn adds_nothing(rule: &AclRule, wider: &AclRule, written: &HashSet<&str>) -> bool {
    let is_within = |patterns: &[String], wider: &[String]| {
        patterns.iter().all(|pattern| is_included(pattern, wider))
    };
    let client_id_matters = if rule.publish.is_empty() && rule.subscribe.is_empty() {
        rule.client_id.is_some()
    } else {
        wider.client_id.is_some()
    };
    // A wildcard does not let a peer write beside routes.
    let is_only_named_here =
        |path: &String| written.contains(path.as_str()) && !wider.publish.contains(path);
    let has_other_effect = rule.publish.iter().any(is_only_named_here)
        || !rule.deny_publish.is_empty()
        || !rule.deny_subscribe.is_empty()
        || rule.rate.is_some()
        || rule.ordered
        || rule.will.as_ref().is_some_and(|will| !will.is_empty())
        // These make an exception from the wider rule, or limit it.
        || wider.retain.is_some()
        || wider.will.is_some()
        || client_id_matters;
    !has_other_effect
        && (!wider.publish.is_empty() || !wider.subscribe.is_empty())
        && is_within(&rule.publish, &wider.publish)
        && is_within(&rule.subscribe, &wider.subscribe)
}

/// Returns a pattern that `rule` allows and `wider` denies completely.
fn denied_pattern<'a>(rule: &'a AclRule, wider: &AclRule) -> Option<&'a String> {
    let find = |allowed: &'a [String], denied: &[String]| {
        allowed.iter().find(|pattern| is_included(pattern, denied))
    };
    find(&rule.publish, &wider.deny_publish)
        .or_else(|| find(&rule.subscribe, &wider.deny_subscribe))
}

/// Returns whether one of `wider` evidently includes `pattern`, in any protocol's syntax.
fn is_included(pattern: &str, wider: &[String]) -> bool {
    wider.iter().any(|wider| {
        let start = wider
            .strip_suffix(['#', '*'])
            .or_else(|| wider.is_empty().then_some(""));
        let includes = |start: &str| {
            pattern.starts_with(start) && !(start.is_empty() && pattern.starts_with('$'))
        };
        wider == pattern || start.is_some_and(includes)
    })
}
