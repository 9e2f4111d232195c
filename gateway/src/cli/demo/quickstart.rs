//! `quickstart`: generates a configuration and a key, runs a gateway, and prints commands
//! to try.

mod file;

use std::io::{self, IsTerminal as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, ToSocketAddrs as _, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use futures_util::FutureExt as _;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use weida_engine::config::{Bind, Secret};

use super::{Demo, Endpoints, Sample};
use crate::cli::ports::{self, reachable};
use crate::cli::run::{block_on, finish, runtime};
use crate::cli::{Exit, GlobalArgs, config_input, is_running, quickstart_dir, serving, terminal};
use crate::config::{Config, DEFAULT_FILE, load};
use crate::hints;
use crate::process::{ExitStatus, Started};

#[derive(Debug, Args)]
pub(in crate::cli) struct Arguments {
    /// Directory for the configuration and the key. Created if it does not exist. Default:
    /// `$STATE_DIRECTORY/quickstart`, or else `weida-gateway-data`.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Listen address for MQTT clients; port 0 picks a free port. Default: 127.0.0.1:1883, or the
    /// next free port. In the image, all default addresses are on 0.0.0.0.
    #[arg(long, value_name = "ADDR", value_parser = parse_address)]
    mqtt: Option<SocketAddr>,
    /// Listen address for weida peers. Default: 127.0.0.1:7443, or the next free port.
    #[arg(long, value_name = "ADDR", value_parser = parse_address)]
    weida: Option<SocketAddr>,
    /// Listen address for the dashboard, admin API and metrics. Their token is in the directory.
    /// Default: 127.0.0.1:7480, or the next free port.
    #[arg(long, value_name = "ADDR", value_parser = parse_address)]
    admin: Option<SocketAddr>,
    /// Print the addresses as one line of JSON instead of text.
    #[arg(long)]
    json: bool,
    /// Run built-in clients that keep messages moving over MQTT, AMQP 1.0, ZeroMQ and weida until
    /// Ctrl-C.
    #[arg(long)]
    demo: bool,
    /// Also send demo messages to this NATS server, for example localhost:4222, under `demo.>`. The
    /// server must not require a login.
    #[arg(long, value_name = "ADDR", value_parser = parse_nats, requires = "demo")]
    nats: Option<SocketAddr>,
}

/// The default log filter: warnings, and why an MQTT client was rejected or disconnected. The last
/// directive enables the span that names the client.
const LOG_FILTER: &str = "warn,weida_mqtt::listener=info,weida_mqtt::listener::bound=warn,\
                          weida_mqtt::broker::session::connection_handle=info";

const fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

/// Like [`parse_address`], but also accepts `nats://HOST[:PORT]`.
fn parse_nats(text: &str) -> io::Result<SocketAddr> {
    let Some(address) = text.strip_prefix("nats://") else {
        return parse_address(text);
    };
    let address = address.trim_end_matches('/');
    if address.contains('@') {
        Err(io::Error::other(
            "the demo cannot log in; use a server without a login",
        ))
    } else if address.contains(':') && !address.ends_with(']') {
        parse_address(address)
    } else {
        parse_address(&format!("{address}:4222"))
    }
}

/// Parses `IP:PORT` or resolves `HOST:PORT`.
fn parse_address(text: &str) -> io::Result<SocketAddr> {
    if let Some((scheme, _)) = text.split_once("://") {
        return Err(io::Error::other(format!(
            "unsupported URL scheme `{scheme}://`: expected IP:PORT or HOST:PORT"
        )));
    }
    let found = text
        .to_socket_addrs()
        .map_err(|error| io::Error::other(format!("expected IP:PORT or HOST:PORT: {error}")))?;
    // Prefer IPv4: not every client tries IPv6.
    let address = found.min_by_key(SocketAddr::is_ipv6);
    address.ok_or_else(|| io::Error::other("the host name did not resolve to an address"))
}

impl Arguments {
    fn file_options(&self) -> file::Options {
        let tcp = |address: SocketAddr| TcpListener::bind(address).is_ok();
        let udp = |address: SocketAddr| UdpSocket::bind(address).is_ok();
        file::Options {
            mqtt: self.mqtt.unwrap_or_else(|| free_port(1883, "MQTT", tcp)),
            weida: self.weida.unwrap_or_else(|| free_port(7443, "weida", udp)),
            admin: self
                .admin
                .unwrap_or_else(|| free_port(7480, "the dashboard", tcp)),
            demo: self.demo,
            nats: self.nats,
        }
    }
}

/// Returns the interface to listen on by default.
fn default_ip() -> IpAddr {
    if serving::is_in_image() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::LOCALHOST.into()
    }
}

/// Returns `port` on the default interface, or the next free port if it is in use.
fn free_port(port: u16, purpose: &str, is_free: impl Fn(SocketAddr) -> bool) -> SocketAddr {
    let at = |port| SocketAddr::new(default_ip(), port);
    let mut candidates = (port..port.saturating_add(20)).map(at);
    let found = candidates
        .find(|address| is_free(*address))
        .unwrap_or_else(|| at(0));
    if found.port() != port {
        terminal::note(format!(
            "port {port} is in use; using {} for {purpose}",
            match found.port() {
                0 => "a random port".to_owned(),
                other => other.to_string(),
            }
        ));
    }
    found
}

pub(in crate::cli) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    if global.explicit_config_file().is_some() {
        return Err(terminal::usage(format!(
            "quickstart generates its own configuration in --data-dir; to run your file, use `{}`",
            hints::command("run")
        )));
    }
    let signals = catch_signals().map_err(|error| {
        terminal::fail_with(format!("failed to install signal handlers: {error}"))
    })?;
    let (config, path) = prepare(arguments)?;
    // Keep the instructions on the screen; `--log info` shows the rest.
    let mut telemetry = config.telemetry.clone();
    if !arguments.json {
        LOG_FILTER.clone_into(&mut telemetry.level);
    }
    global.start_logging(&telemetry)?;
    let runtime = runtime(&config)?;
    Ok(block_on(runtime, serve(config, &path, arguments, signals)))
}

/// Catches SIGINT and SIGTERM from now on, so that a signal does not kill the process before the
/// gateway handles them.
fn catch_signals() -> io::Result<[Signal; 2]> {
    // Signal handlers are process-wide and outlive this runtime.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let _guard = runtime.enter();
    Ok([
        signal(SignalKind::interrupt())?,
        signal(SignalKind::terminate())?,
    ])
}

/// Generates the configuration, unless the user has edited it, and loads it.
fn prepare(arguments: &Arguments) -> Result<(Config, PathBuf), Exit> {
    let folder = &arguments.data_dir.clone().unwrap_or_else(quickstart_dir);
    let path = folder.join(DEFAULT_FILE);
    let io = |error: io::Error| {
        terminal::fail_with(format!(
            "failed to set up {}: {error}; choose another directory with --data-dir",
            path.display()
        ))
    };
    crate::storage::log::create_private_dir(folder).map_err(io)?;
    let input = config_input(path.clone());
    if is_running(&path) {
        return Err(terminal::fail_with(format!(
            "another gateway is using {}; stop it, or choose another directory with --data-dir",
            folder.display()
        )));
    }
    let is_edited = file::is_edited(&path).map_err(io)?;
    if !is_edited {
        serving::ensure_token(folder).map_err(io)?;
        file::write(folder, &path, &arguments.file_options()).map_err(io)?;
    }
    let (config, report) = load(&input).map_err(|errors| terminal::invalid(&errors))?;
    terminal::report(&report);
    if is_edited {
        check_edited(&config, arguments, &path)?;
    }
    serving::announce(&path);
    Ok((config, path))
}

/// Rejects an edited configuration that contradicts the arguments or needs a port that is in use.
fn check_edited(config: &Config, arguments: &Arguments, path: &Path) -> Result<(), Exit> {
    let bound = |protocol: &str| {
        let mut listeners = config
            .instances
            .iter()
            .filter(|instance| instance.listener().is_some());
        let listener = listeners.find(|listener| listener.adapter.protocol == protocol)?;
        listener.caps.addresses.first().cloned()
    };
    let requested = [
        ("--mqtt", arguments.mqtt, bound("mqtt")),
        ("--weida", arguments.weida, bound("weida")),
        (
            "--admin",
            arguments.admin,
            Some(Bind::Ip(config.admin.bind)),
        ),
    ];
    for (flag, address, configured) in requested {
        let address = address.map(Bind::Ip);
        if address.is_some() && address != configured {
            let configured =
                configured.map_or_else(|| "none".to_owned(), |address| address.to_string());
            return Err(terminal::fail_with(format!(
                "{flag} conflicts with the address in {} ({configured}); change the file or omit \
                 {flag}",
                path.display()
            )));
        }
    }
    if arguments.nats.is_some()
        && config
            .instances
            .iter()
            .all(|instance| instance.adapter.protocol != "nats")
    {
        return Err(terminal::fail_with(format!(
            "{} has no NATS broker; delete the file to regenerate it, or omit --nats",
            path.display()
        )));
    }
    if let Some(address) = ports::in_use(config).first() {
        return Err(terminal::fail_with(format!(
            "{address} is already in use; stop the program that uses it, change `bind` in {}, or \
             delete the file to regenerate it with free ports",
            path.display()
        )));
    }
    Ok(())
}

async fn serve(
    config: Config,
    path: &Path,
    arguments: &Arguments,
    mut signals: [Signal; 2],
) -> Exit {
    let stop = CancellationToken::new();
    let ended = CancellationToken::new();
    let (on_start, started) = oneshot::channel();
    let gateway = async {
        let report = crate::start(config, stop.clone(), move |started: Started| {
            // The receiver lives until the gateway ends.
            let _: Result<(), Started> = on_start.send(started);
        })
        .await;
        ended.cancel();
        report
    };
    let console = async {
        // If the gateway fails to start, it reports the error itself.
        let Ok(started) = started.await else {
            return Exit::Success;
        };
        let mut signals = signals.iter_mut();
        if signals.any(|signal| signal.recv().now_or_never().is_some()) {
            stop.cancel();
            return Exit::Success;
        }
        let addresses = Addresses::new(&started, path, arguments.nats);
        let code = if arguments.demo {
            let demo = Box::pin(run_demo(&started, &addresses, arguments));
            ended
                .run_until_cancelled(demo)
                .await
                .unwrap_or(Exit::Success)
        } else {
            print_instructions(&addresses, None, arguments)
        };
        if code != Exit::Success {
            stop.cancel();
        }
        code
    };
    let (report, code) = tokio::join!(gateway, console);
    match report.exit {
        // Abandoning a few demo messages, for example in a paused route, is not a failure.
        ExitStatus::DrainExpired if arguments.demo => code,
        _ => finish(&report).max(code),
    }
}

/// Runs the demo. Returns only if it fails, with the exit code.
async fn run_demo(started: &Started, addresses: &Addresses, arguments: &Arguments) -> Exit {
    let Some(demo) = Demo::new(&addresses.endpoints, Arc::clone(&started.state)) else {
        return terminal::fail_with(format!(
            "{} lacks the demo's AMQP or ZeroMQ listener; delete the file to regenerate it, or \
             omit --demo",
            addresses.config.display()
        ));
    };
    let output = async {
        let code = print_instructions(addresses, Some(&demo.samples().await), arguments);
        if code != Exit::Success {
            return code;
        }
        if arguments.json {
            return std::future::pending().await;
        }
        match demo.print_progress().await {}
    };
    tokio::select! {
        error = demo.run() => terminal::fail(&error),
        code = output => code,
    }
}

/// Prints the addresses, the demo's first messages and commands to try.
fn print_instructions(
    addresses: &Addresses,
    samples: Option<&[Sample<'_>]>,
    arguments: &Arguments,
) -> Exit {
    if !arguments.json {
        return terminal::out(addresses.to_text(samples));
    }
    let mut line = addresses.to_json();
    if let Some(samples) = samples {
        line["demo"] = samples.iter().map(Sample::to_json).collect();
    }
    terminal::out(line)
}

/// The gateway's addresses, as a client on this machine reaches them.
struct Addresses {
    fingerprint: String,
    endpoints: Endpoints,
    /// The address that the admin API is bound to.
    admin: SocketAddr,
    config: PathBuf,
    token: Option<Secret>,
}

impl Addresses {
    fn new(started: &Started, path: &Path, nats: Option<SocketAddr>) -> Self {
        let found = |protocol: &str| {
            let found = started
                .listeners
                .iter()
                .find(|bound| bound.protocol == protocol);
            found.and_then(|bound| bound.address.ip()).map(reachable)
        };
        let bound = |protocol: &str| found(protocol).unwrap_or(loopback(0));
        let config = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let active = started.state.config();
        Self {
            token: active.and_then(|config| config.admin.token.clone()),
            fingerprint: started.state.fingerprint_text(),
            endpoints: Endpoints {
                mqtt: bound("mqtt"),
                weida: format!(
                    "weida://{}@{}",
                    started.state.fingerprint_text(),
                    bound("weida")
                ),
                path: file::path(found("amqp10").is_some()),
                amqp: found("amqp10"),
                zmq: found("zmq"),
                nats,
            },
            admin: started.admin,
            config,
        }
    }

    fn to_json(&self) -> serde_json::Value {
        let Endpoints {
            mqtt,
            weida,
            path,
            amqp,
            zmq,
            ..
        } = &self.endpoints;
        let token_file = self.token.as_ref().and_then(Secret::path);
        serde_json::json!({
            "schema": 1,
            "fingerprint": self.fingerprint,
            "mqtt": mqtt.to_string(),
            "weida": weida,
            "subscribe": format!("{weida}{path}"),
            "push": format!("{weida}/to-mqtt"),
            "amqp": amqp.map(|address| address.to_string()),
            "zeromq": zmq.map(|address| address.to_string()),
            "admin": format!("http://{}", reachable(self.admin)),
            "token_file": token_file.and_then(|file| std::path::absolute(file).ok()),
            "config": self.config,
            "pid": std::process::id(),
        })
    }

    fn to_text(&self, samples: Option<&[Sample<'_>]>) -> String {
        let Endpoints {
            mqtt,
            weida,
            path,
            amqp,
            zmq,
            nats,
        } = &self.endpoints;
        let client = format!("-h {} -p {}", mqtt.ip(), mqtt.port());
        let mut others = String::new();
        for (name, address) in [("AMQP 1.0", amqp), ("ZeroMQ", zmq)] {
            if let Some(address) = address {
                others += &format!("  {name:<10} {address}\n");
            }
        }
        let is_terminal = io::stdout().is_terminal();
        let dashboard = serving::dashboard_lines(self.admin, self.token.as_ref(), is_terminal);
        let mut demo = String::new();
        let mut filter = "plant.#";
        if let Some(samples) = samples {
            // This filter excludes the demo's own messages.
            filter = "plant.7.#";
            demo += "\nMQTT and AMQP clients write to the path /plant, and three protocols read it. \
                Open the\ndashboard to watch them. These messages have arrived:\n\n";
            for sample in samples {
                demo += &format!("  {sample}\n");
            }
            if nats.is_none() {
                demo += "\nTo include a NATS server, restart with --nats HOST:4222.\n";
            }
        }
        format!(
            "weida-gateway {version} is running. Press Ctrl-C to stop it.

{dashboard}  MQTT       {mqtt}
{others}  weida      {weida}{path}
  Config     {config}
{demo}
To send your own messages, run each command in its own terminal. They need the Mosquitto
clients and the weida command (cargo install --path weida/runtime).

  # MQTT to weida
  weida sub --filter '{filter}' '{weida}{path}'
  mosquitto_pub {client} -t plant/7/temp -m 21.5 -q 1

  # weida to MQTT
  mosquitto_sub {client} -t 'cmd/#' -v
  echo open | weida send --topic cmd.7.open '{weida}/to-mqtt'
",
            version = env!("CARGO_PKG_VERSION"),
            config = self.config.display(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses() -> Addresses {
        Addresses {
            fingerprint: "sha256:ab".into(),
            endpoints: Endpoints {
                mqtt: loopback(1),
                weida: "weida://sha256:ab@127.0.0.1:2".into(),
                path: "/mqtt",
                amqp: Some(loopback(4)),
                zmq: None,
                nats: None,
            },
            admin: loopback(3),
            config: "/x/gateway.toml".into(),
            token: None,
        }
    }

    #[test]
    fn nats_server_may_be_a_url() {
        for text in [
            "127.0.0.1:4222",
            "nats://127.0.0.1:4222/",
            "nats://127.0.0.1",
        ] {
            assert_eq!(parse_nats(text).unwrap(), loopback(4222));
        }
        let error = parse_nats("tls://127.0.0.1:4222").unwrap_err();
        assert!(error.to_string().starts_with("unsupported URL scheme"));
    }

    #[test]
    fn json_output_is_one_line() {
        let line = addresses().to_json().to_string();
        assert!(!line.contains('\n'));
        let value: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(value["subscribe"], "weida://sha256:ab@127.0.0.1:2/mqtt");
        assert_eq!(value["mqtt"], "127.0.0.1:1");
    }

    #[test]
    fn printed_commands_have_the_bound_ports() {
        let text = addresses().to_text(None);
        assert!(text.contains("mosquitto_pub -h 127.0.0.1 -p 1 -t plant/7/temp"));
        assert!(text.contains("weida sub --filter 'plant.#' 'weida://sha256:ab@127.0.0.1:2/mqtt'"));
        assert!(text.contains("weida      weida://sha256:ab@127.0.0.1:2/mqtt\n"));
        assert!(text.contains("AMQP 1.0   127.0.0.1:4\n") && !text.contains("ZeroMQ"));
    }

    #[test]
    fn port_in_use_is_skipped() {
        let others = [1883, 1884];
        let is_free = |address: SocketAddr| !others.contains(&address.port());
        assert_eq!(free_port(1883, "MQTT", is_free), loopback(1885));
        assert_eq!(free_port(7443, "weida", is_free), loopback(7443));
        assert_eq!(free_port(1883, "MQTT", |_| false), loopback(0));
    }

    #[test]
    fn host_name_is_resolved() {
        assert_eq!(parse_address("127.0.0.1:5").unwrap(), loopback(5));
        assert_eq!(parse_address("localhost:5").unwrap(), loopback(5));
        assert!(parse_address("localhost").is_err() && parse_address("1883").is_err());
    }
}
