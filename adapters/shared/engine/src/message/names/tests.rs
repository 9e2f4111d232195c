//! Test vectors and property tests for topic mapping and templates.

use proptest::prelude::*;

use super::syntax::{AMQP, MQTT, NATS, ZEROMQ};
use super::*;

const SYNTAXES: [&TopicSyntax; 5] = [&WEIDA, &MQTT, &NATS, &AMQP, &ZEROMQ];

/// Checks that `name` in `source` maps to `mapped` in `target`, and back.
fn assert_round_trip(source: &TopicSyntax, name: &str, target: &TopicSyntax, encoded: &str) {
    assert_eq!(
        source.name_to(target, name).as_deref(),
        Ok(encoded),
        "mapping {name:?}"
    );
    assert_eq!(
        target.name_to(source, encoded).as_deref(),
        Ok(name),
        "mapping {encoded:?} back"
    );
    assert!(
        source.is_canonical(name) && target.is_canonical(encoded),
        "{name:?} {encoded:?}"
    );
}

#[test]
fn names_are_mapped_segment_by_segment() {
    for name in [
        "a/7/b", "a.7.b", "a..b", "a//b", "a.*", "a/*", "a.>", "a b", "a.%2A",
    ] {
        for source in SYNTAXES {
            for target in SYNTAXES {
                let segments = source
                    .split(name)
                    .map(|segment| target.encoded(&source.decoded(segment)));
                let mapped = Vec::from_iter(segments).join(&target.separator().to_string());
                let expected = source.check_name(name).map(|()| mapped);
                assert_eq!(source.name_to(target, name), expected);
            }
        }
    }
}

#[test]
fn mqtt_vectors() {
    let rows = [
        ("a/b/c", "a.b.c"),
        ("/a//b/", ".a..b."),
        ("/", "."),
        ("spBv1.0/G/NDATA/n 1", "spBv1%2E0.G.NDATA.n 1"),
        ("a/*/b", "a.%2A.b"),
        ("a/x*y", "a.x*y"),
        ("100%/x", "100%.x"),
        ("a/%2E", "a.%252E"),
        ("a/%252E", "a.%25252E"),
        ("a/%41", "a.%41"),
        ("a/A", "a.A"),
        ("a/%2Fb", "a./b"),
        ("$SYS/x", "$SYS.x"),
        ("ä/💡", "ä.💡"),
    ];
    for (mqtt, weida) in rows {
        assert_round_trip(&MQTT, mqtt, &WEIDA, weida);
    }
}

#[test]
fn unescaped_wildcard_segment_does_not_round_trip() {
    for (raw, encoded, mqtt) in [
        ("a.*", "a.%2A", "a/*"),
        ("#", "%23", "%23"),
        ("*.b", "%2A.b", "*/b"),
    ] {
        assert_eq!(WEIDA.name_to(&MQTT, raw).as_deref(), Ok(mqtt));
        assert_eq!(MQTT.name_to(&WEIDA, mqtt).as_deref(), Ok(encoded));
        assert!(!WEIDA.is_canonical(raw));
        assert!(WEIDA.is_canonical(encoded));
    }
    assert!(WEIDA.is_canonical("a.x*y") && WEIDA.is_canonical("a.b"));
}

/// Checks the mapping of `name` to each of three other syntaxes.
fn assert_mappings(source: &TopicSyntax, name: &str, others: [(&TopicSyntax, &str); 3]) {
    for (target, encoded) in others {
        if encoded == "bad_name" {
            let error = source.name_to(target, name).unwrap_err();
            assert_eq!(error.cause(), DropCause::BadName, "{name:?}");
        } else {
            assert_round_trip(source, name, target, encoded);
        }
    }
}

#[test]
fn amqp_routing_key_vectors() {
    let rows = [
        (
            "orders.eu.new",
            "orders.eu.new",
            "orders/eu/new",
            "orders.eu.new",
        ),
        ("", "", "bad_name", "%%"),
        ("a..b", "a..b", "a//b", "a.%%.b"),
        (".a.", ".a.", "/a/", "%%.a.%%"),
        ("a.*", "a.%2A", "a/*", "a.%2A"),
        ("a.#.b", "a.%23.b", "a/%23/b", "a.#.b"),
        ("a.%2E", "a.%2E", "a/.", "a.%2E"),
        ("a.%2A", "a.%252A", "a/%2A", "a.%252A"),
        ("a.%252E", "a.%252E", "a/%2E", "a.%252E"),
        ("orders/new", "orders/new", "orders%2Fnew", "orders/new"),
        ("a.x+y", "a.x+y", "a/x%2By", "a.x+y"),
        ("100%.a b", "100%.a b", "100%/a b", "100%.a%20b"),
        ("a.>", "a.>", "a/>", "a.%3E"),
        ("a.%%", "a.%%", "a/%%", "a.%25%"),
    ];
    for (amqp, weida, mqtt, nats) in rows {
        assert_mappings(&AMQP, amqp, [(&WEIDA, weida), (&MQTT, mqtt), (&NATS, nats)]);
    }
}

#[test]
fn nats_subject_vectors() {
    let rows = [
        ("a.b.c", "a.b.c", "a/b/c", "a.b.c"),
        ("a.b*c", "a.b*c", "a/b*c", "a.b*c"),
        ("a.%2E", "a.%2E", "a/.", "a.%2E"),
        ("a.%2A", "a.%2A", "a/*", "a.*"),
        ("a.%2Ax", "a.%2Ax", "a/%2Ax", "a.%2Ax"),
        ("a.%20b", "a. b", "a/ b", "a. b"),
        ("a.%%.b", "a..b", "a//b", "a..b"),
        ("%%", "", "bad_name", ""),
        ("a.%25%.b", "a.%%.b", "a/%%/b", "a.%%.b"),
        ("a.%2525%", "a.%25%", "a/%25%", "a.%25%"),
        ("a.#", "a.%23", "a/%23", "a.#"),
        ("a./x", "a./x", "a/%2Fx", "a./x"),
        ("a.%2e", "a.%2e", "a/%2e", "a.%2e"),
        ("a.%252E", "a.%252E", "a/%2E", "a.%252E"),
        ("a.%3E", "a.>", "a/>", "a.>"),
        ("a.%253E", "a.%3E", "a/%3E", "a.%3E"),
    ];
    for (nats, weida, mqtt, amqp) in rows {
        assert_mappings(&NATS, nats, [(&WEIDA, weida), (&MQTT, mqtt), (&AMQP, amqp)]);
    }
}

#[test]
fn zeromq_topic_vectors() {
    let rows = [
        (
            "ticks.EUR/USD",
            "ticks.EUR/USD",
            "ticks/EUR%2FUSD",
            "ticks.EUR/USD",
        ),
        ("ticks", "ticks", "ticks", "ticks"),
        ("", "", "bad_name", "%%"),
        ("ticks..x", "ticks..x", "ticks//x", "ticks.%%.x"),
        ("a.*", "a.%2A", "a/*", "a.%2A"),
        ("a.#", "a.%23", "a/%23", "a.#"),
        ("a.*b", "a.*b", "a/*b", "a.*b"),
        ("a.%2E", "a.%2E", "a/.", "a.%2E"),
        ("a.%2A", "a.%252A", "a/%2A", "a.%252A"),
        ("a b", "a b", "a b", "a%20b"),
    ];
    for (zmq, weida, mqtt, nats) in rows {
        assert_mappings(
            &ZEROMQ,
            zmq,
            [(&WEIDA, weida), (&MQTT, mqtt), (&NATS, nats)],
        );
    }
}

#[test]
fn lengths_are_bounded_on_both_sides() {
    let fits = "x".repeat(256);
    assert!(MQTT.name_to(&WEIDA, &fits).is_ok());
    // Escaping the dot adds two bytes.
    let long = format!("{}.", "x".repeat(255));
    let error = MQTT.name_to(&WEIDA, &long).unwrap_err();
    assert_eq!(
        error,
        NameError::TooLong {
            got_bytes: 258,
            max_bytes: 256
        }
    );
    assert_eq!(error.cause(), DropCause::NameTooLong);
    assert!(AMQP.name_to(&WEIDA, &"x".repeat(255)).is_ok());
    let error = WEIDA.name_to(&AMQP, &fits).unwrap_err();
    assert_eq!(
        error,
        NameError::TooLong {
            got_bytes: 256,
            max_bytes: 255
        }
    );
}

#[test]
fn names_with_reserved_bytes_are_rejected() {
    assert!(MQTT.name_to(&WEIDA, "a/b").is_ok());
    for bad in ["a/+", "a/b#", "a\0b", ""] {
        assert_eq!(
            MQTT.name_to(&WEIDA, bad).unwrap_err().cause(),
            DropCause::BadName,
            "{bad:?}"
        );
    }
    assert_eq!(
        NATS.name_to(&WEIDA, "a b"),
        Err(NameError::Reserved { byte: b' ' })
    );
}

#[test]
fn prefixes_become_filters() {
    let rows = [
        ("", "#", PostFilter::None),
        ("ticks.", "ticks.#", PostFilter::DropParent),
        ("ticks.E", "ticks.#", PostFilter::Refilter),
        ("tic", "#", PostFilter::Refilter),
        ("a.*.", "a.%2A.#", PostFilter::DropParent),
    ];
    for (prefix, filter, post_filter) in rows {
        let cover = ZEROMQ.prefix_cover(&WEIDA, prefix).unwrap();
        assert_eq!(
            (&*cover.filter, cover.post_filter),
            (filter, post_filter),
            "{prefix:?}"
        );
    }
    assert_eq!(
        WEIDA.prefix_cover(&ZEROMQ, "a."),
        Err(NameError::NoWildcard)
    );
}

#[test]
fn filter_mapping_vectors() {
    let rows: &[(&TopicSyntax, &str, &TopicSyntax, &str, PostFilter)] = &[
        (&MQTT, "+/temp", &WEIDA, "*.temp", PostFilter::None),
        (&MQTT, "plant/#", &WEIDA, "plant.#", PostFilter::None),
        (&MQTT, "#", &WEIDA, "#", PostFilter::None),
        (&MQTT, "a/*/b", &WEIDA, "a.%2A.b", PostFilter::None),
        (&MQTT, "v1.0/+", &WEIDA, "v1%2E0.*", PostFilter::None),
        // A weida name may contain `x*y`, but a filter may not, so the filter is widened.
        (&MQTT, "a/x*y/b", &WEIDA, "a.*.b", PostFilter::Refilter),
        (&NATS, "a.*", &WEIDA, "a.*", PostFilter::None),
        (&NATS, "a.>", &WEIDA, "a.#", PostFilter::DropParent),
        (&NATS, ">", &WEIDA, "#", PostFilter::DropParent),
        (&AMQP, "a.*.#", &WEIDA, "a.*.#", PostFilter::None),
        (&AMQP, "", &WEIDA, "*", PostFilter::Refilter),
        (&AMQP, "", &NATS, "%%", PostFilter::None),
        // NATS encodes the empty name as `%%`. An empty weida filter would match every name.
        (&NATS, "%%", &WEIDA, "*", PostFilter::Refilter),
        (&NATS, "%%", &AMQP, "", PostFilter::None),
        (&WEIDA, "", &MQTT, "#", PostFilter::None),
        (&WEIDA, "a.*.b", &MQTT, "a/+/b", PostFilter::None),
        (&WEIDA, "a.%2A", &MQTT, "a/*", PostFilter::None),
        (&WEIDA, "a.+", &MQTT, "a/%2B", PostFilter::None),
        // The target's names may contain a lone `*` or `#`, but its filters would treat them as
        // wildcards.
        (&WEIDA, "a.%2A.b", &AMQP, "a.*.b", PostFilter::Refilter),
        (&WEIDA, "a.%23", &AMQP, "a.*", PostFilter::Refilter),
        (&WEIDA, "x.a.#", &NATS, "x.>", PostFilter::Refilter),
        (&WEIDA, "a.#", &NATS, ">", PostFilter::Refilter),
        (&WEIDA, "#", &NATS, ">", PostFilter::None),
    ];
    for (source, filter, target, expected, post_filter) in rows {
        let cover = source.cover(target, filter).unwrap();
        assert_eq!(
            (&*cover.filter, cover.post_filter),
            (*expected, *post_filter),
            "{filter:?}"
        );
        assert_eq!(source.filter_to(target, filter).as_deref(), Ok(*expected));
    }
}

#[test]
fn unmappable_filters_are_rejected() {
    assert!(AMQP.filter_to(&WEIDA, "a.#").is_ok());
    assert_eq!(
        AMQP.filter_to(&WEIDA, "a.#.b"),
        Err(NameError::MultiLevelNotLast)
    );
    assert_eq!(
        MQTT.filter_to(&WEIDA, "a/b+"),
        Err(NameError::Reserved { byte: b'+' })
    );
    assert_eq!(MQTT.filter_to(&WEIDA, ""), Err(NameError::Empty));
    assert_eq!(
        WEIDA.filter_to(&MQTT, "a.x*"),
        Err(NameError::WildcardInSegment)
    );
    assert_eq!(WEIDA.filter_to(&ZEROMQ, "a.*"), Err(NameError::NoWildcard));
    let error = MQTT.filter_to(&WEIDA, &"x/".repeat(200)).unwrap_err();
    assert_eq!(
        error,
        NameError::TooLong {
            got_bytes: 400,
            max_bytes: 256
        }
    );
}

/// The examples of `docs/internals/wire-protocol.md#topics-and-filters`.
#[test]
fn weida_filters_match_as_specified() {
    let rows: &[(&str, &[&str], &[&str])] = &[
        ("px.*", &["px.eur", "px.", "px.*"], &["px", "px.eur.x"]),
        ("px.#", &["px", "px.", "px.eur", "px.a.b"], &["pxx"]),
        ("px.", &["px."], &["px.eur", "px"]),
        ("a.b", &["a.b"], &["a.b.", "a.b.c", "A.b"]),
        ("*.#", &["", "a", "a.b"], &[]),
        ("*", &["", "a"], &["a.b"]),
        ("a.*.c", &["a.b.c", "a..c"], &["a.c"]),
        ("", &["", "a", "a.b"], &[]),
        ("#", &["", "a", "a.b"], &[]),
    ];
    for (filter, hits, misses) in rows {
        for name in *hits {
            assert!(WEIDA.matches(filter, name), "{filter:?} {name:?}");
        }
        for name in *misses {
            assert!(!WEIDA.matches(filter, name), "{filter:?} {name:?}");
        }
    }
    assert!(NATS.matches("a.>", "a.b") && !NATS.matches("a.>", "a"));
}

/// Generates text that consists mostly of escapes, separators and wildcards.
fn tricky_text(separator: char) -> impl Strategy<Value = String> {
    let fragments: Vec<String> = [
        "%", "2", "5", "25", "%25", "2E", "2F", "2A", "23", "3E", "20", "00", "2B", "2e", "%2E",
        "%252E", "%2A", "*", "#", "+", ">", "/", " ", "\0", "\x7f", "%%", "a", "é", "💡", "$",
    ]
    .iter()
    .map(|fragment| (*fragment).to_owned())
    .chain([separator.to_string(), separator.to_string()])
    .collect();
    let parts = prop::collection::vec(prop::sample::select(fragments), 0..9);
    prop_oneof![
        4 => parts.prop_map(|parts| parts.concat()),
        1 => any::<String>(),
    ]
}

/// Generates a segment without unescaped reserved bytes.
fn segment_of(syntax: &'static TopicSyntax) -> impl Strategy<Value = String> {
    tricky_text('.').prop_map(move |text| {
        text.chars()
            .filter(|char| !syntax.is_reserved_char(*char))
            .collect()
    })
}

impl TopicSyntax {
    fn is_reserved_char(&self, char: char) -> bool {
        u8::try_from(char).is_ok_and(|byte| self.is_reserved(byte))
    }

    fn encoded(&self, segment: &str) -> String {
        let mut out = String::new();
        self.encode(segment, &mut out);
        out
    }

    fn decoded(&self, segment: &str) -> String {
        let mut out = String::new();
        self.decode(segment, &mut out);
        out
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        // `PROPTEST_CASES` overrides this.
        cases: 1000,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// `decode(encode(x)) == x` in every syntax, and the encoded form has no unescaped reserved
    /// byte.
    #[test]
    fn decode_inverts_encode(text in tricky_text('.')) {
        for syntax in SYNTAXES {
            let encoded = syntax.encoded(&text);
            prop_assert_eq!(syntax.decoded(&encoded), &*text, "{:?} as {}", syntax, encoded);
            prop_assert!(syntax.is_canonical(&encoded));
            prop_assert!(!encoded.contains(syntax.separator()));
        }
    }

    /// `encode(decode(y)) == y` for every segment in encoded form.
    #[test]
    fn encode_inverts_decode(at in 0..SYNTAXES.len(), text in tricky_text('.')) {
        let syntax = SYNTAXES[at];
        let segment: String = text.chars().filter(|char| !syntax.is_reserved_char(*char)).collect();
        if syntax.is_canonical(&segment) {
            prop_assert_eq!(syntax.encoded(&syntax.decoded(&segment)), segment);
        }
    }

    #[test]
    fn names_round_trip_between_syntaxes(
        (from, to) in (0..SYNTAXES.len(), 0..SYNTAXES.len()),
        parts in prop::collection::vec(tricky_text('.'), 1..5),
    ) {
        let source = SYNTAXES[from].unbounded();
        let target = SYNTAXES[to].unbounded();
        let name = parts.iter().map(|part| source.encoded(part)).collect::<Vec<_>>()
            .join(&source.separator().to_string());
        if let Ok(mapped) = source.name_to(&target, &name) {
            prop_assert_eq!(target.name_to(&source, &mapped), Ok(name), "{}", mapped);
            prop_assert_eq!(target.split(&mapped).count(), parts.len());
        } else {
            prop_assert!(name.is_empty() || parts == [""]);
        }
    }

    /// The mapped filter matches the mapped name whenever the original filter matches the original
    /// name, and otherwise only as its post-filter predicts.
    #[test]
    fn mapped_filters_match_mapped_names(
        (from, to) in (0..SYNTAXES.len(), 0..SYNTAXES.len()),
        filter in prop::collection::vec(prop_oneof![
            Just(None), segment_of(&MQTT).prop_map(Some), "[ab*]{0,2}".prop_map(Some)], 1..4),
        ends_in_rest in any::<bool>(),
        name in prop::collection::vec("[ab*]{0,2}", 1..5),
        name_follows_filter in any::<bool>(),
    ) {
        let source = SYNTAXES[from].unbounded();
        let target = SYNTAXES[to].unbounded();
        let (Some(one), Some(rest)) = (source.single_level, source.multi_level) else {
            return Ok(());
        };
        let separator = source.separator().to_string();
        let mut levels: Vec<_> = filter.iter().map(|level| match level {
            None => one.to_owned(),
            Some(text) => source.encoded(text),
        }).collect();
        let followed = levels.iter().map(|level| if level == one { "q" } else { level });
        let name = if name_follows_filter {
            followed.collect::<Vec<_>>().join(&separator)
        } else {
            name.iter().map(|part| source.encoded(part)).collect::<Vec<_>>().join(&separator)
        };
        if ends_in_rest {
            levels.push(rest.to_owned());
        }
        let filter = levels.join(&separator);
        let mapped = (source.cover(&target, &filter), source.name_to(&target, &name));
        let (Ok(cover), Ok(mapped)) = mapped else {
            return Ok(());
        };
        let source_matches = source.matches(&filter, &name);
        let target_matches = target.matches(&cover.filter, &mapped);
        let case = format!("{filter} {name} -> {} {mapped}", cover.filter);
        match cover.post_filter {
            PostFilter::None => prop_assert_eq!(source_matches, target_matches, "{}", case),
            PostFilter::DropParent | PostFilter::Refilter => {
                prop_assert!(!source_matches || target_matches, "{}", case);
            }
        }
        if cover.post_filter == PostFilter::DropParent && target_matches && !source_matches {
            // The only extra match is the parent: the filter without its multi-level wildcard.
            let parent: Vec<_> = levels[..levels.len() - 1].to_vec();
            prop_assert!(!parent.is_empty() && source.matches(&parent.join(&separator), &name));
        }
    }

    #[test]
    fn arbitrary_text_never_panics(text in tricky_text('/'), filter in tricky_text('.')) {
        for source in SYNTAXES {
            let _: bool = source.matches(&filter, &text);
            for target in SYNTAXES {
                let _: Result<String, NameError> = source.name_to(target, &text);
                let _: Result<MappedFilter, NameError> = source.cover(target, &filter);
                let _: Result<MappedFilter, NameError> = source.prefix_cover(target, &text);
            }
            if let Ok(template) = Template::parse(&text, source) {
                let captures = Captures::new(&MQTT, &filter, &text);
                let _: Result<String, NameError> = template.render(&captures);
            }
        }
    }
}

fn render(
    template: &str,
    to: &TopicSyntax,
    from: &TopicSyntax,
    filter: &str,
    name: &str,
) -> Result<String, NameError> {
    let template = Template::parse(template, to).unwrap();
    template.check_source(from, filter).unwrap();
    assert!(from.matches(filter, name));
    template.render(&Captures::new(from, filter, name))
}

#[test]
fn templates_render() {
    let rows = [
        ("{topic}", "plant/#", "plant/7.1/t", "plant.7%2E1.t"),
        ("{rest}", "plant/#", "plant/7/t", "7.t"),
        ("x.{rest}", "plant/#", "plant", "x"),
        ("x.{rest}", "plant/#", "plant/", "x."),
        ("x.{rest}.y", "#", "a/b", "x.a.b.y"),
        ("site.{2}.{1}", "+/+/t", "a/b/t", "site.b.a"),
        ("dev-{1}", "+", "7.1", "dev-7%2E1"),
        ("{1}{1}", "+", "a", "aa"),
        ("fix.v1%2E0", "+", "a", "fix.v1%2E0"),
        ("{{{1}}}", "+", "a", "{a}"),
        ("{1}", "+", "*", "%2A"),
        ("a{1}", "+", "*", "a*"),
    ];
    for (template, filter, name, expected) in rows {
        assert_eq!(
            render(template, &WEIDA, &MQTT, filter, name).as_deref(),
            Ok(expected),
            "{template}"
        );
    }
}

#[test]
fn placeholder_values_are_escaped() {
    let mut headers = crate::Headers::new();
    headers.push("site", "a.b/c").unwrap();
    headers.push("star", "#").unwrap();
    let captures = Captures::new(&WEIDA, "#", "x")
        .headers(&headers)
        .user(Some("ann/+"));
    let render = |template: &str| Template::parse(template, &MQTT).unwrap().render(&captures);
    assert_eq!(render("p/{meta.site}").as_deref(), Ok("p/a.b%2Fc"));
    assert_eq!(render("p/{meta.star}").as_deref(), Ok("p/%23"));
    assert_eq!(render("p/{user}").as_deref(), Ok("p/ann%2F%2B"));
    assert_eq!(
        render("p/{peer}"),
        Err(NameError::Missing {
            placeholder: "peer"
        })
    );
    assert_eq!(
        render("p/{meta.none}"),
        Err(NameError::Missing {
            placeholder: "meta"
        })
    );
    assert_eq!(
        NameError::Missing {
            placeholder: "meta"
        }
        .cause(),
        DropCause::BadName
    );
}

#[test]
fn template_that_renders_no_segment_is_an_error() {
    assert_eq!(
        render("{rest}", &WEIDA, &MQTT, "plant/#", "plant"),
        Err(NameError::Empty)
    );
    assert_eq!(
        render("{rest}", &MQTT, &WEIDA, "plant.#", "plant."),
        Err(NameError::Empty)
    );
    assert_eq!(
        render("{topic}", &MQTT, &WEIDA, "#", ""),
        Err(NameError::Empty)
    );
    assert_eq!(render("{topic}", &WEIDA, &AMQP, "#", "").as_deref(), Ok(""));
}

#[test]
fn invalid_templates_are_rejected() {
    let error = |text: &str| Template::parse(text, &MQTT).unwrap_err().to_string();
    assert!(Template::parse("a/b", &MQTT).unwrap().is_static());
    assert_eq!(error("a/{1"), "unmatched brace at byte 2");
    assert_eq!(error("a}b"), "unmatched brace at byte 1");
    for word in ["", "0", "01", "+1", "x", "meta.", "99999999999999999999999"] {
        assert_eq!(
            error(&format!("a/{{{word}}}")),
            format!("unknown placeholder {{{word}}}")
        );
    }
    assert_eq!(
        error("a/x{rest}"),
        "{rest} can expand to several segments, so it cannot share a segment with other text"
    );
    assert_eq!(
        error("{topic}x/b"),
        "{topic} can expand to several segments, so it cannot share a segment with other text"
    );
    assert_eq!(
        error("a/+/b"),
        r##"segment "+" contains a wildcard or a character that is not allowed in a name"##
    );
    assert_eq!(
        error("a/b#"),
        r##"segment "b#" contains a wildcard or a character that is not allowed in a name"##
    );
    assert_eq!(error(""), "the template does not produce a valid name");
    assert_eq!(
        error(&"a/".repeat(64)),
        "the template has more than 64 segments"
    );
    let error = Template::parse("a.*", &WEIDA).unwrap_err();
    assert!(matches!(error, TemplateError::Literal { segment } if segment == "*"));
    let long = Template::parse(&"x".repeat(257), &WEIDA).unwrap_err();
    assert_eq!(
        long,
        TemplateError::Name(NameError::TooLong {
            got_bytes: 257,
            max_bytes: 256
        })
    );
}

#[test]
fn placeholders_are_checked_against_the_source_filter() {
    let check = |template: &str, filter: &str| {
        Template::parse(template, &WEIDA)
            .unwrap()
            .check_source(&MQTT, filter)
    };
    assert_eq!(check("{2}", "a/+/+"), Ok(()));
    assert_eq!(
        check("{3}", "a/+/+"),
        Err(TemplateError::NoSuchCapture {
            index: 3,
            wildcards: 2
        })
    );
    assert_eq!(check("{rest}", "a/#"), Ok(()));
    assert_eq!(check("{rest}", "a/+"), Err(TemplateError::NoRest));
    assert_eq!(check("{topic}", "a/b"), Ok(()));
}

#[test]
fn template_reports_its_placeholders() {
    assert!(Template::parse("{topic}", &WEIDA).unwrap().is_identity());
    assert_eq!(
        Template::parse("{topic}", &WEIDA).unwrap(),
        Template::identity(&WEIDA)
    );
    assert!(!Template::parse("x.{topic}", &WEIDA).unwrap().is_identity());
    let template = Template::parse("{1}.{user}.{rest}", &WEIDA).unwrap();
    assert!(template.uses_user());
    assert!(!template.is_static());
    assert_eq!(template.to_string(), "{1}.{user}.{rest}");
}

#[test]
fn levels_come_from_a_value_but_cannot_be_special() {
    for (syntax, template, value, expected) in [
        (
            &MQTT,
            "a/{levels(json)}/z",
            "b/c+/d.e",
            Some("a/b/c%2B/d.e/z"),
        ),
        (&NATS, "a.{levels(json)}", "b/c.d", Some("a.b.c%2Ed")),
        (&MQTT, "a/{levels(json)}", "b/+", None),
        (&MQTT, "a/{levels(json)}", "#", None),
        (&AMQP, "a.{levels(json)}", "*/b", None),
        (&NATS, "a.{levels(json)}", "b/>", None),
        (&NATS, "a.{levels(json)}", "b//c", None),
        (&MQTT, "a/{levels(json)}", "../b", None),
        (&MQTT, "a/{levels(json)}", "", None),
    ] {
        let mut values = crate::Headers::new();
        values.push("json", value).unwrap();
        let captures = Captures::new(&MQTT, "#", "t").values(&values);
        let name = Template::parse(template, syntax).unwrap().render(&captures);
        let expected = expected.map(str::to_owned).ok_or(NameError::InvalidLevel);
        assert_eq!(name, expected, "{value}");
    }
    assert!(Template::parse("a{levels(json)}", &MQTT).is_err());
}

#[test]
fn text_template_has_no_levels_and_escapes_nothing() {
    let template = Template::parse("%2F/{1}: {topic}, {rest}", &TEXT).unwrap();
    let text = template.render(&Captures::new(&NATS, "*.>", "a%2Eb.c/d.e"));
    assert_eq!(text.unwrap(), "%2F/a.b: a%2Eb.c/d.e, c/d.e");
    assert_eq!(
        template.check_source(&NATS, "*"),
        Err(TemplateError::NoRest)
    );
    assert!(Template::parse("{levels(json)}", &TEXT).is_err());
}
