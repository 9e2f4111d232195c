//! `quickstart`: a working gateway on loopback from nothing: it writes a configuration, makes a key, runs, and says what
//! to try. `[issue 2, F16]`

mod file;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, ToSocketAddrs as _, UdpSocket};
use std::path::{Path, PathBuf};

use clap::Args;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::run::{finish, runtime, to_end};
use super::{Common, FAILED, INVALID, OK, USAGE, demo, ports, terminal};
use crate::config::valid::Bind;
use crate::config::{Config, Input, load};
use crate::identity;
use crate::supervisor::{self, Started};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Directory for the configuration and the key. Created if it does not exist.
    #[arg(long, value_name = "DIR", default_value = "weida-gateway-data")]
    data_dir: PathBuf,
    /// Listen address for MQTT clients; port 0 picks a free port. Default: 127.0.0.1:1883, or the
    /// next free port.
    #[arg(long, value_name = "ADDR", value_parser = address)]
    mqtt: Option<SocketAddr>,
    /// Listen address for weida peers. Default: 127.0.0.1:7443, or the next free port.
    #[arg(long, value_name = "ADDR", value_parser = address)]
    weida: Option<SocketAddr>,
    /// Listen address for the dashboard, admin API and metrics. Default: 127.0.0.1:7480, or the
    /// next free port.
    #[arg(long, value_name = "ADDR", value_parser = address)]
    admin: Option<SocketAddr>,
    /// Print one line of JSON instead of text.
    #[arg(long)]
    json: bool,
    /// Run built-in clients that keep messages moving over MQTT, AMQP 1.0, ZeroMQ and weida until
    /// Ctrl-C.
    #[arg(long)]
    demo: bool,
    /// Also send demo messages to this NATS server, for example localhost:4222, under `demo.>`. The
    /// server must not require a login.
    #[arg(long, value_name = "ADDR", value_parser = address, requires = "demo")]
    nats: Option<SocketAddr>,
}

/// What a quickstart shows beside what can be tried: warnings, and why a client was not let in or cut.
const SHOWN: &str = "warn,weida_mqtt::io=info";

/// Where a quickstart listens when nobody says so.
const fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

/// `IP:PORT`, or a name that this machine resolves.
fn address(text: &str) -> Result<SocketAddr, String> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let mut found = text
        .to_socket_addrs()
        .map_err(|error| format!("no IP:PORT or NAME:PORT: {error}"))?
        .collect::<Vec<_>>();
    // Clients that are told a name try IPv4 everywhere, IPv6 not everywhere.
    found.sort_by_key(SocketAddr::is_ipv6);
    found
        .first()
        .copied()
        .ok_or_else(|| "the name has no address".to_owned())
}

impl Arguments {
    fn addresses(&self) -> file::Addresses {
        let tcp = |at: SocketAddr| TcpListener::bind(at).is_ok();
        let udp = |at: SocketAddr| UdpSocket::bind(at).is_ok();
        file::Addresses {
            mqtt: self.mqtt.unwrap_or_else(|| usual(1883, "MQTT", tcp)),
            weida: self.weida.unwrap_or_else(|| usual(7443, "weida", udp)),
            admin: self.admin.unwrap_or_else(|| usual(7480, "the page", tcp)),
            demo: self.demo,
            nats: self.nats,
        }
    }
}

/// The usual port, or one behind it: a broker that runs here already is no reason to stop.
fn usual(port: u16, what: &str, is_free: impl Fn(SocketAddr) -> bool) -> SocketAddr {
    let mut near = (port..port.saturating_add(20)).map(loopback);
    let found = near.find(|it| is_free(*it)).unwrap_or(loopback(0));
    if found.port() != port {
        terminal::note(format!(
            "port {port} is taken; {what} is at {}",
            found.port()
        ));
    }
    found
}

pub(super) fn run(common: &Common, arguments: &Arguments) -> u8 {
    if let Some(file) = common.named_file() {
        let file = file.display();
        terminal::fail_with(format!(
            "quickstart writes and runs its own file, in --data-dir; `weida-gateway --config {file} run` runs this one"
        ));
        return USAGE;
    }
    let (config, path) = match prepare(arguments) {
        Ok(prepared) => prepared,
        Err(code) => return code,
    };
    // The screen belongs to what can be tried; `--log info` shows the rest.
    let mut telemetry = config.telemetry.clone();
    if !arguments.json {
        SHOWN.clone_into(&mut telemetry.level);
    }
    if let Err(code) = common.start_logging(&telemetry) {
        return code;
    }
    let runtime = match runtime(&config) {
        Ok(runtime) => runtime,
        Err(code) => return code,
    };
    to_end(runtime, serve(config, &path, arguments))
}

/// Writes what is missing in the folder and reads it back.
fn prepare(arguments: &Arguments) -> Result<(Config, PathBuf), u8> {
    let folder = &arguments.data_dir;
    let path = folder.join("gateway.toml");
    let io = |error: &std::io::Error| {
        terminal::fail_with(format!("{}: {error}", path.display()));
        FAILED
    };
    identity::make_folder(folder).map_err(|error| io(&error))?;
    // Ports are looked for when there is something to write only.
    let written = !path.exists()
        && file::write_new(&path, &arguments.addresses()).map_err(|error| io(&error))?;
    let input = Input::from_process(path.clone());
    let (config, report) = load(&input).map_err(|report| {
        terminal::report(&report);
        INVALID
    })?;
    terminal::report(&report);
    if !written {
        still_there(&config, arguments, &path)?;
    }
    Ok((config, path))
}

/// A file of an earlier start is run as it stands; addresses that say something else are not dropped in silence.
fn still_there(config: &Config, arguments: &Arguments, path: &Path) -> Result<(), u8> {
    let bound = |protocol: &str| {
        config
            .listen
            .iter()
            .find(|it| it.protocol() == protocol)
            .and_then(|it| it.binds().into_iter().next())
    };
    let asked = [
        ("--mqtt", arguments.mqtt, bound("mqtt")),
        ("--weida", arguments.weida, bound("weida")),
        (
            "--admin",
            arguments.admin,
            Some(Bind::Ip(config.admin.bind)),
        ),
    ];
    for (flag, wanted, has) in asked {
        let wanted = wanted.map(Bind::Ip);
        if wanted.is_some() && wanted != has {
            let has = has.map_or_else(|| "none".to_owned(), |it| it.to_string());
            terminal::fail_with(format!(
                "{} is there already and says {has}; edit it, or leave {flag} out",
                path.display()
            ));
            return Err(FAILED);
        }
    }
    if arguments.nats.is_some() && config.brokers.iter().all(|it| it.nats().is_none()) {
        return Err(terminal::fail_with(format!(
            "{} is there already and names no NATS server; name another --data-dir, or leave --nats out",
            path.display()
        )));
    }
    if let Some(at) = ports::taken(config).first() {
        terminal::fail_with(format!(
            "{} says {at}, and another program has that port, perhaps a quickstart that still runs: end it, change `bind` in the file, or delete the folder to begin anew at free ports",
            path.display()
        ));
        return Err(FAILED);
    }
    Ok(())
}

async fn serve(config: Config, path: &Path, arguments: &Arguments) -> u8 {
    let stop = CancellationToken::new();
    let ended = CancellationToken::new();
    let (tell, told) = oneshot::channel();
    let gateway = async {
        let report = supervisor::start(config, stop.clone(), move |started: Started| {
            // The receiver lives until the gateway ends.
            let _: Result<(), Started> = tell.send(started);
        })
        .await;
        ended.cancel();
        report
    };
    let front = async {
        // An error here means that the gateway did not start; it says so itself.
        let Ok(started) = told.await else { return OK };
        let places = Places::of(&started, path, arguments.nats);
        let code = announce(&places, arguments).await;
        if code != OK {
            stop.cancel();
        } else if arguments.demo && !arguments.json {
            // It ends with the gateway, whoever notices first.
            tokio::select! {
                () = ended.cancelled() => {}
                _cut = demo::flow(&places.doors) => {}
            }
        }
        code
    };
    let (report, code) = tokio::join!(gateway, front);
    finish(&report).max(code)
}

/// Says what can be tried, after trying it itself when asked to.
async fn announce(places: &Places, arguments: &Arguments) -> u8 {
    let mut crossed = None;
    if arguments.demo {
        match demo::run(&places.doors).await {
            Ok(messages) => crossed = Some(messages),
            Err(error) => return terminal::fail(&error),
        }
    }
    if arguments.json {
        let mut line = places.to_json();
        if let Some(messages) = &crossed {
            line["demo"] = messages.iter().map(demo::Crossed::to_json).collect();
        }
        return terminal::out(line);
    }
    for message in crossed.iter().flatten() {
        terminal::out(message);
    }
    if crossed.is_some() && arguments.nats.is_none() {
        terminal::out(
            "NATS needs a server: `--nats HOST:4222` with another `--data-dir` takes yours into the demo\n",
        );
    }
    terminal::out(places.to_text())
}

/// Addresses as a person or script on this machine reaches them.
struct Places {
    fingerprint: String,
    doors: demo::Doors,
    admin: SocketAddr,
    config: PathBuf,
}

impl Places {
    fn of(started: &Started, path: &Path, nats: Option<SocketAddr>) -> Self {
        let found = |protocol: &str| {
            let found = started.listeners.iter().find(|it| it.protocol == protocol);
            found.and_then(|it| it.address.ip()).map(reachable)
        };
        let bound = |protocol: &str| found(protocol).unwrap_or(loopback(0));
        Self {
            fingerprint: started.fingerprint.to_string(),
            doors: demo::Doors {
                mqtt: bound("mqtt"),
                weida: format!("weida://{}@{}", started.fingerprint, bound("weida")),
                amqp: found("amqp10"),
                zmq: found("zmq"),
                nats,
            },
            admin: reachable(started.admin),
            config: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()),
        }
    }

    fn to_json(&self) -> serde_json::Value {
        let demo::Doors {
            mqtt,
            weida,
            amqp,
            zmq,
            ..
        } = &self.doors;
        serde_json::json!({
            "schema": 1,
            "fingerprint": self.fingerprint,
            "mqtt": mqtt.to_string(),
            "weida": weida,
            "subscribe": format!("{weida}/mqtt"),
            "push": format!("{weida}/to-mqtt"),
            "amqp": amqp.map(|it| it.to_string()),
            "zeromq": zmq.map(|it| it.to_string()),
            "admin": format!("http://{}", self.admin),
            "config": self.config,
            "pid": std::process::id(),
        })
    }

    fn to_text(&self) -> String {
        let demo::Doors {
            mqtt,
            weida,
            amqp,
            zmq,
            ..
        } = &self.doors;
        let client = format!("-h {} -p {}", mqtt.ip(), mqtt.port());
        let mut others = String::new();
        for (name, door) in [("AMQP 1.0", amqp), ("ZeroMQ", zmq)] {
            if let Some(door) = door {
                others += &format!("  {name:<9} {door}\n");
            }
        }
        format!(
            "weida-gateway {version} is running; stop it with Ctrl-C

  page      http://{admin}/
  MQTT      {mqtt}
  weida     {weida}
{others}  config    {config}

A message from MQTT to weida, in two other terminals; `cargo install --path weida/runtime` brings the command `weida`:

  weida sub --filter 'plant.#' '{weida}/mqtt'
  mosquitto_pub {client} -t plant/7/temp -m 21.5 -q 1

and one from weida to MQTT:

  mosquitto_sub {client} -t 'cmd/#' -v
  echo open | weida send --topic cmd.7.open '{weida}/to-mqtt'
",
            version = env!("CARGO_PKG_VERSION"),
            admin = self.admin,
            config = self.config.display(),
        )
    }
}

/// Where everything is bound, loopback reaches it.
fn reachable(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(match address {
            SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
            SocketAddr::V6(_) => IpAddr::V6(std::net::Ipv6Addr::LOCALHOST),
        });
    }
    address
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places() -> Places {
        Places {
            fingerprint: "sha256:ab".into(),
            doors: demo::Doors {
                mqtt: loopback(1),
                weida: "weida://sha256:ab@127.0.0.1:2".into(),
                amqp: Some(loopback(4)),
                zmq: None,
                nats: None,
            },
            admin: loopback(3),
            config: "/x/gateway.toml".into(),
        }
    }

    #[test]
    fn the_line_for_scripts_is_one_line() {
        let line = places().to_json().to_string();
        assert!(!line.contains('\n'));
        let value: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(value["subscribe"], "weida://sha256:ab@127.0.0.1:2/mqtt");
        assert_eq!(value["mqtt"], "127.0.0.1:1");
    }

    #[test]
    fn people_get_commands_with_the_real_ports() {
        let text = places().to_text();
        assert!(text.contains("mosquitto_pub -h 127.0.0.1 -p 1 -t plant/7/temp"));
        assert!(text.contains("weida sub --filter 'plant.#' 'weida://sha256:ab@127.0.0.1:2/mqtt'"));
        assert!(text.contains("AMQP 1.0  127.0.0.1:4\n") && !text.contains("ZeroMQ"));
    }

    /// Somebody who tries the gateway has a broker, and that has the usual port.
    #[test]
    fn a_port_that_is_taken_is_passed_by() {
        let others = [1883, 1884];
        let is_free = |at: SocketAddr| !others.contains(&at.port());
        assert_eq!(usual(1883, "MQTT", is_free), loopback(1885));
        assert_eq!(usual(7443, "weida", is_free), loopback(7443));
        assert_eq!(usual(1883, "MQTT", |_| false), loopback(0));
    }

    #[test]
    fn a_name_is_an_address_too() {
        assert_eq!(address("127.0.0.1:5"), Ok(loopback(5)));
        assert_eq!(address("localhost:5"), Ok(loopback(5)));
        assert!(address("localhost").is_err() && address("1883").is_err());
    }

    #[test]
    fn what_listens_everywhere_is_shown_as_loopback() {
        assert_eq!(reachable("0.0.0.0:5".parse().unwrap()), loopback(5));
        assert_eq!(
            reachable("[::]:5".parse().unwrap()),
            "[::1]:5".parse().unwrap()
        );
        assert_eq!(
            reachable("10.0.0.1:5".parse().unwrap()),
            "10.0.0.1:5".parse().unwrap()
        );
    }
}
