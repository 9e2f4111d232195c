//! The interactive prompts of `init`, which select the brokers and define the routes.
//!
//! Each answer is checked with the normal loader, and each login with the adapter's probe.

use std::io::{BufRead as _, IsTerminal as _, Write as _};

use weida_engine::adapter::setup::{EndSetup, Selection};
use weida_engine::config::{Diagnostic, Diagnostics};
use zeroize::Zeroizing;

use super::{Arguments, GeneratedConfig, detect, join, split_selector};
use crate::cli::check::{connect, guarantee};
use crate::cli::draft::{
    ALLOW_PLAINTEXT, ANY_KEY, Broker, ConfigDraft, DEFAULT_PEERS_ADDRESS, Login, Password,
    PeerListener, RouteEndpoint, UrlArgument, WeidaAddress, is_incomplete, url_forms,
};
use crate::cli::{Exit, config_input, terminal};
use crate::config::{Config, load_text};

pub(super) struct Dialog<'a> {
    arguments: &'a Arguments,
    /// The warnings that the user has accepted.
    accepted_warnings: Vec<String>,
}

impl<'a> Dialog<'a> {
    pub(super) const fn new(arguments: &'a Arguments) -> Self {
        Self {
            arguments,
            accepted_warnings: Vec::new(),
        }
    }

    /// Adds the brokers given with `--broker` or detected on this machine, and asks for more. The
    /// user may choose none, if the gateway can serve clients itself.
    pub(super) fn ask_for_brokers(&self, generated: &mut GeneratedConfig) -> Result<(), Exit> {
        terminal::note("Press Enter to accept a default, or Ctrl-C to cancel.\n");
        let given = std::mem::take(&mut generated.draft.brokers);
        let should_detect =
            given.is_empty() && !self.arguments.offline && generated.container_network().is_none();
        for (broker, selector) in given
            .into_iter()
            .zip(std::mem::take(&mut generated.selectors))
        {
            let login = Login {
                user: broker.user,
                password: None,
            };
            self.add_broker(generated, broker.url, login, selector)?;
        }
        for url in should_detect
            .then(detect::local_brokers)
            .unwrap_or_default()
        {
            if confirm(
                &format!("Found: {} at {url}. Use it?", url.setup.product),
                true,
            )? {
                self.add_broker(generated, url, Login::default(), None)?;
            }
        }
        terminal::note(format!("To add a broker, enter its URL: {}.", url_forms()));
        loop {
            let answer = Zeroizing::new(ask("Broker URL (empty to continue)")?);
            match (answer.is_empty(), generated.draft.brokers.is_empty()) {
                (true, false) => return Ok(()),
                (true, true) if join::can_serve_clients() => {
                    if confirm(
                        "Without a broker, let clients connect to the gateway?",
                        true,
                    )? {
                        return Ok(());
                    }
                }
                (true, true) => terminal::note("Enter at least one broker."),
                (false, _) => {
                    let (address, selector) = split_selector(&answer);
                    match UrlArgument::parse(address) {
                        Ok((url, login)) => {
                            self.add_broker(generated, url, login, selector.map(str::to_owned))?
                        }
                        Err(error) => terminal::note(error),
                    }
                }
            }
        }
    }

    /// Asks for the login until it works or the user accepts the failure.
    fn add_broker(
        &self,
        generated: &mut GeneratedConfig,
        url: UrlArgument,
        mut login: Login,
        selector: Option<String>,
    ) -> Result<(), Exit> {
        if let Some(problem) = generated.unreachable_from_container(&url) {
            terminal::note(problem);
            return Ok(());
        }
        let mut broker = generated.draft.new_broker(url, None);
        let mut anonymous_attempts = 0;
        while broker.setup().has_login {
            self.ask_for_login(generated, &mut broker, std::mem::take(&mut login))?;
            if broker.user.is_none() {
                anonymous_attempts += 1;
            }
            broker.extra.clear();
            if broker.password.is_some() && !broker.url.scheme.tls && !broker.url.is_local() {
                let question = "This URL has no TLS. Send the password in clear text?";
                if !confirm(question, false)? {
                    generated.passwords.retain(|(name, _)| *name != broker.name);
                    terminal::note(format!(
                        "Skipped {}. Enter it with a TLS scheme.",
                        broker.url
                    ));
                    return Ok(());
                }
                broker.extra.push(ALLOW_PLAINTEXT.to_owned());
            }
            if self.arguments.offline
                || probe(generated, &broker)
                // Another login does not help if nothing listens there.
                || detect::connect(&broker.url).is_none()
                || !confirm("Try another login?", anonymous_attempts < 2)?
            {
                break;
            }
        }
        generated.draft.brokers.push(broker);
        generated.selectors.push(selector);
        Ok(())
    }

    fn ask_for_login(
        &self,
        generated: &mut GeneratedConfig,
        broker: &mut Broker,
        login: Login,
    ) -> Result<(), Exit> {
        generated.passwords.retain(|(name, _)| *name != broker.name);
        let user = match login.user {
            Some(user) => user,
            None => ask(&format!("User name at {} (empty for none)", broker.url))?,
        };
        broker.user = Some(user).filter(|user| !user.is_empty());
        broker.password = broker
            .user
            .as_ref()
            .and_then(|_| generated.password_from_flag(self.arguments));
        if let (Some(user), None) = (&broker.user, &broker.password) {
            let password = login.password.map_or_else(|| ask_for_password(user), Ok)?;
            // The password stays in memory until `init` writes its files.
            broker.password = Some(Password::Variable(password_variable(&broker.name)));
            generated.passwords.push((broker.name.clone(), password));
        }
        Ok(())
    }

    /// Asks for routes until there is at least one and the user wants no more.
    pub(super) fn ask_for_routes(&mut self, generated: &mut GeneratedConfig) -> Result<(), Exit> {
        terminal::note("\nBrokers:");
        for (broker, number) in generated.draft.brokers.iter().zip(1..) {
            terminal::note(format!("  {number}. {} ({})", broker.name, broker.url));
        }
        // A route to a path is checked with this listener. The final one is added after the dialog.
        generated.draft.peers = Some(PeerListener {
            bind: DEFAULT_PEERS_ADDRESS,
            principal: Some(ANY_KEY.to_owned()),
            comment: String::new(),
        });
        loop {
            let brokers = &generated.draft.brokers;
            let source = choose("\nRead from which broker?", brokers, 0)?;
            let setup = brokers[source].setup();
            let from = match &generated.selectors[source] {
                Some(selector) if generated.draft.routes.is_empty() => {
                    Selection(vec![(setup.join.field, selector.clone())])
                }
                _ => ask_for_selection(&setup.source, brokers.len() == 1)?,
            };
            let to = ask_for_destination(brokers, source)?;
            let is_default = from == default_selection(&setup.source, brokers.len() == 1);
            let mut draft = generated.draft.clone();
            draft.add_route(brokers[source].source(from), to);
            if self.review(generated, &draft, is_default)? {
                generated.draft = draft;
            } else {
                generated.selectors[source] = None;
            }
            if !generated.draft.routes.is_empty() && !confirm("Add another route?", false)? {
                return Ok(());
            }
        }
    }

    /// Prints the loader's diagnostics for the last route of `draft`, and returns whether to keep
    /// the route. The default route is kept by default, or Enter would never end the dialog.
    fn review(
        &mut self,
        generated: &GeneratedConfig,
        draft: &ConfigDraft,
        is_default: bool,
    ) -> Result<bool, Exit> {
        let (config, warnings) = match load(generated, &draft.without_unused_brokers()) {
            Ok(loaded) => loaded,
            Err(errors) => {
                errors.iter().for_each(print_diagnostic);
                terminal::note("The route was not added.");
                return Ok(false);
            }
        };
        let is_new = |warning: &&Diagnostic| !self.accepted_warnings.contains(&warning.message);
        if warnings
            .iter()
            .filter(is_new)
            .inspect(|warning| print_diagnostic(warning))
            .count()
            > 0
            && !confirm("Keep this route?", is_default)?
        {
            return Ok(false);
        }
        self.accepted_warnings = warnings
            .iter()
            .map(|warning| warning.message.clone())
            .collect();
        let last = &config.routes[config.routes.len().saturating_sub(1)..];
        if let Some(description) = guarantee::describe_routes(&config, last) {
            terminal::note(description);
        }
        Ok(true)
    }
}

/// Returns the name of the environment variable that passes a broker's password to the loader until
/// the password file is written.
fn password_variable(broker: &str) -> String {
    format!("PASSWORD_{}", broker.to_uppercase().replace('-', "_"))
}

fn load(
    generated: &GeneratedConfig,
    draft: &ConfigDraft,
) -> Result<(Config, Diagnostics), Diagnostics> {
    let mut input = config_input(generated.path.clone());
    let passwords = generated.passwords.iter();
    input.environment = passwords
        .map(|(broker, password)| (password_variable(broker), password.as_str().to_owned()))
        .collect();
    load_text(&input, draft.to_string())
}

/// Connects to the broker, prints the result, and returns whether it accepted the login.
fn probe(generated: &GeneratedConfig, broker: &Broker) -> bool {
    let draft = ConfigDraft {
        brokers: vec![broker.clone()],
        ..ConfigDraft::default()
    };
    match load(generated, &draft) {
        Ok((config, _)) => connect::run(&config) == Exit::Success,
        Err(errors) => {
            errors.iter().for_each(print_diagnostic);
            false
        }
    }
}

fn print_diagnostic(diagnostic: &Diagnostic) {
    terminal::note(format!(
        "{}\n  help: {}",
        diagnostic.message,
        crate::hints::complete(&diagnostic.help)
    ));
}

fn default_selection(setup: &EndSetup, is_one_broker: bool) -> Selection {
    let fields = (setup.default)(is_one_broker).iter();
    let fields = fields.map(|&(field, value)| (field, value.to_owned()));
    Selection(fields.collect())
}

/// Asks the adapter's questions about a route's source or destination.
fn ask_for_selection(setup: &EndSetup, is_one_broker: bool) -> Result<Selection, Exit> {
    let default = default_selection(setup, is_one_broker);
    let mut fixed = default.clone();
    for question in setup.questions {
        fixed.0.retain(|(field, _)| *field != question.field);
    }
    for &(field, key) in setup.keys {
        if let Some(value) = fixed.get(field) {
            terminal::note(format!("The {key} is {value}"));
        }
    }
    loop {
        let mut selection = fixed.clone();
        for question in setup.questions {
            let answer = match default.get(question.field) {
                Some(value) => ask_or(question.text, value)?,
                None => ask(question.text)?,
            };
            if !answer.is_empty() {
                selection.0.push((question.field, answer));
                if question.is_final {
                    break;
                }
            }
        }
        if !is_incomplete(setup, &selection) {
            return Ok(selection);
        }
        terminal::note("The route needs an answer here.");
    }
}

/// Asks where a route from the broker at index `source` writes: to a broker or to a weida path.
fn ask_for_destination(brokers: &[Broker], source: usize) -> Result<RouteEndpoint, Exit> {
    let default = (source + 1) % brokers.len();
    let question = if join::can_serve_peers() {
        "Write to which broker, or to which weida path, such as /plant?"
    } else {
        "Write to which broker?"
    };
    loop {
        let answer = ask_or(question, &brokers[default].name)?;
        if answer.starts_with('/') {
            match WeidaAddress::parse_path(&answer) {
                Ok(path) => return Ok(path.endpoint(Selection::default())),
                Err(error) => terminal::note(error),
            }
        } else if let Some(sink) = find_broker(&answer, brokers) {
            let selection = ask_for_selection(&brokers[sink].setup().sink, sink == source)?;
            return Ok(brokers[sink].sink(selection));
        }
    }
}

/// Asks for a broker by number or name, and returns its index.
fn choose(question: &str, brokers: &[Broker], default: usize) -> Result<usize, Exit> {
    loop {
        let answer = ask_or(question, &brokers[default].name)?;
        if let Some(index) = find_broker(&answer, brokers) {
            return Ok(index);
        }
    }
}

/// Returns the index of the broker with this number or name, or else prints the valid answers.
fn find_broker(answer: &str, brokers: &[Broker]) -> Option<usize> {
    let matches = |index: &usize| brokers[*index].name == answer || answer.parse() == Ok(index + 1);
    let found = (0..brokers.len()).find(matches);
    if found.is_none() {
        terminal::note(format!(
            "Enter a name, or a number from 1 to {}.",
            brokers.len()
        ));
    }
    found
}

fn confirm(question: &str, default: bool) -> Result<bool, Exit> {
    let choices = if default { "Y/n" } else { "y/N" };
    loop {
        match &*ask(&format!("{question} [{choices}]"))?.to_lowercase() {
            "" => return Ok(default),
            "y" | "yes" => return Ok(true),
            "n" | "no" => return Ok(false),
            _ => terminal::note("Enter y or n."),
        }
    }
}

/// Reads a non-empty password. A terminal does not show it.
fn ask_for_password(user: &str) -> Result<Zeroizing<String>, Exit> {
    let question = format!("Password for {user}");
    loop {
        let password = Zeroizing::new(if std::io::stdin().is_terminal() {
            rpassword::prompt_password(format!("{question}: ")).map_err(|_| no_input())?
        } else {
            read_line(&question)?
        });
        if !password.is_empty() {
            return Ok(password);
        }
    }
}

/// Asks a question that shows what an empty answer stands for.
fn ask_or(question: &str, default: &str) -> Result<String, Exit> {
    let answer = ask(&format!("{question} [{default}]"))?;
    if answer.is_empty() {
        return Ok(default.to_owned());
    }
    Ok(answer)
}

fn ask(question: &str) -> Result<String, Exit> {
    Ok(read_line(question)?.trim().to_owned())
}

fn read_line(question: &str) -> Result<String, Exit> {
    let mut line = Zeroizing::new(Vec::new());
    let prompted = write!(std::io::stderr(), "{question}: ");
    match prompted.and_then(|()| std::io::stdin().lock().read_until(b'\n', &mut line)) {
        Ok(1..) => weida_core::text_file::decode_secret(&line)
            .map_err(|_| terminal::fail_with("the answer is not UTF-8")),
        Ok(0) | Err(_) => Err(no_input()),
    }
}

fn no_input() -> Exit {
    terminal::note("");
    terminal::usage(
        "no input, so nothing was written: answer the questions, or pass `--broker URL`",
    )
}
