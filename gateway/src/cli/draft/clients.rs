//! Builds the commands with which a protocol's standard client tools send a test message through a
//! route.

use std::path::Path;

use weida_engine::TopicSyntax;
use weida_engine::adapter::RouteSpec;
use weida_engine::adapter::setup::{ClientTarget, EndSetup, Field, shell_word};

use super::{Broker, ConfigDraft, Password, Route, RouteEndpoint};

/// The commands that test one route, each with the broker that it connects to.
#[derive(Debug)]
pub(in crate::cli) struct TestCommands<'a> {
    pub(in crate::cli) subscribe: Option<(&'a Broker, String)>,
    pub(in crate::cli) publish: Option<(&'a Broker, String)>,
}

impl<'a> TestCommands<'a> {
    /// Creates the commands for `route`. `password` returns the shell word for a broker's password.
    pub(in crate::cli) fn new(
        draft: &'a ConfigDraft,
        route: &Route,
        spec: &RouteSpec,
        password: impl Fn(&Broker) -> String,
    ) -> Self {
        let source = spec.source.topics.syntax;
        let sink = spec.sink.syntax;
        let filter = route.from.selection.get(Field::Topic);
        let topic = example_topic(source, filter.unwrap_or_default());
        let everything = || sink.wildcards()[1].unwrap_or_default().to_owned();
        let subscription = match (route.to.selection.get(Field::Topic), filter) {
            (Some(fixed), _) if !fixed.contains('{') => fixed.to_owned(),
            (None, Some(filter)) => match source.filter_to(sink, filter) {
                // A filter without an exact equivalent is widened, possibly to everything.
                Ok(same) if same != everything() || source.wildcards()[1] == Some(filter) => same,
                _ => source
                    .name_to(sink, &topic)
                    .unwrap_or_else(|_| everything()),
            },
            _ => everything(),
        };
        let command = |end: &RouteEndpoint, setup: fn(&Broker) -> &EndSetup, topic: &str| {
            let broker = draft.broker(end.broker.as_deref()?)?;
            let user = broker.user.as_deref().map(shell_word);
            let password = password(broker);
            let target = ClientTarget {
                host: &broker.url.server.host,
                port: broker.url.server.port,
                tls: broker.url.scheme.tls,
                url: &broker.url.to_string(),
                login: user.as_deref().map(|user| (user, &*password)),
                selection: &end.selection,
                topic,
            };
            Some((broker, (setup(broker).client)(&target)?))
        };
        Self {
            subscribe: command(&route.to, |broker| &broker.setup().sink, &subscription),
            publish: command(&route.from, |broker| &broker.setup().source, &topic),
        }
    }
}

/// Returns a shell word that expands to the broker's password. `folder` is the folder of the
/// configuration file.
pub(in crate::cli) fn password_word(broker: &Broker, folder: &Path) -> String {
    match &broker.password {
        Some(Password::File(file)) => {
            format!(
                "\"$(cat {})\"",
                shell_word(&folder.join(file).to_string_lossy())
            )
        }
        Some(Password::Variable(name)) => format!("\"${name}\""),
        None => shell_word(""),
    }
}

/// Returns a topic that `filter` matches.
fn example_topic(syntax: &TopicSyntax, filter: &str) -> String {
    let [one, rest] = syntax.wildcards();
    let example = |level| match Some(level) {
        wildcard if wildcard == one => "7",
        wildcard if wildcard == rest => "temp",
        _ => level,
    };
    let levels = if filter.is_empty() || Some(filter) == rest {
        vec!["plant", "7", "temp"]
    } else {
        syntax.split(filter).map(example).collect()
    };
    levels.join(&syntax.separator().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_topic_matches_its_filter() {
        let syntax = TopicSyntax::new('/').single_level("+").multi_level("#");
        for filter in ["#", "plant/#", "plant/+/set", "plant/7"] {
            let topic = example_topic(&syntax, filter);
            assert!(
                syntax.matches(filter, &topic) && !topic.contains(['+', '#']),
                "{topic}"
            );
        }
    }
}
