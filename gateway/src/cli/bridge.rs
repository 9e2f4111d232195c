//! `bridge`: runs one route that the arguments describe, without a configuration file.

mod diagnostics;
mod earlier_state;
mod peers;
mod progress;

use std::io::{self, IsTerminal as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use sha2::{Digest as _, Sha256};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::setup::{EndSetup, Field, Selection};
use weida_engine::adapter::source_state::SourceStates;

use self::progress::Progress;
use super::check::guarantee;
use super::draft::{
    ALLOW_PLAINTEXT, Broker, ConfigDraft, DEFAULT_PEERS_ADDRESS, PEER_URL_FORM, Password,
    RouteEndpoint, UrlArgument, UrlError, WeidaAddress, is_incomplete, toml_entry, url_forms,
    without_login,
};
use super::ports;
use super::run::{block_on, finish, runtime};
use super::serving::{self, TOKEN_FILE};
use super::{Exit, GlobalArgs, config_input, terminal};
use crate::config::{Config, ConfigInput, DEFAULT_FILE, admin_location, key_paths, load_for_start};
use crate::hints;
use crate::process::Started;

/// Timeout for verifying the route's queues, exchanges and streams at a broker. After it, the
/// bridge starts without verification.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[arg(long, value_name = "URL", help = from_help())]
    from: String,
    /// Topic filter to read, in the syntax of the source. Can be repeated.
    #[arg(long, value_name = "FILTER")]
    topic: Vec<String>,
    /// Existing queue to read, or an address that starts with `/`.
    #[arg(long, value_name = "NAME")]
    from_queue: Option<String>,
    /// Exchange to subscribe to, with --topic as the binding key. The bridge creates a durable
    /// queue for this, which keeps filling while the bridge is stopped.
    #[arg(long, value_name = "NAME")]
    from_exchange: Option<String>,
    /// Stream to read.
    #[arg(long, value_name = "NAME")]
    from_stream: Option<String>,
    /// User name at the source. The password comes from the variable `WEIDA_FROM_PASSWORD`.
    #[arg(long, value_name = "NAME")]
    from_user: Option<String>,
    /// Broker to write to, in the same form as --from, an `http://` or `https://` URL to post each
    /// message to, or `file:///FOLDER`. A weida URL names a puller. A path such as `/plant` is served
    /// to weida subscribers.
    #[arg(long, value_name = "URL")]
    to: String,
    /// Topic to publish to. `{topic}` stands for the message's own topic, which is the default.
    /// For HTTP, a path to append to the URL, such as `/{topic}`. For a folder, the file in it, by
    /// default `{date}.jsonl`.
    #[arg(long, value_name = "TEMPLATE")]
    to_topic: Option<String>,
    /// Queue to write to, or an address that starts with `/`. A missing queue is created if the
    /// protocol can declare queues.
    #[arg(long, value_name = "NAME")]
    to_queue: Option<String>,
    /// Exchange to publish to.
    #[arg(long, value_name = "NAME")]
    to_exchange: Option<String>,
    /// Stream that must store and acknowledge each message.
    #[arg(long, value_name = "NAME")]
    to_stream: Option<String>,
    /// User name at the destination. The password comes from the variable `WEIDA_TO_PASSWORD`.
    #[arg(long, value_name = "NAME")]
    to_user: Option<String>,
    /// PEM file with the certificate authorities to trust for TLS. Default: the system's.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Send passwords to other hosts without TLS.
    #[arg(long)]
    allow_plaintext_password: bool,
    /// Directory for the bridge's state. Default: a subdirectory of `$STATE_DIRECTORY`, or else of
    /// `~/.local/state/weida-gateway`, that is derived from the arguments.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Listen address for the dashboard and metrics. The dashboard's token is in the state
    /// directory. Default: a free port on 127.0.0.1.
    #[arg(long, value_name = "ADDR")]
    admin: Option<SocketAddr>,
    /// Listen address for a path in --from or --to. If the bridge logs in at the other end, peers
    /// need the key `client.pem` that it creates in its state directory. Otherwise anyone who can
    /// reach the address can use the path. Default: a free port on 127.0.0.1, which later starts
    /// reuse.
    #[arg(long, value_name = "ADDR")]
    weida: Option<SocketAddr>,
    /// Print a configuration file that continues with this bridge's state and key, and exit.
    #[arg(long)]
    print: bool,
}

fn from_help() -> String {
    format!(
        "Broker to read from: {}. Or a weida publisher, as {PEER_URL_FORM}, or a path such as \
         `/orders` that weida peers push to",
        url_forms()
    )
}

/// The source or the destination, with the names of its flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    From,
    To,
}

impl Side {
    const fn as_str(self) -> &'static str {
        match self {
            Self::From => "from",
            Self::To => "to",
        }
    }

    const fn password_variable(self) -> &'static str {
        match self {
            Self::From => "WEIDA_FROM_PASSWORD",
            Self::To => "WEIDA_TO_PASSWORD",
        }
    }

    fn flag(self, field: Field) -> String {
        let name = match field {
            Field::Topic if self == Self::From => return "--topic".to_owned(),
            Field::Topic => "topic",
            Field::Queue => "queue",
            Field::Exchange => "exchange",
            Field::Stream => "stream",
        };
        format!("--{}-{name}", self.as_str())
    }

    const fn setup(self, broker: &Broker) -> &'static EndSetup {
        match self {
            Self::From => &broker.setup().source,
            Self::To => &broker.setup().sink,
        }
    }
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    if global.explicit_config_file().is_some() {
        return Err(terminal::usage(format!(
            "bridge reads no configuration file: remove --config, or use `{}`",
            hints::command("run")
        )));
    }
    let mut input = config_input(PathBuf::new());
    // Ignore `WEIDA_GATEWAY__*` overrides: they are meant for a gateway with a configuration file.
    input
        .environment
        .retain(|(name, _)| !name.starts_with("WEIDA_GATEWAY__"));
    let keys = key_paths(&input.adapters);
    hints::configure(|invocation| invocation.bridge_keys = Some(keys));
    let mut draft = arguments.build_draft(&input)?;
    let name = arguments.instance_name(&draft);
    let dir = match &arguments.data_dir {
        Some(dir) => absolute(dir),
        None => absolute(&serving::state_folder(&name, user_state_dir().join(&name))),
    };
    input.file = dir.join(DEFAULT_FILE);
    if arguments.print {
        arguments.continue_in_file(&mut draft, &name, &dir);
        peers::require_client_key(&mut draft, &dir)?;
        // The file is printed even if it has an error, whose fix may need a key that has no flag.
        let code = print(&draft);
        return load(&draft, &input).map(|_| code);
    }
    // Several bridges and a gateway may share a network, even in containers.
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let admin = arguments.admin.unwrap_or(any_port);
    draft.gateway = vec![toml_entry("name", &name), toml_entry("data_dir", ".")];
    draft.admin = vec![toml_entry("bind", any_port)];
    let mut moved_from = None;
    if draft.has_paths() && arguments.weida.is_none() {
        let previous = peers::previous_address(&input.file);
        let address = peers::choose_address(previous).map_err(|error| {
            terminal::fail_with(format!(
                "found no free port on 127.0.0.1: {error}; choose an address with --weida"
            ))
        })?;
        draft.peers = Some(peers::listener(address));
        moved_from = previous.filter(|previous| *previous != address);
    }
    // The file can name the token only once that exists, and invalid arguments must create nothing.
    load(&draft, &input)?;
    serving::ensure_token(&dir).map_err(|error| write_error(&dir.join(TOKEN_FILE), &error))?;
    let client_key = peers::require_client_key(&mut draft, &dir)?;
    draft.admin = vec![
        toml_entry("bind", admin),
        toml_entry("token_file", TOKEN_FILE),
    ];
    let (config, _warnings) =
        load_for_start(&input, Some(draft.to_string())).map_err(|errors| {
            diagnostics::print(&errors, &draft);
            Exit::InvalidConfig
        })?;
    save(&draft, &input, &dir)?;
    earlier_state::report(&dir, &draft);
    // Only now is it certain that the port is not held by the same bridge.
    if let Some(address) = arguments.weida
        && ports::in_use(&config).contains(&address)
    {
        return Err(terminal::fail_with(format!(
            "{address} is already in use: stop the other program, or choose another address with \
             --weida"
        )));
    }
    if let Some(previous) = moved_from {
        terminal::note(format!(
            "warning: {previous} is now in use by another program, so weida peers need the new \
             address below"
        ));
    }
    serving::announce(&input.file);
    let mut telemetry = config.telemetry.clone();
    "warn".clone_into(&mut telemetry.level);
    global.start_logging(&telemetry)?;
    Ok(block_on(
        runtime(&config)?,
        serve(config, &draft, &input.file, client_key.as_deref()),
    ))
}

impl Arguments {
    fn build_draft(&self, input: &ConfigInput) -> Result<ConfigDraft, Exit> {
        let mut draft = ConfigDraft::default();
        let from = self.endpoint(Side::From, &mut draft, input)?;
        let to = self.endpoint(Side::To, &mut draft, input)?;
        draft.add_route(from, to);
        draft.peers = Some(peers::listener(self.weida.unwrap_or(DEFAULT_PEERS_ADDRESS)));
        if self.ca_file.is_some() && !draft.brokers.iter().any(|broker| broker.url.scheme.tls) {
            return Err(terminal::usage(
                "--ca-file needs a broker with a TLS scheme in --from or --to",
            ));
        }
        if self.weida.is_some() && !draft.has_paths() {
            return Err(terminal::usage(
                "--weida needs a path such as /plant in --from or --to",
            ));
        }
        Ok(draft)
    }

    /// Gives `draft` the state of the bridge in `dir`, and the address that its peers know.
    fn continue_in_file(&self, draft: &mut ConfigDraft, name: &str, dir: &Path) {
        draft.gateway = vec![
            toml_entry("name", name),
            "# The bridge's key and stored messages. To use another folder, move them there."
                .into(),
            toml_entry("data_dir", dir.display()),
        ];
        if let Some(address) = self.admin {
            draft.admin.push(toml_entry("bind", address));
        }
        let token = dir.join(TOKEN_FILE);
        if token.exists() {
            draft.admin.push(toml_entry("token_file", token.display()));
        }
        if self.weida.is_none()
            && let Some(address) = peers::previous_address(&dir.join(DEFAULT_FILE))
        {
            draft.peers = Some(peers::listener(address));
        }
    }

    /// Returns the URL and the user name that the flags give for `side`.
    fn target(&self, side: Side) -> (&str, Option<&str>) {
        match side {
            Side::From => (&self.from, self.from_user.as_deref()),
            Side::To => (&self.to, self.to_user.as_deref()),
        }
    }

    /// Returns one end of the route, and adds its broker to `draft`.
    fn endpoint(
        &self,
        side: Side,
        draft: &mut ConfigDraft,
        input: &ConfigInput,
    ) -> Result<RouteEndpoint, Exit> {
        let (text, _) = self.target(side);
        let address = WeidaAddress::parse(text).map_err(|error| self.url_error(side, error))?;
        if let Some(address) = address {
            return self.weida_endpoint(side, address);
        }
        let mut broker = self.broker(side, draft, input)?;
        // If source and destination share one `[[broker]]` table, the gateway can detect its own
        // messages and avoid a loop.
        if let Some(source) = draft.brokers.first()
            && source.url.is_same(&broker.url)
            && (broker.user.is_none() || broker.user == source.user)
        {
            broker = source.clone();
        } else {
            draft.brokers.push(broker.clone());
        }
        let selection = self.broker_selection(side, &broker)?;
        Ok(match side {
            Side::From => broker.source(selection),
            Side::To => broker.sink(selection),
        })
    }

    fn weida_endpoint(&self, side: Side, address: WeidaAddress) -> Result<RouteEndpoint, Exit> {
        let flag = side.as_str();
        let (_, user) = self.target(side);
        if user.is_some() {
            return Err(terminal::usage(format!(
                "--{flag}-user does not apply to weida, where a key identifies the bridge"
            )));
        }
        let selection = self.selection(side);
        if let Some((field, _)) = selection.0.iter().find(|(field, _)| *field != Field::Topic) {
            return Err(terminal::usage(format!(
                "{} does not apply to weida: the path in --{flag} names the endpoint",
                side.flag(*field)
            )));
        }
        Ok(address.endpoint(selection))
    }

    fn url_error(&self, side: Side, error: impl std::fmt::Display) -> Exit {
        let (text, _) = self.target(side);
        terminal::usage(format!(
            "--{} {}: {error}",
            side.as_str(),
            without_login(text)
        ))
    }

    fn broker(&self, side: Side, draft: &ConfigDraft, input: &ConfigInput) -> Result<Broker, Exit> {
        let (text, user) = self.target(side);
        let flag = side.as_str();
        let variable = side.password_variable();
        let parsed = match side {
            Side::From => UrlArgument::parse(text),
            Side::To => UrlArgument::parse_destination(text),
        };
        let (url, login) = parsed.map_err(|error| {
            if matches!(error, UrlError::Form | UrlError::Scheme) {
                let forms = format!("{error}, {PEER_URL_FORM} (weida peer), or `/PATH`");
                return self.url_error(side, forms);
            }
            self.url_error(side, error)
        })?;
        if user.is_some() && login.user.is_some() {
            return Err(terminal::usage(format!(
                "both --{flag} and --{flag}-user name a user: remove one of them"
            )));
        }
        if login.password.is_some() {
            return Err(self.url_error(
                side,
                format!(
                    "do not put a password in the URL, because other local users can see \
                     command-line arguments; put it in the variable {variable}"
                ),
            ));
        }
        let mut broker = draft.new_broker(url, login.user.or_else(|| user.map(str::to_owned)));
        let has_password = input.environment.iter().any(|(name, _)| name == variable);
        match (&broker.user, has_password) {
            (Some(_), true) => broker.password = Some(Password::Variable(variable.to_owned())),
            (Some(user), false) => terminal::note(format!(
                "warning: {variable} is not set, so user {user:?} has no password"
            )),
            (None, true) => terminal::note(format!(
                "warning: {variable} is not used, because --{flag}-user is missing"
            )),
            (None, false) => {}
        }
        let is_secure = broker.url.scheme.tls;
        if self.allow_plaintext_password && broker.password.is_some() && !is_secure {
            broker.extra.push(ALLOW_PLAINTEXT.to_owned());
        }
        if is_secure && let Some(file) = self.ca_file.as_deref() {
            let ca_file = toml_entry("ca_file", absolute(file).display());
            broker.extra.push(format!("tls = {{ {ca_file} }}"));
        }
        Ok(broker)
    }

    fn selection(&self, side: Side) -> Selection {
        let (topics, queue, exchange, stream) = match side {
            Side::From => (
                &self.topic[..],
                &self.from_queue,
                &self.from_exchange,
                &self.from_stream,
            ),
            Side::To => (
                self.to_topic.as_slice(),
                &self.to_queue,
                &self.to_exchange,
                &self.to_stream,
            ),
        };
        let given = [
            (Field::Topic, topics),
            (Field::Queue, queue.as_slice()),
            (Field::Exchange, exchange.as_slice()),
            (Field::Stream, stream.as_slice()),
        ];
        let values = given
            .into_iter()
            .flat_map(|(field, values)| values.iter().map(move |value| (field, value.clone())));
        Selection(values.collect())
    }

    /// Returns the selection of `side`, if `broker` accepts it.
    fn broker_selection(&self, side: Side, broker: &Broker) -> Result<Selection, Exit> {
        let selection = self.selection(side);
        let setup = side.setup(broker);
        let product = broker.setup().product;
        let accepted: Vec<Field> = setup.keys.iter().map(|(field, _)| *field).collect();
        let flags = |fields: &[Field]| {
            let flags = fields.iter().map(|field| side.flag(*field));
            flags.collect::<Vec<_>>().join(" or ")
        };
        if let Some((field, _)) = selection
            .0
            .iter()
            .find(|(field, _)| !accepted.contains(field))
        {
            return Err(terminal::usage(format!(
                "{} does not apply to the {product} at {}: use {}",
                side.flag(*field),
                broker.url,
                flags(&accepted)
            )));
        }
        if is_incomplete(setup, &selection) {
            let url = &broker.url;
            let needed = flags(setup.required_fields);
            return Err(terminal::usage(format!(
                "the {product} at {url} needs {needed}"
            )));
        }
        Ok(selection)
    }

    /// Returns a name that depends only on where the bridge reads and writes.
    ///
    /// The name selects the data directory, whose key determines the client IDs. The same arguments
    /// therefore resume the same broker sessions, and other arguments do not disturb them.
    fn instance_name(&self, draft: &ConfigDraft) -> String {
        let mut hash = Sha256::new();
        for broker in &draft.brokers {
            hash.update(format!(
                "{}\n{}\n",
                broker.url.written(),
                broker.user.as_deref().unwrap_or_default()
            ));
        }
        for route in &draft.routes {
            let mut ends = [route.from.entries.concat(), route.to.entries.concat()].join("\n");
            // Correcting or rotating a peer's key must not abandon the spool and the bridge's key.
            let urls = [route.from.peer(), route.to.peer()];
            for key in urls.into_iter().flatten().filter_map(|url| url.peer) {
                ends = ends.replace(&key.to_string(), "");
            }
            hash.update(ends);
        }
        if let Some(dir) = &self.data_dir {
            hash.update(absolute(dir).as_os_str().as_encoded_bytes());
        }
        let digest: [u8; 32] = hash.finalize().into();
        let [a, b, c, d, e, f, ..] = digest;
        format!(
            "bridge-{:012x}",
            u64::from_be_bytes([0, 0, a, b, c, d, e, f])
        )
    }
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Returns the directory that holds the data directories of all bridges of this user.
fn user_state_dir() -> PathBuf {
    let variable = |name| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let state = variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
    state.map_or_else(
        || absolute(Path::new("weida-gateway-data")),
        |state| state.join("weida-gateway"),
    )
}

fn load(draft: &ConfigDraft, input: &ConfigInput) -> Result<Config, Exit> {
    let (config, report) = match load_for_start(input, Some(draft.to_string())) {
        Ok((config, warnings)) => (Some(config), warnings),
        Err(errors) => (None, errors),
    };
    diagnostics::print(&report, draft);
    config.ok_or(Exit::InvalidConfig)
}

fn print(draft: &ConfigDraft) -> Exit {
    for broker in &draft.brokers {
        if let Some(Password::Variable(name)) = &broker.password {
            terminal::note(format!(
                "the file reads the password for {} from {name}",
                broker.url
            ));
        }
    }
    terminal::out_bytes(draft.to_string().as_bytes())
}

/// Writes the file into the data directory, so that `status` and `routes` can find the bridge.
fn save(draft: &ConfigDraft, input: &ConfigInput, dir: &Path) -> Result<(), Exit> {
    const HEADER: &str =
        "# Generated by `weida-gateway bridge`, which replaces it at each start.\n";
    if input.file.exists()
        && let Some(socket) = admin_location(input).socket
        && UnixStream::connect(socket).is_ok()
    {
        return Err(terminal::fail_with(format!(
            "another bridge or gateway is using {}: stop it, or choose another directory with \
             --data-dir",
            dir.display()
        )));
    }
    if std::fs::read(&input.file).is_ok_and(|text| !text.starts_with(HEADER.as_bytes())) {
        return Err(terminal::fail_with(format!(
            "{} was not generated by `bridge`: choose another directory with --data-dir",
            input.file.display()
        )));
    }
    let text = format!("{HEADER}{draft}");
    // The disk may be read-only by now.
    if std::fs::read(&input.file).is_ok_and(|saved| saved == text.as_bytes()) {
        return Ok(());
    }
    let write = || -> io::Result<()> {
        crate::storage::log::create_private_dir(dir)?;
        // An empty file after a power failure would not count as generated.
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(&input.file)?;
        Ok(())
    };
    write().map_err(|error| write_error(&input.file, &error))
}

fn write_error(path: &Path, error: &io::Error) -> Exit {
    terminal::fail_with(format!(
        "failed to write {}: {error}; choose another directory with --data-dir",
        path.display()
    ))
}

/// Prints an error for each queue, exchange or stream that the route cannot use at its brokers, and
/// returns `true` if there are no errors. A failed connection is not reported, because the running
/// bridge retries it.
async fn verify_route(config: &Config) -> bool {
    let specs = config.components.iter();
    let results = join_all(specs.map(|spec| timeout(PROBE_TIMEOUT, spec.probe()))).await;
    let steps = results.into_iter().flat_map(Result::unwrap_or_default);
    let errors: Vec<_> = steps
        .filter_map(|step| step.route.and_then(|_| step.result.err()))
        .collect();
    for error in &errors {
        terminal::fail_with(&error.message);
        if let Some(help) = &error.help {
            terminal::note(diagnostics::help_line(help));
        }
    }
    errors.is_empty()
}

async fn serve(
    config: Config,
    draft: &ConfigDraft,
    file: &Path,
    client_key: Option<&Path>,
) -> Exit {
    // A queue that this bridge has used before may come back.
    if !verify_route(&config).await && !config.has_run_before() {
        return Exit::BrokerFailed;
    }
    let guarantees = guarantee::describe_routes(&config, &config.routes).unwrap_or_default();
    // A gateway reloads on SIGHUP. A bridge must not outlive its terminal.
    let mut hangup = match signal(SignalKind::hangup()) {
        Ok(hangup) => hangup,
        Err(error) => return terminal::fail(&error),
    };
    let token = config.admin.token.clone();
    let stop = CancellationToken::new();
    let (on_start, started) = oneshot::channel();
    let gateway = crate::start(config, stop.clone(), |started: Started| {
        serving::announce_admin(started.admin);
        drop(on_start.send(started));
    });
    let mut gateway = Box::pin(gateway);
    let started = tokio::select! {
        report = &mut gateway => return finish(&report),
        Ok(started) = started => started,
    };
    let routes = draft.routes.iter();
    let instructions: String = routes
        .map(|route| peers::instructions(route, &started, client_key))
        .collect();
    terminal::out(format!(
        "The bridge is running. Press Ctrl-C to stop it.\n\n{guarantees}\n\n{}  Config     {}\n\
         {instructions}",
        serving::dashboard_lines(started.admin, token.as_ref(), io::stdout().is_terminal()),
        file.display()
    ));
    let registry = started.state.started_registry();
    let states = registry.map(|registry| registry.process().shared::<SourceStates>());
    let mut progress = Progress::new(&started.state, draft);
    let report = loop {
        tokio::select! {
            report = &mut gateway => break report,
            _ = hangup.recv() => stop.cancel(),
            () = progress.tick() => {}
        }
    };
    progress.finish();
    for kept in states.iter().flat_map(|states| states.kept_at_brokers()) {
        terminal::out(format!(
            "{kept}\n  to continue, run the same command; to end it: {}",
            kept.remedy().unwrap_or_default()
        ));
    }
    finish(&report)
}
