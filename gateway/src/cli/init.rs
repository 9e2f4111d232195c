//! `init`: writes a configuration that joins the brokers that are there, tries them, and shows what `check` says of it. `[issue 9]`

mod across;
mod broker;
mod container;
mod file;
mod open;
mod tries;

use std::io::{BufRead as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, ToSocketAddrs as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use argon2::password_hash::rand_core::{OsRng, RngCore as _};
use clap::Args;

use super::{Common, NO_BROKER, OK, USAGE, check, ports, terminal};
use crate::config::Config;
use crate::identity;
use broker::{AddressError, Broker, FORMS, Kind};
use container::Container;
use file::Plan;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Broker URL: `mqtt://HOST`, `amqp://USER@HOST/VHOST` (RabbitMQ), `amqp10://HOST#ADDRESS`
    /// (AMQP 1.0), `nats://HOST` or `tcp://HOST:5556` (ZeroMQ publisher). For TLS, use `mqtts`,
    /// `amqps`, `amqp10s` or `tls` (NATS). Append `#` and a topic filter, exchange, subject or
    /// prefix to choose what to read: `nats://HOST#plant.>`. Can be repeated. If omitted, `init`
    /// prompts for brokers.
    #[arg(long = "broker", value_name = "URL")]
    brokers: Vec<String>,
    /// File that contains the password for the users in the broker URLs.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Route only between each broker and weida peers. By default, messages from each broker are
    /// also copied to the other brokers.
    #[arg(long)]
    weida_only: bool,
    /// Add an MQTT listener on this address. Default: none, or 127.0.0.1:1884 with --image unless
    /// --weida-only is set.
    #[arg(long, value_name = "ADDR")]
    serve_mqtt: Option<SocketAddr>,
    /// Listen address for weida peers. Any peer that can reach it can use the routes until you
    /// restrict the generated grant.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7443")]
    weida: SocketAddr,
    /// Listen address for the dashboard, admin API and metrics.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7480")]
    admin: SocketAddr,
    /// Directory for the gateway's key and stored messages, relative to the configuration file.
    /// Default: `data`, or the image's volume with --image.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Generate the configuration for a container of this image and print the command that starts
    /// it. Set automatically inside the image.
    #[arg(long, value_name = "NAME", env = "WEIDA_GATEWAY_IMAGE")]
    image: Option<String>,
    /// Container network. Default: `host`. On any other network, the listen addresses become
    /// published ports.
    #[arg(long, value_name = "NAME", requires = "image")]
    network: Option<String>,
    /// Do not test the connections to the brokers.
    #[arg(long)]
    offline: bool,
}

/// Where the file is written when `--config` names no other place.
const FILE: &str = "gateway.toml";
/// Beside the usual port, which a broker has.
const CLIENTS_PORT: u16 = 1884;
/// How long somebody at an address may take to answer.
const PATIENCE: Duration = Duration::from_secs(3);

pub(super) fn run(common: &Common, arguments: &Arguments) -> u8 {
    let path = common.config.clone().unwrap_or_else(|| FILE.into());
    // Before anybody answers questions for nothing.
    if path.symlink_metadata().is_ok() {
        return terminal::fail_with(format!(
            "{} already exists: edit it, remove it, or choose another path with `--config FILE`",
            path.display()
        ));
    }
    let plan = match plan(arguments, &path) {
        Ok(plan) => plan,
        Err(code) => return code,
    };
    if !arguments.offline {
        for broker in &plan.brokers {
            terminal::note(format!("{}: {}", broker.url, knock(broker)));
        }
    }
    if let Err(code) = write_files(&plan, &path) {
        return code;
    }
    let common = Common {
        config: Some(path.clone()),
        ..common.clone()
    };
    let connects = !arguments.offline && plan.brokers.iter().any(|it| it.kind != Kind::Zmq);
    let code = check::run(&common, &check::Arguments::plain(connects));
    terminal::note(open::warning(&plan, &path));
    let command = tries::gateway(&path);
    if code == NO_BROKER {
        let login = match &plan.password_file {
            Some(file) => format!("check `username` and the password in {}", file.display()),
            None => "add `username` and `password_file` if the broker requires a login".to_owned(),
        };
        terminal::note(format!(
            "check the broker's `url` in {} and {login}; then retry with `{command} check --connect`",
            path.display()
        ));
    }
    // A broker that does not answer yet is no reason to wait.
    if matches!(code, OK | NO_BROKER) {
        // The check has read the same file a moment ago.
        if let Ok((config, _)) = common.load() {
            say_what_to_try(&config, &plan, &path);
        }
    } else if let Some(container) = &plan.container {
        let start = container.start(&plan, &path);
        terminal::note(format!(
            "fix the errors above, then start the gateway:\n\n  {start}\n"
        ));
    } else {
        terminal::note(format!(
            "fix the errors above, then test the brokers with `{command} check --connect` and start the gateway with `{command} run`"
        ));
    }
    code
}

fn say_what_to_try(config: &Config, plan: &Plan, path: &Path) {
    let taken: Vec<_> = ports::taken(config)
        .iter()
        .map(ToString::to_string)
        .collect();
    if !taken.is_empty() {
        terminal::note(format!(
            "address already in use: {}; stop the other process (a quickstart may still be running) or change `bind`",
            taken.join(" and ")
        ));
    }
    if let Some(container) = &plan.container {
        return terminal::note(tries::with_an_engine(plan, container, path));
    }
    let command = tries::gateway(path);
    terminal::note(format!(
        "start the gateway with `{command} run`; {}",
        tries::page(plan, path)
    ));
    let dialled = config.weida_listeners().next();
    let Some((_, listen)) = dialled else { return };
    match key(config) {
        Some(fingerprint) => terminal::note(format!(
            "then try it from two other terminals (install `weida` with `cargo install --path weida/runtime`; it creates the key me.pem on first use):\n\n{}\n",
            tries::commands(
                plan,
                &format!("weida://{fingerprint}@{}", tries::dialled(listen.bind))
            )
        )),
        None => terminal::note(format!(
            "once the gateway is running, `{command} identity show` prints the addresses for `weida sub --identity me.pem ADDRESS`"
        )),
    }
}

/// The key that peers will know the gateway by. A folder that is there already may belong to the user that the gateway is to run as:
/// a key in it is that user's to make.
fn key(config: &Config) -> Option<weida::Fingerprint> {
    let folder = config.identity.key_file.parent()?;
    let identity = match folder.exists() {
        true => identity::load(&config.identity),
        false => identity::load_or_create(&config.identity),
    };
    identity.ok()?.fingerprint().ok()
}

fn plan(arguments: &Arguments, path: &Path) -> Result<Plan, u8> {
    let mut brokers = Vec::new();
    for url in &arguments.brokers {
        add(&mut brokers, url).map_err(|error| {
            terminal::fail_with(format!("--broker {}: {error}", broker::without_login(url)));
            USAGE
        })?;
    }
    let mut password_file = arguments.password_file.clone();
    if brokers.is_empty() && arguments.serve_mqtt.is_none() {
        // Also without a terminal: `docker run -i` passes a person's answers through a pipe.
        ask_for_brokers(&mut brokers)?;
        if password_file.is_none() && brokers.iter().any(|it| it.user.is_some()) {
            password_file = Some(ask("Password file: ")?.into());
        }
    }
    let needs_password = brokers.iter().find(|it| it.user.is_some());
    if let (Some(broker), None) = (needs_password, &password_file) {
        terminal::fail_with(format!(
            "the URL for {} includes a user: pass the password with `--password-file FILE`, in a file that only its owner can read",
            broker.url
        ));
        return Err(USAGE);
    }
    if needs_password.is_none() && password_file.is_some() {
        terminal::fail_with(
            "--password-file requires a user in a broker URL, as in `mqtt://USER@HOST`",
        );
        return Err(USAGE);
    }
    if !arguments.weida_only {
        refuse_twins(&brokers)?;
    }
    let container = container_for(arguments, &brokers)?;
    // Who has only the image has no `weida` to see a message with.
    let clients = (container.is_some() && !arguments.weida_only)
        .then(|| (Ipv4Addr::LOCALHOST, CLIENTS_PORT).into());
    let data_dir = container.as_ref().map_or("data", |_| container::DATA_DIR);
    Ok(Plan {
        brokers,
        password_file: password_file.map(|it| seen_from(path, it)),
        weida_only: arguments.weida_only,
        serve_mqtt: arguments.serve_mqtt.or(clients),
        weida: arguments.weida,
        admin: arguments.admin,
        data_dir: arguments
            .data_dir
            .clone()
            .unwrap_or_else(|| data_dir.into()),
        container,
    })
}

/// A broker that is joined to itself gets a copy of each of its own messages.
fn refuse_twins(brokers: &[Broker]) -> Result<(), u8> {
    for (number, broker) in brokers.iter().enumerate() {
        if brokers[..number].iter().any(|it| it.is_twin_of(broker)) {
            terminal::fail_with(format!(
                "{} is listed twice, which would duplicate messages: list it once and add more routes to the generated file",
                broker.url
            ));
            return Err(USAGE);
        }
    }
    Ok(())
}

fn container_for(arguments: &Arguments, brokers: &[Broker]) -> Result<Option<Container>, u8> {
    let Some(image) = arguments.image.clone() else {
        return Ok(None);
    };
    let network = arguments
        .network
        .as_deref()
        .unwrap_or(container::HOST)
        .to_owned();
    let container = Container { image, network };
    if container.is_apart()
        && let Some(broker) = brokers.iter().find(|it| it.is_local())
    {
        terminal::fail_with(format!(
            "on network {}, {} points to the gateway's own container: use the broker's container name or host name, or `--network host`",
            container.network, broker.url
        ));
        return Err(USAGE);
    }
    Ok(Some(container))
}

/// How the configuration names a file. Relative paths start at its folder, so what lies there can be moved or mounted with it.
fn seen_from(config: &Path, file: PathBuf) -> PathBuf {
    let file = std::path::absolute(&file).unwrap_or(file);
    let config = std::path::absolute(config).unwrap_or_default();
    let beside = config.parent().and_then(|it| file.strip_prefix(it).ok());
    beside.unwrap_or(&file).to_owned()
}

/// Each broker has a name of its own in the file.
fn add(brokers: &mut Vec<Broker>, url: &str) -> Result<(), AddressError> {
    let mut broker = Broker::parse(url)?;
    let same = brokers.iter().filter(|it| it.kind == broker.kind).count();
    if same > 0 {
        broker.name = format!("{}-{}", broker.name, same + 1);
    }
    brokers.push(broker);
    Ok(())
}

fn ask_for_brokers(brokers: &mut Vec<Broker>) -> Result<(), u8> {
    terminal::note(format!(
        "Enter the brokers to connect to, one per line (Ctrl-D cancels).\nUse {FORMS}.\nTo log in, put the user before the host: `mqtt://USER@HOST`."
    ));
    let usual = ["mqtt://127.0.0.1", "amqp://127.0.0.1", "nats://127.0.0.1"];
    for url in usual {
        if Broker::parse(url).is_ok_and(|near| reach(&near).is_ok()) {
            terminal::note(format!("Found a server at {url}."));
        }
    }
    loop {
        let url = ask("Broker URL (empty to finish): ")?;
        if url.is_empty() && !brokers.is_empty() {
            return Ok(());
        }
        if url.is_empty() {
            terminal::note("Enter at least one broker.");
            continue;
        }
        match add(brokers, &url) {
            Ok(()) if !url.contains('#') => ask_what_is_read(brokers)?,
            Ok(()) => {}
            Err(error) => terminal::note(error),
        }
    }
}

/// Of the broker that was named last.
fn ask_what_is_read(brokers: &mut [Broker]) -> Result<(), u8> {
    let Some(broker) = brokers.last_mut().filter(|it| it.kind != Kind::Zmq) else {
        return Ok(());
    };
    let (what, usual) = (broker.kind.reads_what(), broker.kind.reads());
    loop {
        let answer = ask(&format!(
            "Enter the {what} to read from (default `{usual}`): "
        ))?;
        if answer.is_empty() {
            return Ok(());
        }
        match broker.read(&answer) {
            Ok(()) => return Ok(()),
            Err(error) => terminal::note(error),
        }
    }
}

fn ask(question: &str) -> Result<String, u8> {
    let mut stderr = std::io::stderr().lock();
    let asked = stderr
        .write_all(question.as_bytes())
        .and_then(|()| stderr.flush());
    drop(stderr);
    let mut answer = String::new();
    match asked.and_then(|()| std::io::stdin().lock().read_line(&mut answer)) {
        Ok(1..) => Ok(answer.trim().to_owned()),
        Ok(0) | Err(_) => {
            terminal::note("");
            terminal::fail_with(
                "no input: pass `--broker mqtt://HOST` or `--serve-mqtt 127.0.0.1:1883`",
            );
            Err(USAGE)
        }
    }
}

/// Whether anybody is there, in a few words.
fn knock(broker: &Broker) -> String {
    match reach(broker) {
        Ok(()) => "reachable".to_owned(),
        Err(error) => {
            format!("not reachable ({error}); the gateway will keep retrying")
        }
    }
}

fn reach(broker: &Broker) -> std::io::Result<()> {
    let mut last = std::io::Error::other("the host name did not resolve to an address");
    for address in broker.host.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, PATIENCE) {
            Ok(_) => return Ok(()),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// The configuration, and the token that it names unless there is one.
fn write_files(plan: &Plan, path: &Path) -> Result<(), u8> {
    let mut files = Vec::new();
    let token = path.with_file_name(file::TOKEN_FILE);
    if plan.has_token() && !token.exists() {
        let random = [(); 3].map(|()| format!("{:016x}", OsRng.next_u64()));
        files.push((&*token, random.concat() + "\n", 0o600));
    }
    files.push((path, plan.to_string(), 0o666));
    for (file, text, mode) in files {
        if let Err(error) = write_new(file, &text, mode) {
            let code = terminal::fail_with(format!("{}: {error}", file.display()));
            if plan.container.is_some() {
                terminal::note(format!(
                    r#"the container needs a writable directory: run it with `{} -v "$PWD:/etc/weida-gateway"`; with a rootless engine, use `--user 0`"#,
                    container::USER
                ));
            } else {
                terminal::note(
                    "change to a writable directory, or choose another path with `--config FILE`",
                );
            }
            return Err(code);
        }
        terminal::note(format!("wrote {}", file.display()));
    }
    Ok(())
}

fn write_new(path: &Path, text: &str, mode: u32) -> std::io::Result<()> {
    if let Some(folder) = path.parent().filter(|it| !it.as_os_str().is_empty()) {
        std::fs::create_dir_all(folder)?;
    }
    let mut options = std::fs::File::options();
    let mut file = options.write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
