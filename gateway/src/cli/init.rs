//! `init`: writes a configuration for the user's brokers, tests it, and prints the next steps.
//!
//! The routes come from the interactive [`dialog`]. With `--join`, [`join`] instead generates
//! routes between all brokers, and with `--to` from each of them to a weida path.

mod container;
mod detect;
mod dialog;
mod join;
mod logins;
mod next_steps;

use std::io::{IsTerminal as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use weida_engine::config::files::{folder_of, share_with_gateway};
use zeroize::Zeroizing;

use self::container::Container;
use self::dialog::Dialog;
use self::join::{Listeners, listener_flag, listener_help};
use self::logins::ClientLogins;
use super::draft::{
    ConfigDraft, Password, UrlArgument, UrlError, WeidaAddress, toml_entry, url_forms,
    without_login,
};
use super::serving::TOKEN_FILE;
use super::{Exit, GlobalArgs, IMAGE_VARIABLE, check, terminal};
use crate::config::{DEFAULT_FILE, SYSTEM_DATA_DIR, is_service_file};

const DEFAULT_ADMIN_PORT: u16 = 7480;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[arg(long = "broker", value_name = "URL", help = broker_help())]
    brokers: Vec<String>,
    /// File that contains the password for the users in the broker URLs.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Do not ask for routes: copy the messages of each broker to all others and to weida peers.
    /// This is the default with --broker if standard input is not a terminal.
    #[arg(long)]
    join: bool,
    /// Route only between each broker and weida peers. Implies --join.
    #[arg(long)]
    weida_only: bool,
    /// Do not ask for routes: publish the messages of each broker at this weida path, such as
    /// `/plant`. The flags that imply --join then only add their listeners.
    #[arg(long, value_name = "PATH", value_parser = WeidaAddress::parse_path)]
    #[arg(conflicts_with_all = ["join", "weida_only"])]
    to: Option<WeidaAddress>,
    #[arg(long = listener_flag(), value_name = "ADDR", help = listener_help())]
    serve: Option<SocketAddr>,
    /// Listen address for weida peers. If a broker has a login, they need the key that `init`
    /// creates. Otherwise any peer that can reach it can use the routes. Implies --join. Default:
    /// 127.0.0.1:7443.
    #[arg(long, value_name = "ADDR")]
    weida: Option<SocketAddr>,
    /// Listen address for the dashboard, admin API and metrics. Default: 127.0.0.1:7480.
    #[arg(long, value_name = "ADDR")]
    admin: Option<SocketAddr>,
    /// Directory for the gateway's key and stored messages, relative to the configuration file.
    /// With --image, the default is the image's volume.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Generate the configuration for a container of this image and print the command that starts
    /// it. Set automatically inside the image.
    #[arg(long, value_name = "NAME", env = IMAGE_VARIABLE)]
    image: Option<String>,
    /// Container network. Default: `host`. On any other network, the listen addresses become
    /// published ports.
    #[arg(long, value_name = "NAME", requires = "image")]
    network: Option<String>,
    /// Do not look for brokers or test the connections.
    #[arg(long)]
    offline: bool,
}

fn broker_help() -> String {
    format!(
        "Broker URL: {}. For a login, write `USER@HOST`. Append `#` and a topic filter, exchange, \
         address or prefix to choose what to read. Can be repeated",
        url_forms()
    )
}

/// Everything that `init` is about to write.
#[derive(Debug)]
struct GeneratedConfig {
    /// The path of the configuration file.
    path: PathBuf,
    draft: ConfigDraft,
    /// For each broker in `draft`, the text after `#` in its URL: the topic filter, exchange or
    /// address to read.
    selectors: Vec<Option<String>>,
    /// The passwords that the user typed, by broker name.
    passwords: Vec<(String, Zeroizing<String>)>,
    listeners: Listeners,
    logins: ClientLogins,
    /// Whether the routes are those of `--join`.
    is_joined: bool,
    /// The admin address, as seen from outside a container.
    admin: SocketAddr,
    container: Option<Container>,
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let path = global.config.clone().unwrap_or_else(|| DEFAULT_FILE.into());
    if path.symlink_metadata().is_ok() {
        return Err(terminal::fail_with(format!(
            "{} already exists: edit it, remove it, or choose another path with `--config FILE`",
            path.display()
        )));
    }
    let generated = GeneratedConfig::new(arguments, path).and_then(GeneratedConfig::write)?;
    let global = GlobalArgs {
        config: Some(generated.path.clone()),
        ..global.clone()
    };
    let code = check::run(
        &global,
        &check::Arguments::with_defaults(!arguments.offline),
    );
    next_steps::print(&generated, code);
    Ok(code)
}

impl GeneratedConfig {
    fn new(arguments: &Arguments, path: PathBuf) -> Result<Self, Exit> {
        let container = arguments.image.clone();
        let default_admin = (Ipv4Addr::LOCALHOST, DEFAULT_ADMIN_PORT).into();
        let mut generated = Self {
            path,
            draft: ConfigDraft::default(),
            selectors: Vec::new(),
            passwords: Vec::new(),
            listeners: Listeners::default(),
            logins: ClientLogins::default(),
            is_joined: false,
            admin: arguments.admin.unwrap_or(default_admin),
            container: container.map(|image| Container::new(image, arguments.network.clone())),
        };
        let image_data = generated
            .container
            .as_ref()
            .map(|_| Path::new(SYSTEM_DATA_DIR));
        let data_dir = arguments.data_dir.as_deref().or(image_data);
        generated
            .draft
            .gateway
            .extend(data_dir.map(|folder| toml_entry("data_dir", folder.display())));
        for text in &arguments.brokers {
            generated.add_broker_from_flag(text, arguments)?;
        }

        let has_flags = !arguments.brokers.is_empty() || arguments.serve.is_some();
        let implies_join =
            arguments.weida_only || arguments.weida.is_some() || arguments.serve.is_some();
        // `docker run -i` passes the answers through a pipe, so a dialog needs no terminal.
        let mut use_join_routes =
            arguments.join || implies_join || has_flags && !std::io::stdin().is_terminal();
        let mut dialog = Dialog::new(arguments);
        let has_routes = use_join_routes || arguments.to.is_some();
        if !(has_routes && has_flags) {
            dialog.ask_for_brokers(&mut generated)?;
        }
        generated.check_logins(arguments)?;
        if generated.is_for_service() {
            generated.copy_password_file(arguments)?;
        }
        // With a single broker in a container, route between that broker and the gateway's own
        // listener.
        use_join_routes |= generated.container.is_some() && generated.draft.brokers.len() == 1;
        if let Some(path) = &arguments.to {
            join::add_routes_to_path(&mut generated, arguments, path)?;
        } else if use_join_routes {
            generated.is_joined = true;
            join::add_routes(&mut generated, arguments)?;
        } else {
            if generated.draft.brokers.is_empty() {
                join::add_clients(&mut generated, arguments, false)?;
                generated.selectors.push(None);
            }
            dialog.ask_for_routes(&mut generated)?;
        }
        generated.draft = generated.draft.without_unused_brokers();
        join::add_peer_listener(&mut generated, arguments)?;

        let bind = generated.bind_address(generated.admin);
        generated
            .draft
            .admin
            .extend((bind != default_admin).then(|| toml_entry("bind", bind)));
        generated
            .draft
            .admin
            .push(toml_entry("token_file", TOKEN_FILE));
        Ok(generated)
    }

    fn add_broker_from_flag(&mut self, text: &str, arguments: &Arguments) -> Result<(), Exit> {
        const PASSWORD: &str = "do not put a password in the URL, because other local users can \
            see command-line arguments; use --password-file";
        let fail = |error: &dyn std::fmt::Display| {
            terminal::usage(format!("--broker {}: {error}", without_login(text)))
        };
        let (address, selector) = split_selector(text);
        let (url, login) = match UrlArgument::parse(address) {
            // If the password contains a `#`, the URL is cut there and `USER:PASS` parses as a host
            // with an invalid port.
            Err(UrlError::Port) if selector.is_some_and(|rest| rest.contains('@')) => {
                Err(fail(&PASSWORD))
            }
            Ok((_, login)) if login.password.is_some() => Err(fail(&PASSWORD)),
            parsed => parsed.map_err(|error| fail(&error)),
        }?;
        if let Some(problem) = self.unreachable_from_container(&url) {
            return Err(terminal::usage(problem));
        }
        let mut broker = self.draft.new_broker(url, login.user);
        broker.password = broker
            .user
            .as_ref()
            .and_then(|_| self.password_from_flag(arguments));
        self.draft.brokers.push(broker);
        self.selectors.push(selector.map(str::to_owned));
        Ok(())
    }

    fn check_logins(&self, arguments: &Arguments) -> Result<(), Exit> {
        let mut logins = self
            .draft
            .brokers
            .iter()
            .filter(|broker| broker.user.is_some());
        if arguments.password_file.is_some() && logins.clone().next().is_none() {
            return Err(terminal::usage(
                "--password-file requires a user in a broker URL, as in `SCHEME://USER@HOST`",
            ));
        }
        match logins.find(|broker| broker.password.is_none()) {
            Some(broker) => Err(terminal::usage(format!(
                "the URL for {} includes a user: pass the password with `--password-file FILE`, \
                 in a file that only its owner can read",
                broker.url
            ))),
            None => Ok(()),
        }
    }

    /// Returns whether the packaged service will run the file.
    fn is_for_service(&self) -> bool {
        self.container.is_none() && is_service_file(&self.path)
    }

    /// Treats the password in `--password-file` like a typed one, because the service cannot read
    /// a file that is private to another user.
    fn copy_password_file(&mut self, arguments: &Arguments) -> Result<(), Exit> {
        let Some(file) = &arguments.password_file else {
            return Ok(());
        };
        let password = weida_engine::config::files::read_secret(file);
        let password = password.map_err(|error| {
            terminal::fail_with(format!("--password-file {}: {error}", file.display()))
        })?;
        let from_flag = self.password_from_flag(arguments);
        for broker in &self.draft.brokers {
            if broker.password == from_flag {
                self.passwords.push((broker.name.clone(), password.clone()));
            }
        }
        Ok(())
    }

    /// Returns `--password-file`. A file beside the configuration gets a relative path, so that
    /// both can be moved or mounted together.
    fn password_from_flag(&self, arguments: &Arguments) -> Option<Password> {
        let file = arguments.password_file.as_ref()?;
        let file = std::path::absolute(file).unwrap_or_else(|_| file.clone());
        let config = std::path::absolute(&self.path).unwrap_or_default();
        let beside = config
            .parent()
            .and_then(|folder| file.strip_prefix(folder).ok());
        Some(Password::File(beside.unwrap_or(&file).to_owned()))
    }

    /// Returns the error for a URL that points into the gateway's own container.
    fn unreachable_from_container(&self, url: &UrlArgument) -> Option<String> {
        if !url.is_local() {
            return None;
        }
        let network = self.container_network()?;
        Some(format!(
            "on network {network}, {url} points to the gateway's own container: use the broker's \
             container name or host name, or `--network host`"
        ))
    }

    /// Returns the container's network, or `None` if the gateway uses the host network.
    fn container_network(&self) -> Option<&str> {
        self.container.as_ref()?.custom_network()
    }

    /// Returns the address to bind so that the gateway is reachable from the host at `address`.
    fn bind_address(&self, address: SocketAddr) -> SocketAddr {
        match self.container_network() {
            Some(_) => (Ipv4Addr::UNSPECIFIED, address.port()).into(),
            None => address,
        }
    }

    /// Returns a name that no file beside the configuration has.
    fn unused_file(&self, stem: &str, extension: &str) -> String {
        let mut file = format!("{stem}.{extension}");
        let mut number = 1;
        while self.path.with_file_name(&file).symlink_metadata().is_ok() {
            number += 1;
            file = format!("{stem}.{number}.{extension}");
        }
        file
    }

    /// Writes the password files, the clients' logins, the admin token (unless it exists) and the
    /// configuration.
    fn write(mut self) -> Result<Self, Exit> {
        for (name, password) in std::mem::take(&mut self.passwords) {
            let Some(index) = self
                .draft
                .brokers
                .iter()
                .position(|broker| broker.name == name)
            else {
                continue;
            };
            let file = self.unused_file(&name, "password");
            self.write_file(&self.path.with_file_name(&file), &password, 0o600)?;
            self.draft.brokers[index].password = Some(Password::File(file.into()));
        }
        self.write_logins()?;
        let token_file = self.path.with_file_name(TOKEN_FILE);
        if !token_file.exists() {
            let random = [(); 3].map(|()| format!("{:016x}", rand::random::<u64>()));
            self.write_file(&token_file, &(random.concat() + "\n"), 0o600)?;
        }
        self.write_file(&self.path, &self.draft.to_string(), 0o666)?;
        Ok(self)
    }

    fn write_file(&self, path: &Path, text: &str, mode: u32) -> Result<(), Exit> {
        let create = || {
            std::fs::create_dir_all(path.parent().unwrap_or_else(|| Path::new("")))?;
            let mut options = std::fs::File::options();
            let mut file = options.write(true).create_new(true).mode(mode).open(path)?;
            // A container runs as the user who has run `init`.
            if self.container.is_none() {
                share_with_gateway(&file, folder_of(path))?;
            }
            file.write_all(text.as_bytes())?;
            file.sync_all()
        };
        create().map_err(|error| {
            let advice = match self.container {
                Some(_) => container::WRITABLE_ADVICE,
                None => {
                    "change to a writable directory, or choose another path with `--config FILE`"
                }
            };
            terminal::fail_with(format!("{}: {error}\n{advice}", path.display()))
        })?;
        terminal::note(format!("wrote {}", path.display()));
        Ok(())
    }
}

/// Splits a URL at its first `#`.
fn split_selector(text: &str) -> (&str, Option<&str>) {
    match text.split_once('#') {
        Some((address, selector)) => (address, Some(selector)),
        None => (text, None),
    }
}
