use std::convert::Infallible;
use std::sync::Arc;

use tokio::time::Instant;

use super::*;
use crate::access::auth::Identity;
use crate::config::{Diagnostics, testing};
use crate::message::envelope::Claims;
use crate::message::names::syntax::{MQTT, NATS};
use crate::{Envelope, Route, RouteId, Template, Topic, TopicMapping};

/// An MQTT filter without validation. A subscription is a single topic.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Filter(String);

impl Pattern for Filter {
    type Name<'a> = &'a str;
    type Subscription<'a> = &'a str;
    type Error = Infallible;

    fn parse(text: &str) -> Result<Self, Infallible> {
        Ok(Self(text.into()))
    }

    fn is_literal(value: &str, _before: &str, _after: &str) -> bool {
        !value.contains(['/', '+', '#'])
    }

    fn to_lowercase(&self) -> Self {
        Self(self.0.to_ascii_lowercase())
    }

    fn widen(text: &str) -> String {
        text.replace(UNKNOWN, "+")
    }

    fn matches(&self, name: &str) -> bool {
        MQTT.matches(&self.0, name)
    }

    fn covers(&self, name: &str) -> Coverage {
        if self.matches(name) {
            Coverage::All
        } else {
            Coverage::None
        }
    }

    fn topic_prefix(&self) -> &str {
        self.0.split(['/', '+', '#']).next().unwrap()
    }
}

/// Resolves rules, each a principal and its other keys, for a client of the listener "own".
fn resolve(
    rules: &[(&str, &str)],
    identity: &Identity,
    client_id: &str,
) -> Result<Permissions<Filter>, AccessDenied> {
    let parse = |(principal, keys): &(&str, &str)| {
        let table = testing::section(&format!("principals = ['{principal}']\n{keys}"));
        let rule: AclRule = table.parse(&mut Diagnostics::default()).unwrap();
        ParsedAclRule::from(&rule)
    };
    let client = AclClient {
        listener: "own",
        identity,
        client_id: Some(client_id),
    };
    Permissions::resolve(&Vec::from_iter(rules.iter().map(parse)), &client)
}

fn ann(rules: &[(&str, &str)]) -> Permissions<Filter> {
    resolve(rules, &Identity::user("ann"), "c1").unwrap()
}

#[test]
fn client_without_a_rule_on_its_listener_is_refused() {
    let rules = [("user:ann", "listener = 'other'"), ("user:bob", "")];
    let refused = resolve(&rules, &Identity::user("ann"), "c1");
    assert_eq!(refused, Err(AccessDenied::NoRule));
    assert!(ann(&[("user:ann", "deny_publish = ['a']")]).is_empty());
}

#[test]
fn permissions_add_up_and_deny_wins_in_any_order() {
    let mut rules = [
        ("user:ann", "publish = ['a/#']\ndeny_publish = ['b/no']"),
        ("user:*", "publish = ['b/#']\ndeny_publish = ['a/no']"),
        ("user:bob", "publish = ['c']\ndeny_publish = ['a/1']"),
    ];
    for _ in 0..2 {
        let publish = ann(&rules).publish;
        let allowed = ["a/1", "b/1", "a/no", "b/no", "c"].map(|name| publish.allows(name));
        assert_eq!(allowed, [true, true, false, false, false]);
        rules.reverse();
    }
}

#[test]
fn retain_and_will_default_to_the_publish_list_of_their_own_rule() {
    let permissions = ann(&[
        ("user:ann", "publish = ['a']\nretain = []\nwill = ['w']"),
        ("user:*", "publish = ['b']"),
    ]);
    let names = ["a", "b", "w"];
    assert_eq!(
        names.map(|name| permissions.may_retain(name)),
        [false, true, false]
    );
    assert_eq!(
        names.map(|name| permissions.may_set_will(name)),
        [false, true, true]
    );
}

#[test]
fn variables_include_claims_and_other_braces_are_text() {
    let identity = Identity::user("ann").with_claims([("site", "{user}")]);
    let rules = [(
        "user:*",
        "publish = ['{claim.site}/{{user}}/{client_id}/{x}']",
    )];
    let allow = resolve(&rules, &identity, "c1").unwrap().publish.allow;
    assert_eq!(allow, [Filter("{user}/{ann}/c1/{x}".into())]);
}

#[test]
fn list_claim_stands_for_each_of_its_values() {
    let rules = [(
        "user:*",
        "subscribe = ['{claim.r}/{claim.s}/{claim.r}']\npublish = ['#']\n\
         deny_publish = ['p/{claim.r}']\nclient_id = ['{claim.s}']",
    )];
    let identity =
        Identity::user("ann").with_claims([("r", "a"), ("r", "b"), ("s", "1"), ("s", "2")]);
    let expected = ["a/1/a", "a/2/a", "b/1/b", "b/2/b"].map(|text| Filter(text.into()));
    let permissions = resolve(&rules, &identity, "2").unwrap();
    assert_eq!(permissions.subscribe.allow, expected);
    let may_publish = ["p/a", "p/b", "p/c"].map(|name| permissions.publish.allows(name));
    assert_eq!(may_publish, [false, false, true]);

    let permissions = resolve(&rules, &identity.clone().with_claims([("r", "#")]), "1").unwrap();
    assert_eq!(permissions.subscribe.allow, expected);
    assert!(!permissions.publish.allows("p/c"));

    let many = (0..80).map(|number| (["r", "s"][number % 2], number.to_string()));
    let permissions = resolve(&rules, &identity.with_claims(many), "1").unwrap();
    assert_eq!(permissions.subscribe.allow, [], "too many combinations");
}

#[test]
fn missing_or_hostile_value_allows_nothing_and_denies_every_value() {
    let rules = [(
        "user:*",
        "subscribe = ['own/{claim.id}']\npublish = ['#']\ndeny_publish = ['p/{claim.id}/config']",
    )];
    for value in [
        None,
        Some(""),
        Some("+"),
        Some("#"),
        Some("a/b"),
        Some("a\0"),
    ] {
        let claims = value.map(|value| ("id", value));
        let identity = Identity::user("ann").with_claims(claims);
        let permissions = resolve(&rules, &identity, "c1").unwrap();
        assert_eq!(permissions.subscribe.allow, [], "{value:?}");
        let own = format!("p/{}/config", value.unwrap_or_default());
        assert!(!permissions.publish.allows(&own), "{value:?}");
        assert!(!permissions.publish.allows("p/7/config"), "{value:?}");
        assert!(permissions.publish.allows("p/7/temp"), "{value:?}");
    }
}

#[test]
fn client_id_limits_its_own_rule() {
    let devices = (
        "user:*",
        "client_id = ['{user}', '{user}-*']\npublish = ['d']",
    );
    let may_publish = |rules: &[(&str, &str)], user, id| {
        resolve(rules, &Identity::user(user), id).map(|permissions| permissions.publish.allows("d"))
    };
    let rules = [
        devices,
        ("user:admin", "publish = ['a']"),
        ("user:*", "deny_publish = ['x']"),
    ];
    assert_eq!(may_publish(&rules, "ann", "ann-7"), Ok(true));
    assert_eq!(may_publish(&rules, "admin", "laptop"), Ok(false));
    for (user, id) in [("ann", "bob"), ("ann", "annx"), ("*", "bob")] {
        assert_eq!(may_publish(&rules, user, id), Err(AccessDenied::ClientId));
    }
    let only_limits = [
        ("user:*", "client_id = ['{user}']"),
        ("user:*", "publish = ['d']"),
    ];
    assert_eq!(may_publish(&only_limits, "ann", "ann"), Ok(true));
    assert_eq!(
        may_publish(&only_limits, "ann", "bob"),
        Err(AccessDenied::ClientId)
    );
}

#[test]
fn client_cannot_have_a_route_map_its_message_to_a_denied_name() {
    use TopicMapping::{NatsServer, Reversible};
    let permissions = ann(&[("user:*", "deny_publish = ['cmd/#', 'p/+/config', 'v/1.0']")]);
    for (template, mapping, topic, expected) in [
        ("{rest}", Reversible, "up/temp", true),
        ("{rest}", Reversible, "up/cmd/open", false),
        ("p.{rest}", Reversible, "up/7/config", false),
        ("p.{rest}", Reversible, "up/7/temp", true),
        ("other.{rest}", Reversible, "up/cmd", true),
        // The route itself names the denied topics.
        ("cmd.{rest}", Reversible, "up/open", true),
        // This mapping gives `v/1.0` the same subject.
        ("{topic}", NatsServer, "v/1%2F%2F0", false),
        ("{topic}", NatsServer, "v/1.1", true),
    ] {
        let route = Route {
            source_syntax: &MQTT,
            filters: vec!["up/#".into(), "#".into()],
            topic_mapping: mapping,
            ..Route::new(RouteId::new("r"), Template::parse(template, &NATS).unwrap())
        };
        let envelope = Envelope::new(Topic::new(&MQTT, topic), "x".into(), Instant::now());
        let allowed = permissions.may_route(&route, &envelope, |filter, name| filter.matches(name));
        assert_eq!(allowed, expected, "{topic} by {template}");
    }
    let permissions = ann(&[("user:*", "deny_publish = ['Admin/#']")]);
    let paths = crate::TopicSyntax::new('/').http_path();
    let route = Route {
        source_syntax: &MQTT,
        filters: vec!["#".into()],
        ..Route::new(
            RouteId::new("r"),
            Template::parse("/{topic}", &paths).unwrap(),
        )
    };
    let allowed = ["admin/x", "ADMIN/x", "other/x"].map(|topic| {
        let envelope = Envelope::new(Topic::new(&MQTT, topic), "x".into(), Instant::now());
        permissions.may_route(&route, &envelope, |filter, name| filter.matches(name))
    });
    assert_eq!(allowed, [false, false, true]);
}

fn deny_rule(principal: &str, pattern: &str) -> AclRule {
    let text = format!("principals = ['{principal}']\ndeny_publish = ['{pattern}']");
    let table = testing::section(&text);
    table.parse(&mut Diagnostics::default()).unwrap()
}

/// Returns the claims of `identity` as they are stored after `rule` was applied to its login.
fn stored_claims(identity: &Identity, rule: AclRule) -> Arc<Claims> {
    let client = AclClient {
        listener: "own",
        identity,
        client_id: None,
    };
    drop(Permissions::<Filter>::from_rules(&[rule], &client));
    Arc::new(identity.shared_claims().to_row().into())
}

/// Returns whether `rule` lets a stored message of `sender` be replayed to `cmd/north`.
fn may_replay(rule: AclRule, sender: &Identity, claims: Option<Arc<Claims>>) -> bool {
    let mut envelope = Envelope::new(Topic::new(&MQTT, "north"), "".into(), Instant::now());
    envelope.headers.push("to", "cmd").unwrap();
    envelope.session = Some(Arc::new(crate::SessionRef {
        adapter: "mqtt",
        listener: "own".into(),
        principal: Some(sender.principal().clone()),
        claims,
        client_id: Arc::default(),
        address: None,
    }));
    let template = Template::parse("{meta.to}/{topic}", &MQTT).unwrap();
    let route = Route {
        source_syntax: &MQTT,
        ..Route::new("r".into(), template)
    };
    let publish = StoredPublish {
        rules: &[rule],
        route: &route,
        envelope: &envelope,
    };
    publish.may_route(&MQTT, |filter: &Filter, name| filter.matches(name))
}

#[test]
fn replay_is_checked_with_the_claims_that_the_sender_had() {
    let certificate = Identity::new(crate::Principal::certificate(&[0; 32]));
    let subject = |name: &str| certificate.clone().with_aliases(vec![name.into()]);
    let claim = |name, value| Identity::user("ann").with_claims([(name, value)]);
    let guests = ("claim:role=guest", "cmd/#");
    let own_site = ("user:*", "cmd/{claim.site}");
    let first = ("cert-subject:CN=a", "cmd/#");
    for ((principal, pattern), sender, is_allowed) in [
        (guests, claim("role", "guest"), false),
        (guests, claim("role", "staff"), true),
        (guests, claim("site", "north"), true),
        (guests, Identity::user("ann"), true),
        (own_site, claim("site", "north"), false),
        (own_site, claim("site", "south"), true),
        (first, subject("cert-subject:CN=a"), false),
        (first, subject("cert-subject:CN=b"), true),
    ] {
        let rule = || deny_rule(principal, pattern);
        let claims = Some(stored_claims(&sender, rule()));
        let result = may_replay(rule(), &sender, claims);
        assert_eq!(result, is_allowed, "{principal} {pattern}");
        assert!(!may_replay(rule(), &sender, None), "nothing was stored");
    }
}

#[test]
fn unused_claim_is_not_stored_and_a_deny_rule_on_it_applies() {
    let sender = Identity::user("ann").with_claims([("role", "staff"), ("team", "blue")]);
    let claims = stored_claims(&sender, deny_rule("claim:role=guest", "cmd/#"));
    assert_eq!(claims.values, [("role".into(), "staff".into())]);
    for (principal, pattern) in [("claim:team=red", "cmd/#"), ("user:*", "cmd/{claim.team}")] {
        let rule = deny_rule(principal, pattern);
        assert!(!may_replay(rule, &sender, Some(Arc::clone(&claims))));
    }
    // A message from the spool is stored again as a dead letter.
    assert_eq!(Claims::from(claims.to_row()), *claims);
}
