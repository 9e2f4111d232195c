//! Tests of `${NAME}` in the strings of a configuration.

use weida_gateway::config::settings::Settings;

use crate::common::config::{assert_valid, codes, diagnostics, load_with};

const TOKEN: &str = "T0ken-of-the-hook";
const ENVIRONMENT: [(&str, &str); 4] = [
    ("SITE_ID", "north"),
    ("HOOK_TOKEN", TOKEN),
    ("QUOTED", "a\"\nb = '${SITE_ID}"),
    ("EMPTY_ONE", ""),
];

/// Returns a configuration whose route has the further `keys`, starting in line 12.
fn file(keys: &str) -> String {
    let tables = "[[broker]]
        name = 'hook'
        url = 'https://hook.example/in/${HOOK_TOKEN}'
        [[broker]]
        name = 'site'
        url = 'mqtt://localhost'
        username = '${SITE_ID}'
        password = '${HOOK_TOKEN}'
        [[route]]
        name = 'up'
        from = { broker = 'site', topic = 'sites/${SITE_ID}/+' }";
    format!("{tables}\n{keys}")
}

#[test]
fn values_take_effect_and_are_shown_as_written() {
    let keys = "to = { broker = 'hook', path = '/${EMPTY_ONE:-eu}/{1}?key=${HOOK_TOKEN}' }
        lookup.text = '${QUOTED}'
        transform = 'lookup.text'";
    let config = assert_valid(load_with(&file(keys), &ENVIRONMENT));
    let route = &config.routes[0];
    assert_eq!(route.route.filters, ["sites/north/+"]);
    assert_eq!(route.route.topic.as_str(), "/eu/{1}");
    let section = &config.loaded.root.sections("route")[0];
    assert_eq!(section.text("lookup.text"), Some(ENVIRONMENT[2].1));
    let password = &config.instance("site").unwrap().broker().unwrap().password;
    assert_eq!(password.as_ref().unwrap().expose(), TOKEN);

    let settings = &config.loaded.settings;
    let shown = serde_json::json!([settings.all(), route.definition()]).to_string();
    assert!(
        !shown.contains(TOKEN) && !shown.contains("north"),
        "{shown}"
    );
    for text in [
        "***${HOOK_TOKEN}",
        "?key=${HOOK_TOKEN}",
        "sites/${SITE_ID}/+",
    ] {
        assert!(shown.contains(text), "{text}: {shown}");
    }

    let mut environment = ENVIRONMENT;
    environment[0].1 = "south";
    let other = assert_valid(load_with(&file(keys), &environment));
    let changes = Settings::changes(settings, &other.loaded.settings);
    let paths = Vec::from_iter(changes.iter().map(|change| &change.path));
    assert_eq!(paths, ["broker.site.username", "route.up.from.topic"]);
}

#[test]
fn mistakes_name_the_variable_and_the_line_but_no_value() {
    for (key, code, expected) in [
        (
            "to.path = '/${NOT_SET}'",
            "E015",
            "`route.up.to.path` needs the environment variable NOT_SET",
        ),
        ("timeout = '${EMPTY_ONE}'", "E015", "EMPTY_ONE"),
        ("to.path = '/${SITE_ID:?}'", "E015", "${SITE_ID:-VALUE}"),
        ("lookup.'${SITE_ID}' = 1", "E015", "in a key"),
        (
            "to.path = '/${HOOK_TOKEN}/${SITE_ID}/{2}'",
            "E036",
            "/${HOOK_TOKEN}/${SITE_ID}/{2}",
        ),
        ("when = 'topic == \"${SITE_ID}\"'", "E058", "lookup.site_id"),
        ("transform = '${SITE_ID}'", "E058", "lookup"),
        ("headers.compute.a = '\"${SITE_ID}\"'", "E058", "lookup"),
        ("to.outcome = 'response.${SITE_ID}'", "E058", "lookup"),
        ("to.path = '/{json.${SITE_ID}}'", "E058", "lookup"),
    ] {
        let text = file(&format!("{key}\nto.broker = 'hook'"));
        let found = diagnostics(load_with(&text, &ENVIRONMENT));
        let shown = found.to_text(false) + &found.to_json();
        let places = Vec::from_iter(found.iter().map(|entry| (entry.code, entry.line)));
        assert_eq!(places, [(code, 12)], "{shown}");
        assert!(shown.contains(expected), "{shown}");
        assert!(
            !shown.contains(TOKEN) && !shown.contains("north"),
            "{shown}"
        );
    }
}

#[test]
fn only_a_whole_variable_is_a_secret_from_the_environment() {
    for (password, expected) in [
        ("${NOT_SET}", "E013"),
        ("${NOT_SET:-in-the-file}", "E012"),
        ("in-the-file-${SITE_ID}", "E012"),
    ] {
        let text = file("to.broker = 'hook'").replace("'${HOOK_TOKEN}", &format!("'{password}"));
        let found = diagnostics(load_with(&text, &ENVIRONMENT));
        assert_eq!(found.entries()[0].code, expected);
        assert!(!found.to_text(false).contains("in-the-file"));
    }
}

#[test]
fn override_replaces_a_variable_and_an_address_takes_no_other_braces() {
    let text = file("to.broker = 'hook'");
    let mut environment = ENVIRONMENT.to_vec();
    environment.push(("WEIDA_GATEWAY__BROKER__SITE__URL", "mqtt://localhost"));
    assert_valid(load_with(
        &text.replace("localhost", "${NOT_SET}"),
        &environment,
    ));
    let lower = text.replace("/in/", "/${site}/");
    assert!(codes(load_with(&lower, &environment)).contains(&"E044"));
}
