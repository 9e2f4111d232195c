//! Parses the templates of a route.

use weida_engine::adapter::{SinkCaps, SourceCaps, TextTemplate};
use weida_engine::config::{Diagnostics, Location};
use weida_engine::message::fields::all_names;
use weida_engine::message::names::TEXT;
use weida_engine::{Template, TopicMapping, TopicSyntax, WEIDA, report};

use super::guarantee::RouteDraft;

/// The templates of a route.
pub(super) struct Templates {
    /// The destination's name, followed by its other texts.
    pub(super) destination: Vec<(Template, Location)>,
    pub(super) ordering_key: Option<Template>,
    /// See [`RouteConfig::series`](super::RouteConfig::series).
    pub(super) series: Vec<Template>,
    /// See [`RouteConfig::query_values`](super::RouteConfig::query_values).
    pub(super) query_values: Vec<Template>,
}

impl Templates {
    /// Returns `None` if a template of the destination is invalid.
    pub(super) fn parse(draft: &RouteDraft, out: &mut Diagnostics) -> Option<Self> {
        let RouteDraft {
            section,
            options,
            source,
            sink,
            ..
        } = draft;
        if options.topic_mapping != TopicMapping::default()
            && (source.topics.syntax.separator() == '/') == (sink.syntax.separator() == '/')
        {
            report!(out, error "E031" at section.key("topic_mapping"),
                "`topic_mapping` applies only if exactly one end separates topic levels with `/`";
                help: "remove it");
        }
        let mut template =
            |text: &str, syntax, location| parse_template(text, syntax, source, location, out);
        let ordering_key = options.ordering_key.as_ref();
        let ordering_key =
            ordering_key.and_then(|text| template(text, &WEIDA, section.value("ordering_key")));
        let text = sink.template.as_deref().unwrap_or("{topic}");
        let location = draft.to.section.value(sink.template_key);
        let topic = template(text, sink.syntax, location.clone())?;
        let topic = topic.keep_trailing_slash(source.origin.senders.http.is_some());
        let mut templates = Self {
            destination: vec![(topic, location)],
            ordering_key,
            series: Vec::new(),
            query_values: Vec::new(),
        };
        for text in &sink.text_templates {
            let location = draft.to.section.value(text.key);
            let parsed = template(&text.text, &TEXT, location.clone())?;
            if text.names_series {
                templates.series.push(parsed.clone());
            } else if text.key == sink.template_key && templates.ordering_key.is_none() {
                // A query may also carry readings, so an explicit key overrides it.
                templates.query_values.push(parsed.clone());
            }
            templates.destination.push((parsed, location));
        }
        Some(templates)
    }

    /// Returns the template of the destination's name.
    pub(super) fn topic(&self) -> &Template {
        &self.destination[0].0
    }

    pub(super) fn of_destination(&self) -> impl Iterator<Item = &Template> {
        self.destination.iter().map(|(template, _)| template)
    }

    /// Returns the templates of the destination and the ordering key, with their locations.
    pub(super) fn all(&self, draft: &RouteDraft) -> impl Iterator<Item = (&Template, Location)> {
        let destination = self.destination.iter();
        let key = self.ordering_key.as_ref();
        let key = key.map(|key| (key, draft.section.value("ordering_key")));
        destination
            .map(|(template, location)| (template, location.clone()))
            .chain(key)
    }

    /// Reports the placeholders for a sender that the route's messages do not name.
    pub(super) fn check_senders(&self, draft: &RouteDraft, out: &mut Diagnostics) {
        let senders = &draft.source.origin.senders;
        for (template, location) in self.all(draft) {
            let text = template.as_str();
            if template.uses_user() && !senders.has_user_names {
                report!(out, error "E036" at location,
                    "cannot use the template {text:?}: messages from this source carry no user name";
                    help: "remove `{{user}}`; it needs a listener at which clients log in");
            } else if template.uses_peer() && !senders.has_peer_names {
                report!(out, error "E036" at location,
                    "cannot use the template {text:?}: messages from this source come from no \
                     weida peer";
                    help: "remove `{{peer}}`; it needs a source with `weida`");
            }
        }
    }
}

/// Reports the headers that a route adds although its destination gets none, and nothing reads them.
pub(super) fn check_unsent_headers(draft: &RouteDraft, out: &mut Diagnostics) {
    let RouteDraft {
        section, options, ..
    } = draft;
    let Some(reason) = draft.sink.names_senders.reason() else {
        return;
    };
    if options.add_client_headers == Some(true) {
        report!(out, error "E031" at section.key("add_client_headers"),
            "`add_client_headers` has no effect at this destination: {reason}";
            help: "remove it, and put `{{user}}` into the topic or `principal` into a \
                   `transform`");
    }
    let to = draft.to.section.to_json().to_string().to_ascii_lowercase();
    let set = options.headers.set.keys().map(|name| ("headers.set", name));
    let compute = options.headers.compute.keys();
    for (key, name) in set.chain(compute.map(|name| ("headers.compute", name))) {
        // The gateway itself obeys fields such as the expiry, and a key of `to` may name a header.
        let lower = name.to_ascii_lowercase();
        let is_used = all_names().any(|field| field == lower)
            || to.contains(&format!("meta.{lower}"))
            || to.contains(&format!("header\":\"{lower}\""));
        if !is_used {
            report!(out, warning "W015" at section.key(key).without_excerpt(),
                "the header {name:?} has no effect: this destination gets no headers of a message";
                help: "remove it, or put its value into the payload with `transform`; a batch \
                       takes fixed headers from its broker's table");
        }
    }
}

/// Suggests a fix for a template: replaces double braces with single ones and, if necessary, uses
/// the level separator of `syntax`. Returns `None` unless the result is a different, valid
/// template.
fn correct_template(text: &str, syntax: &TopicSyntax) -> Option<String> {
    let single = text.replace("{{ ", "{{").replace(" }}", "}}");
    let single = single.replace("{{", "{").replace("}}", "}");
    let separate = |part: &str| {
        let (literal, placeholder) = part.split_at(part.find('{').unwrap_or(part.len()));
        literal.replace(['/', '.'], &syntax.separator().to_string()) + placeholder
    };
    let separated: String = single.split_inclusive('}').map(separate).collect();
    let parses = |candidate: &String| Template::parse(candidate, syntax).is_ok();
    let corrected = [single, separated].into_iter().find(parses)?;
    (corrected != text && !corrected.contains("{{")).then_some(corrected)
}

/// Replaces the single-level wildcards in `text` with `{1}`, `{2}` and so on, and the multi-level
/// ones with `{rest}`. The first of `syntaxes` gives the separator, and both give wildcards.
pub(super) fn replace_wildcards(text: &str, syntaxes: [&TopicSyntax; 2]) -> String {
    let mut count = 0;
    let levels = syntaxes[0].split(text).map(|level| {
        let is_wildcard = |kind: usize| {
            let mut wildcards = syntaxes.iter().map(|syntax| syntax.wildcards()[kind]);
            wildcards.any(|wildcard| wildcard == Some(level))
        };
        if is_wildcard(0) {
            count += 1;
            format!("{{{count}}}")
        } else if is_wildcard(1) {
            "{rest}".to_owned()
        } else {
            level.to_owned()
        }
    });
    Vec::from_iter(levels).join(&syntaxes[0].separator().to_string())
}

/// Returns the templates that `text` may stand for if it has wildcards, the most likely first.
fn wildcard_corrections(text: &str, syntaxes: [&TopicSyntax; 2]) -> Vec<String> {
    let replaced = replace_wildcards(text, syntaxes);
    if replaced == text {
        return Vec::new();
    }
    if !text.contains(syntaxes[0].separator()) {
        return vec!["{topic}".to_owned()];
    }
    let mut corrections = vec![replaced.clone()];
    // The source's filter may have another kind of wildcard, or none.
    if replaced.matches('{').count() == 1 {
        let with = |other| replaced.replace("{1}", "{rest}").replace("{rest}", other);
        corrections.extend(["{rest}", "{1}", "{topic}"].map(with));
    }
    corrections
}

/// Parses a template, and checks that the filters of the source fit its placeholders.
fn parse_template(
    text: &str,
    syntax: &TopicSyntax,
    source: &SourceCaps,
    location: Location,
    out: &mut Diagnostics,
) -> Option<Template> {
    let find_filter_mismatch = |template: &Template| {
        let check = |filter: &String| template.check_source(source.topics.syntax, filter).err();
        if source.topics.filters.is_empty() {
            check(&String::new())
        } else {
            source.topics.filters.iter().find_map(check)
        }
    };
    let without_wildcards = wildcard_corrections(text, [syntax, source.topics.syntax]);
    let fits = |text: &&String| {
        Template::parse(text, syntax).is_ok_and(|parsed| find_filter_mismatch(&parsed).is_none())
    };
    let wildcard_help = without_wildcards.iter().find(fits);
    let wildcard_help = wildcard_help
        .map(|text| format!("write {text:?}; a destination has placeholders instead of wildcards"));
    let correction = correct_template(text, syntax).map(|text| format!("write {text:?}"));
    let (problem, help) = match Template::parse(text, syntax) {
        _ if text.is_empty() => (
            "it is empty".to_owned(),
            "remove the key to keep the source's topic",
        ),
        Err(error) if !without_wildcards.is_empty() => (
            error.to_string(),
            wildcard_help.as_deref().unwrap_or(
                "a destination has no wildcards; use `{1}` or `{rest}` for the levels that a \
                 wildcard of the source matched, or `{topic}` for the whole topic",
            ),
        ),
        Err(error) => (
            error.to_string(),
            correction.as_deref().unwrap_or(
                "use only the placeholders `{topic}`, `{1}`, `{rest}`, `{user}`, `{peer}`, \
                 `{meta.NAME}` and expressions such as `{json.id}`",
            ),
        ),
        Ok(template) => match find_filter_mismatch(&template) {
            None => {
                if let Some(help) = &correction
                    && text.contains("{{")
                {
                    report!(out, warning "W022" at location,
                        "double braces are literal text, not a placeholder"; help: "{help}");
                }
                return Some(template);
            }
            Some(error) => (
                error.to_string(),
                "use `{topic}` for the whole topic; `{1}` needs a single-level wildcard in every \
                 source filter, and `{rest}` a final multi-level one",
            ),
        },
    };
    let message = format!("cannot use the template {text:?}: {problem}");
    out.error("E036", location, message, help);
    None
}

/// Returns whether one of the other templates of `sink` reads the reading of a summary, as its name
/// does.
pub(super) fn reads_reading(sink: &SinkCaps, template: &TextTemplate) -> bool {
    template.names_series || template.key == sink.template_key
}
