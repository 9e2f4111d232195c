//! Adapts printed advice to the way in which this process was started.
//!
//! Advice is written in many crates, none of which knows the configuration file. It has a command
//! in backticks, as in `` `weida-gateway routes list` ``, and is passed through [`complete`] or
//! [`remedy`]. Advice that is about another gateway leaves out the program's name, so that its
//! command does not get this gateway's options.
//!
//! Only remedies and help texts are completed, and each value in their commands is a [`word`]. An
//! error or a log field can quote a client or a server, whose text must not become a command that
//! is ready to paste. A message that names a command builds it with [`command`].

use std::borrow::Cow;
use std::path::Path;

use parking_lot::RwLock;
use weida_engine::adapter::setup::shell_word;
use weida_engine::message::untrusted::is_printable;

const PROGRAM: &str = "weida-gateway";
const QUOTED_START: &str = "`weida-gateway ";
const CONFIG_OPTION: &str = " --config ";

/// The commands that have no `--url`.
const LOCAL_COMMANDS: [&str; 8] = [
    "check",
    "cluster import",
    "cluster recover",
    "identity",
    "init",
    "passwd",
    "run",
    "store",
];

/// The keys that `bridge` can set, with what its user knows them as. The first match wins.
const BRIDGE_TERMS: [(&str, &str); 12] = [
    ("`bind`", "`--admin` or `--weida`"),
    ("`data_dir`", "`--data-dir`"),
    ("`from.topic`", "`--topic`"),
    ("`gateway.data_dir`", "`--data-dir`"),
    ("`password_env`", "the password"),
    ("`tls.ca_file`", "`--ca-file`"),
    ("`subject` in `to`", "`--to-topic`"),
    ("`topic` in `to`", "`--to-topic`"),
    ("`to`", "the destination"),
    ("`to.topic`", "`--to-topic`"),
    ("`url`", "the URL"),
    ("`username`", "the user name"),
];
/// The names of keys that remedies use for a setting of a server.
const SERVER_SETTINGS: [&str; 3] = ["bucket", "channel_max", "max_subscriptions"];
const USE_A_FILE: &str =
    "For more settings, add `--print` to the bridge's command, and run the file that it prints.";

static CURRENT: RwLock<Invocation> = RwLock::new(Invocation::PLAIN);

/// The arguments with which a user reaches a gateway.
#[derive(Debug)]
pub(crate) struct Invocation {
    /// The value of `--config`, quoted for a shell. `None` if commands find the file by themselves.
    config: Option<String>,
    /// `--url` and the other connection options, quoted for a shell.
    pub(crate) connection: Option<String>,
    /// Whether commands need `sudo`.
    pub(crate) needs_sudo: bool,
    /// Under `bridge`, the dotted paths of all keys of a configuration file.
    pub(crate) bridge_keys: Option<Vec<String>>,
}

/// Changes how this process prints advice.
pub(crate) fn configure(change: impl FnOnce(&mut Invocation)) {
    change(&mut CURRENT.write());
}

/// Returns the command line that runs `arguments` for this process's gateway.
pub(crate) fn command(arguments: &str) -> String {
    CURRENT.read().command(arguments)
}

/// Returns `sudo` and a space if the user needs that for the service, or else nothing.
pub(crate) fn sudo_prefix() -> &'static str {
    CURRENT.read().sudo_prefix()
}

/// Quotes a value for a command. The result has nothing that could end the command's backticks, or
/// be taken for its `--config`.
pub(crate) fn word(value: &str) -> String {
    let is_safe = |symbol| symbol != '`' && is_printable(symbol);
    if value.chars().all(is_safe) && !value.contains(CONFIG_OPTION) {
        return shell_word(value);
    }
    let escape = |byte: u8| match byte {
        b'/' | b'.' | b'-' | b'_' => char::from(byte).to_string(),
        _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    format!("$'{}'", String::from_iter(value.bytes().map(escape)))
}

/// Under `bridge`, replaces each unambiguous key of a configuration file in a message with its
/// flag, or points to `--print`.
pub(crate) fn explain(text: &str) -> Cow<'_, str> {
    CURRENT.read().explain(text.into())
}

/// Like [`explain`], and adds the options of this process's gateway to each command. `text` must be
/// the gateway's own advice.
pub(crate) fn complete(text: &str) -> Cow<'_, str> {
    CURRENT.read().complete(text)
}

/// Like [`complete`]. Under `bridge`, it also removes the advice that needs a file.
pub(crate) fn remedy(text: &str) -> String {
    CURRENT.read().remedy(text)
}

/// Returns whether `text` starts with a command in backticks.
pub(crate) fn is_command(text: &str) -> bool {
    text.starts_with(QUOTED_START) || text.starts_with("`sudo ")
}

impl Invocation {
    pub(crate) const PLAIN: Self = Self {
        config: None,
        connection: None,
        needs_sudo: false,
        bridge_keys: None,
    };

    pub(crate) fn set_config(&mut self, file: Option<&Path>) {
        self.config = file.map(|file| word(&file.to_string_lossy()));
    }

    pub(crate) fn command(&self, arguments: &str) -> String {
        let is_local = LOCAL_COMMANDS
            .iter()
            .any(|name| arguments.starts_with(name));
        // A command from the admin API has the path by which the gateway knows its file.
        let (bare, _) = arguments
            .split_once(CONFIG_OPTION)
            .unwrap_or((arguments, ""));
        let sudo = self.sudo_prefix();
        match (&self.connection, &self.config) {
            (Some(_), _) if is_local => format!("{PROGRAM} {arguments}"),
            (Some(connection), _) => format!("{PROGRAM} {bare} {connection}"),
            (None, Some(file)) => format!("{sudo}{PROGRAM} {bare} --config {file}"),
            (None, None) => format!("{sudo}{PROGRAM} {bare}"),
        }
    }

    const fn sudo_prefix(&self) -> &'static str {
        if self.needs_sudo { "sudo " } else { "" }
    }

    fn complete<'a>(&self, text: &'a str) -> Cow<'a, str> {
        self.explain(self.complete_commands(text))
    }

    fn explain<'a>(&self, text: Cow<'a, str>) -> Cow<'a, str> {
        match &self.bridge_keys {
            Some(keys) if text.contains('`') => explain_keys(&text, keys).into(),
            Some(_) | None => text,
        }
    }

    fn complete_commands<'a>(&self, text: &'a str) -> Cow<'a, str> {
        if !text.contains(QUOTED_START) {
            return text.into();
        }
        let mut out = String::new();
        let mut rest = text;
        while let Some((before, quoted)) = rest.split_once(QUOTED_START)
            && let Some((arguments, after)) = quoted.split_once('`')
        {
            out.extend([before, "`", &self.command(arguments), "`"]);
            rest = after;
        }
        (out + rest).into()
    }

    fn remedy(&self, text: &str) -> String {
        match &self.bridge_keys {
            Some(keys) => self.complete(&for_bridge(text, keys)).into_owned(),
            None => self.complete(text).into_owned(),
        }
    }
}

/// Tells the user of `bridge` how to set the `keys` that `text` names. Unlike a remedy, an error
/// cannot be cut.
fn explain_keys(text: &str, keys: &[String]) -> String {
    // A plain word, such as `admin`, can also be the name of a broker or a topic.
    let is_unambiguous = |mention: &str| mention.contains(['.', '_', '[', '=']);
    let mut text = text.to_owned();
    for (key, term) in BRIDGE_TERMS {
        if is_unambiguous(key) {
            text = text.replace(key, term);
        }
    }
    let mut mentions = text.split('`').skip(1).step_by(2);
    let needs_file = mentions.any(|mention| is_unambiguous(mention) && is_key(mention, keys));
    if !needs_file || text.contains(USE_A_FILE) {
        return text;
    }
    let (sentence, line_end) = text.split_at(text.trim_end().len());
    format!("{}. {USE_A_FILE}{line_end}", sentence.trim_end_matches('.'))
}

/// Rewrites a remedy for the user of `bridge`, who has none of `keys`.
fn for_bridge(remedy: &str, keys: &[String]) -> String {
    let mut text = remedy.replace(" and reload", " and start the bridge again");
    for (key, term) in BRIDGE_TERMS {
        text = text.replace(key, term);
    }
    let possible = without(&text, |mention| is_key(mention, keys));
    if possible == text {
        return text;
    }
    format!("{possible} {USE_A_FILE}").trim_start().to_owned()
}

/// Returns whether `mention`, such as `qos = 1` or `[[acl]]`, names one of `keys` or a table of it.
fn is_key(mention: &str, keys: &[String]) -> bool {
    let (name, _) = mention.split_once(" = ").unwrap_or((mention, ""));
    let name = name.trim_matches(['[', ']']);
    let segments = format!(".{name}.");
    !SERVER_SETTINGS.contains(&name)
        && keys
            .iter()
            .any(|key| format!(".{key}.").contains(&segments))
}

/// Removes the advice that names something in backticks for which `is_impossible` holds.
///
/// A sentence is cut at the last "or", ", and" or ";" before that name, or else is removed.
pub(crate) fn without(remedy: &str, is_impossible: impl Fn(&str) -> bool) -> String {
    let find = |text: &str| {
        let mut mentions = text.split('`').skip(1).step_by(2);
        let mention = mentions.find(|mention| is_impossible(mention))?;
        text.find(&format!("`{mention}"))
    };
    if find(remedy).is_none() {
        return remedy.to_owned();
    }
    let possible_part = |sentence: &str| {
        let Some(position) = find(sentence) else {
            return Some(format!("{sentence}."));
        };
        let before = &sentence[..position];
        let ends = [" or ", ", and ", "; "].map(|joint| before.rfind(joint));
        let end = ends.into_iter().max()??;
        Some(format!("{}.", before[..end].trim_end_matches(',')))
    };
    let sentences = remedy.trim_end_matches('.').split(". ");
    Vec::from_iter(sentences.filter_map(possible_part)).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADVICE: &str = "Run `weida-gateway tap up` (not `weida`), or `weida-gateway check`.";

    #[test]
    fn command_gets_the_options_of_the_process_that_prints_it() {
        let mut gateway = Invocation::PLAIN;
        gateway.set_config(Some(Path::new("/a b.toml")));
        let served = gateway.complete(ADVICE);
        assert_eq!(
            served,
            "Run `weida-gateway tap up --config '/a b.toml'` (not `weida`), or `weida-gateway \
             check --config '/a b.toml'`."
        );
        assert_eq!(gateway.complete(&served), served);
        assert_eq!(Invocation::PLAIN.complete(&served), ADVICE);

        let remote = Invocation {
            connection: Some("--url http://a:1".to_owned()),
            ..Invocation::PLAIN
        };
        assert_eq!(
            remote.complete(&served),
            "Run `weida-gateway tap up --url http://a:1` (not `weida`), or `weida-gateway check \
             --config '/a b.toml'`."
        );
    }

    #[test]
    fn value_stays_one_word_of_its_command() {
        let mut gateway = Invocation::PLAIN;
        gateway.set_config(Some(Path::new("/g.toml")));
        for (value, expected) in [
            ("/jobs", "/jobs"),
            ("/a; rm b", "'/a; rm b'"),
            ("/a --config b", r"$'/a\x20--config\x20b'"),
            ("`weida-gateway x`\n", r"$'\x60weida-gateway\x20x\x60\x0a'"),
        ] {
            let advice = format!("`weida-gateway queues delete {}`", word(value));
            let served = gateway.complete(&advice);
            assert_eq!(
                served,
                format!("`weida-gateway queues delete {expected} --config /g.toml`")
            );
            assert_eq!(Invocation::PLAIN.complete(&served), advice);
            assert_eq!(gateway.explain((&*advice).into()), advice);
        }
    }

    #[test]
    fn error_under_bridge_says_how_to_set_the_key_that_it_names() {
        let bridge = Invocation {
            bridge_keys: Some(crate::config::key_paths(&crate::registry::adapters())),
            ..Invocation::PLAIN
        };
        for (error, expected) in [
            ("no match in `from.topic`", "no match in `--topic`"),
            (
                "raise `limits.memory_high`\n",
                "raise `limits.memory_high`. FILE\n",
            ),
            ("set `reply_prefix`.", "set `reply_prefix`. FILE"),
            ("`admin` refuses `plant.a`", "`admin` refuses `plant.a`"),
        ] {
            let adapted = bridge.complete(error);
            assert_eq!(adapted, expected.replace("FILE", USE_A_FILE));
            assert_eq!(bridge.complete(&adapted), adapted);
            assert_eq!(Invocation::PLAIN.complete(error), error);
        }
    }

    #[test]
    fn bridge_is_advised_of_its_flags_or_else_of_a_file() {
        let keys = crate::config::key_paths(&crate::registry::adapters());
        for (remedy, expected) in [
            (
                "Correct `username` and the password, and reload.",
                "Correct the user name and the password, and start the bridge again.",
            ),
            (
                "Check that `tls.ca_file` has its issuer or `tls.pin` its key.",
                "Check that `--ca-file` has its issuer. FILE",
            ),
            (
                "Send less. To keep them, set `overflow = \"spill\"` on the route.",
                "Send less. FILE",
            ),
            (
                "Let it drain, or raise `store.max_bytes` and reload.",
                "Let it drain. FILE",
            ),
            (
                "set another `topic` in `to`, or add `allow_cycle = true` to the route",
                "set another `--to-topic`. FILE",
            ),
            ("Add an `[[acl]]` rule.", "FILE"),
            (
                "Raise `channel_max` or `max_message_size` at the broker.",
                "Raise `channel_max` or `max_message_size` at the broker.",
            ),
        ] {
            let adapted = for_bridge(remedy, &keys);
            assert_eq!(adapted, expected.replace("FILE", USE_A_FILE));
            assert_eq!(for_bridge(&adapted, &keys), adapted);
        }
    }
}
