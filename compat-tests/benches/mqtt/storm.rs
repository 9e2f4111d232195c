//! Lets all devices of a fleet log in at once, at a broker that has just started with its defaults.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::Resumption;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::TlsConnector;
use weida_compat_tests::bench_gateway;
use weida_testkit::{Process, Ready, TestCa, free_address, mosquitto, raw_mqtt};

use super::fleet::raise_open_files;
use super::harness::{BenchResult, Contender, Options};
use super::idle::SETTLE_TIME;

const DEVICES: usize = 8000;
/// A fleet whose slow hashes are all checked before a device gives up.
const FEW_DEVICES: usize = 200;
const IDLE_DEVICES: usize = 2000;
const SMOKE_DEVICES: usize = 3;
/// How long a device waits for CONNACK, and then until its next attempt.
const PATIENCE: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a fleet may take to log in, and how long an overload is measured.
const TIMEOUT: Duration = Duration::from_secs(180);
const OVERLOAD: Duration = Duration::from_secs(30);

const PASSWORD: &str = "a secret";
/// The hashes that `mosquitto_passwd` and `passwd set` have written for that password.
const MOSQUITTO_HASH: &str = "$7$101$IbEX8DJRSsEZjuUY$4A2C88pZCm8owkOcuCzls+CHyWeLcDR3YdTI\
                              P1goWP1dCUEaHcmzU8RlEmidd/qYPloxdlA1Y/Mg/3c/NMwp6w==";
const ARGON2_HASH: &str = "$argon2id$v=19$m=19456,t=2,p=1$e6cmenxEU+LX31i6WKUWJw$\
                           JEkeNEM9kjKevLxv/zUx140mOqNVjpMe8pfsu2GsgNg";

const GATEWAY_CONFIG: &str = r##"
gateway.data_dir = "."
admin.bind = "127.0.0.1:0"

[[credential]]
file = "passwd"

[[acl]]
principals = ["user:*"]
publish = ["#"]

[[listener]]
name = "mqtt"
protocol = "mqtt"
auth = ["password"]
"##;

/// The origin of a password file.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Passwords {
    Mosquitto,
    Generated,
    Argon2,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Tcp,
    Tls,
}

struct Storm {
    use_gateway: bool,
    passwords: Passwords,
    transport: Transport,
    devices: usize,
}

/// Returns the time until all devices have logged in.
pub(crate) async fn seconds(
    contender: Contender,
    passwords: Passwords,
    transport: Transport,
    options: &Options,
) -> BenchResult<f64> {
    let use_gateway = contender == Contender::Ours;
    let storm = Storm {
        use_gateway,
        passwords: if use_gateway {
            passwords
        } else {
            Passwords::Mosquitto
        },
        transport,
        devices: if options.is_smoke {
            SMOKE_DEVICES
        } else {
            DEVICES
        },
    };
    let (back, time) = storm.run(TIMEOUT).await?;
    if back < storm.devices {
        return Err(format!("only {back} of {} devices have logged in", storm.devices).into());
    }
    Ok(time.as_secs_f64())
}

/// Returns the gateway's logins per second with slow hashes. The reference is a small fleet.
pub(crate) async fn overloaded_rate(contender: Contender, options: &Options) -> BenchResult<f64> {
    let devices = match contender {
        _ if options.is_smoke => SMOKE_DEVICES,
        Contender::Ours => DEVICES,
        Contender::Reference | Contender::Third => FEW_DEVICES,
    };
    let storm = Storm {
        use_gateway: true,
        passwords: Passwords::Argon2,
        transport: Transport::Tcp,
        devices,
    };
    let (back, time) = storm.run(OVERLOAD).await?;
    if back == 0 {
        return Err("no device has logged in".into());
    }
    Ok(back as f64 / time.as_secs_f64())
}

/// Returns the additional resident memory per idle TLS client in KiB. The clients connect one at a
/// time, so that the buffers of concurrent handshakes do not count.
pub(crate) async fn idle_tls_memory(contender: Contender, options: &Options) -> BenchResult<f64> {
    let (warm_up, measured) = if options.is_smoke {
        (1, SMOKE_DEVICES)
    } else {
        (FEW_DEVICES, IDLE_DEVICES)
    };
    let storm = Storm {
        use_gateway: contender == Contender::Ours,
        passwords: Passwords::Mosquitto,
        transport: Transport::Tls,
        devices: warm_up + measured,
    };
    let folder = tempfile::tempdir()?;
    let (broker, devices) = storm.prepare(folder.path()).await?;
    let mut connected = Vec::new();
    let mut before = 0;
    for device in devices {
        connected.push(timeout(TIMEOUT, device.log_in()).await?);
        if connected.len() == warm_up {
            sleep(SETTLE_TIME).await;
            before = broker.resident_bytes()?;
        }
    }
    sleep(SETTLE_TIME).await;
    let grown = broker.resident_bytes()?.saturating_sub(before);
    Ok(grown as f64 / 1024.0 / measured as f64)
}

impl Storm {
    /// Starts the broker in `folder`, and returns it with the devices, which are not connected yet.
    async fn prepare(&self, folder: &Path) -> BenchResult<(Process, Vec<Device>)> {
        raise_open_files()?;
        let logins = self.write_passwords(&folder.join("passwd"))?;
        let authority = TestCa::new()?;
        let address = free_address();
        let broker = self.start_broker(folder, address, &authority).await?;
        let tls = (self.transport == Transport::Tls).then_some(connector(&authority)?);
        let mut devices = Vec::new();
        for (number, login) in (1..).zip(logins.lines()) {
            let (user, password) = login.split_once(':').ok_or("expected NAME:PASSWORD")?;
            devices.push(Device {
                from: Ipv4Addr::from_bits(0x7f01_0000 + number),
                broker: address,
                tls: tls.clone(),
                connect: raw_mqtt::connect(user, Some((user, password))),
            });
        }
        Ok((broker, devices))
    }

    /// Returns the number of devices that have logged in within `limit`, and the time taken.
    async fn run(&self, limit: Duration) -> BenchResult<(usize, Duration)> {
        let folder = tempfile::tempdir()?;
        let (_broker, devices) = self.prepare(folder.path()).await?;
        let started_at = Instant::now();
        let mut devices = JoinSet::from_iter(devices.into_iter().map(Device::log_in));
        let mut connected = Vec::new();
        while let Ok(Some(socket)) = timeout_at(started_at + limit, devices.join_next()).await {
            connected.push(socket?);
        }
        let time = started_at.elapsed();
        devices.shutdown().await;
        Ok((connected.len(), time))
    }

    /// Writes the password file, and returns a `NAME:PASSWORD` line for each device.
    fn write_passwords(&self, file: &Path) -> BenchResult<String> {
        let names = || (0..self.devices).map(|number| format!("d{number}"));
        let hash = match self.passwords {
            Passwords::Mosquitto => MOSQUITTO_HASH,
            Passwords::Argon2 => ARGON2_HASH,
            Passwords::Generated => {
                let mut command = Command::new(bench_gateway::program());
                command.args(["passwd", "generate", "--file"]).arg(file);
                let output = command.args(names()).output()?;
                if !output.status.success() {
                    return Err(String::from_utf8(output.stderr)?.into());
                }
                return Ok(String::from_utf8(output.stdout)?);
            }
        };
        let lines = |value: &str| String::from_iter(names().map(|name| name + ":" + value + "\n"));
        std::fs::write(file, lines(hash))?;
        std::fs::set_permissions(file, std::fs::Permissions::from_mode(0o600))?;
        Ok(lines(PASSWORD))
    }

    async fn start_broker(
        &self,
        folder: &Path,
        address: SocketAddr,
        authority: &TestCa,
    ) -> BenchResult<Process> {
        let (cert, key) = authority
            .server(&["localhost"])?
            .write_to(folder, "server")?;
        let tls = match self.transport {
            Transport::Tcp => String::new(),
            Transport::Tls if self.use_gateway => {
                format!("tls.cert_file = {cert:?}\ntls.key_file = {key:?}\n")
            }
            Transport::Tls => format!("certfile {}\nkeyfile {}\n", cert.display(), key.display()),
        };
        if !self.use_gateway {
            let settings = format!("{tls}log_dest none\npassword_file passwd\n");
            return Ok(mosquitto::start(folder, address.port(), &settings).await);
        }
        let file = folder.join("gateway.toml");
        std::fs::write(
            &file,
            format!("{GATEWAY_CONFIG}bind = \"{address}\"\n{tls}"),
        )?;
        let gateway = Process::builder(bench_gateway::program())
            .args(["run", "-c"])
            .arg(file);
        Ok(gateway.ready(Ready::Port(address)).spawn().await?)
    }
}

fn connector(authority: &TestCa) -> BenchResult<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add(authority.der().into())?;
    let provider = Arc::new(weida_testkit::crypto_provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    // Real devices do not share their tickets.
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config).into())
}

struct Device {
    from: Ipv4Addr,
    broker: SocketAddr,
    tls: Option<TlsConnector>,
    connect: Vec<u8>,
}

impl Device {
    async fn log_in(self) -> TcpStream {
        loop {
            if let Ok(Ok(socket)) = timeout(PATIENCE, self.attempt()).await {
                return socket;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn attempt(&self) -> io::Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((self.from, 0).into())?;
        let mut socket = socket.connect(self.broker).await?;
        socket.set_nodelay(true)?;
        if let Some(tls) = &self.tls {
            let stream = tls
                .connect("localhost".try_into().unwrap(), &mut socket)
                .await?;
            self.send_connect(stream).await?;
        } else {
            self.send_connect(&mut socket).await?;
        }
        Ok(socket)
    }

    async fn send_connect(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
    ) -> io::Result<()> {
        const ACCEPTED: u32 = 0x2002_0000;
        stream.write_all(&self.connect).await?;
        stream.flush().await?;
        if stream.read_u32().await? != ACCEPTED {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(())
    }
}
