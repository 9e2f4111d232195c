//! Runs the Java brokers and the JMS application, as installed by `compat-tests/install`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use tempfile::TempDir;
use weida_testkit::{Process, ProcessBuilder, Ready, TIMEOUT, free_address};

use crate::script;

/// The time limit for starting a JVM on a busy machine.
const BOOT_TIMEOUT: Duration = Duration::from_secs(150);

/// Options that make a JVM start quickly and stay small.
const JVM_OPTIONS: [&str; 3] = ["-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"];

const ARTEMIS: &str = "artemis-2.44.0";
const CLASSIC: &str = "activemq-6.3.3";
const BROKER_J: &str = "broker-j-9.2.1";

fn installed(peer: &str) -> PathBuf {
    let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    cache.or(home).unwrap().join("weida/java").join(peer)
}

/// Returns a JVM whose class path is the jars of `peer`.
fn java(peer: &str) -> ProcessBuilder {
    Process::builder("java")
        .args(JVM_OPTIONS)
        .arg("-cp")
        .arg(installed(peer).join("lib/*"))
        .ready_within(BOOT_TIMEOUT)
}

/// ActiveMQ Artemis as `artemis create` sets it up. It accepts anonymous clients and the login
/// `admin`/`admin`.
pub struct Artemis {
    pub process: Process,
    /// The acceptor for Artemis's own protocol.
    pub core: SocketAddr,
    pub amqp: SocketAddr,
    pub mqtt: SocketAddr,
    folder: TempDir,
}

impl Artemis {
    pub async fn start() -> Self {
        Self::start_with(&[]).await
    }

    /// Starts the broker with additions to `broker.xml`. Each is the name of an element, such as
    /// `addresses` or `address-settings`, and the XML to append to its content.
    pub async fn start_with(additions: &[(&str, &str)]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let options = "--silent --allow-anonymous --user admin --password admin --host 127.0.0.1 \
                       --nio --no-autotune --no-web --no-stomp-acceptor --no-hornetq-acceptor";
        let create = Process::builder(installed(ARTEMIS).join("bin/artemis"))
            .env("JAVA_ARGS", JVM_OPTIONS.join(" "))
            .arg("create")
            .arg(folder.path())
            .args(options.split(' '));
        let mut create = create.spawn().await.unwrap();
        assert!(create.wait(BOOT_TIMEOUT).await.unwrap().unwrap().success());

        let [core, amqp, mqtt] = [(); 3].map(|()| free_address());
        let edit = |old: &str, new: &str| edit_broker_xml(folder.path(), old, new);
        for (default, address) in [(61616, core), (5672, amqp), (1883, mqtt)] {
            edit(&format!(":{default}?"), &format!(":{}?", address.port()));
        }
        // A nearly full disk would block all producers.
        edit("<max-disk-usage>90", "<max-disk-usage>100");
        for (element, xml) in additions {
            edit(&format!("</{element}>"), &format!("{xml}</{element}>"));
        }
        Self {
            process: Self::boot(folder.path()).await,
            core,
            amqp,
            mqtt,
            folder,
        }
    }

    async fn boot(folder: &Path) -> Process {
        let process = Process::builder(folder.join("bin/artemis"))
            .env("JAVA_ARGS", JVM_OPTIONS.join(" "))
            .arg("run")
            .ready(Ready::Line("AMQ221007".to_owned()))
            .ready_within(BOOT_TIMEOUT);
        process.spawn().await.unwrap()
    }

    /// Replaces text in `broker.xml`. The broker applies the change within five seconds.
    pub fn edit(&self, old: &str, new: &str) {
        edit_broker_xml(self.folder.path(), old, new);
    }

    /// Kills the broker, and restarts it on the same data.
    pub async fn kill_and_restart(&mut self) {
        self.process.kill().unwrap();
        self.process = Self::boot(self.folder.path()).await;
    }
}

fn edit_broker_xml(folder: &Path, old: &str, new: &str) {
    let path = folder.join("etc/broker.xml");
    let text = std::fs::read_to_string(&path).unwrap();
    assert!(text.contains(old), "broker.xml has no {old}");
    std::fs::write(path, text.replace(old, new)).unwrap();
}

/// ActiveMQ Classic with default settings and a store in memory. It accepts anonymous clients.
pub struct Classic {
    pub process: Process,
    pub amqp: SocketAddr,
    _folder: TempDir,
}

impl Classic {
    pub async fn start() -> Self {
        const MAIN: &str = r#"public class Main {
            public static void main(String[] arguments) throws Exception {
                var broker = new org.apache.activemq.broker.BrokerService();
                broker.setUseJmx(false);
                broker.setPersistent(false);
                broker.addConnector(arguments[0]);
                broker.start();
                System.out.println("broker started");
                broker.waitUntilStopped();
            }
        }"#;
        let amqp = free_address();
        let folder = tempfile::tempdir().unwrap();
        let main = folder.path().join("Main.java");
        std::fs::write(&main, MAIN).unwrap();
        let process = java(CLASSIC)
            .arg(main)
            .arg(format!("amqp://{amqp}?transport.transformer=jms"))
            .ready(Ready::Line("broker started".to_owned()));
        Self {
            process: process.spawn().await.unwrap(),
            amqp,
            _folder: folder,
        }
    }
}

/// Qpid Broker-J with a Derby store. It accepts anonymous clients.
pub struct BrokerJ {
    pub process: Process,
    /// The address for both AMQP 1.0 and 0-9-1.
    pub address: SocketAddr,
    folder: TempDir,
}

impl BrokerJ {
    /// Starts the broker. `queues` is an array with the attributes of each queue, such as
    /// `[{ "name": "orders" }]`.
    pub async fn start(queues: serde_json::Value) -> Self {
        let address = free_address();
        let folder = tempfile::tempdir().unwrap();
        let exchanges = ["direct", "topic", "fanout"]
            .map(|kind| json!({ "name": format!("amq.{kind}"), "type": kind }));
        let host =
            json!({ "name": "default", "type": "DERBY", "exchanges": exchanges, "queues": queues });
        let aliases = ["nameAlias", "defaultAlias", "hostnameAlias"]
            .map(|kind| json!({ "name": kind, "type": kind }));
        let config = json!({
            "name": "broker",
            "modelVersion": "9.0",
            "authenticationproviders": [{ "name": "anonymous", "type": "Anonymous" }],
            "ports": [{
                "name": "amqp",
                "port": address.port(),
                "bindingAddress": "127.0.0.1",
                "authenticationProvider": "anonymous",
                "virtualhostaliases": aliases,
            }],
            "virtualhostnodes": [{
                "name": "default",
                "type": "DERBY",
                "defaultVirtualHostNode": "true",
                "virtualHostInitialConfiguration": host.to_string(),
            }],
        });
        std::fs::write(folder.path().join("broker.json"), config.to_string()).unwrap();
        Self {
            process: Self::boot(folder.path()).await,
            address,
            folder,
        }
    }

    async fn boot(folder: &Path) -> Process {
        let process = java(BROKER_J)
            .arg(format!("-DQPID_WORK={}", folder.display()))
            .arg(script("BrokerJ.java"))
            .arg(format!("file:{}/broker.json", folder.display()))
            .ready(Ready::Line("BRK-1004".to_owned()));
        process.spawn().await.unwrap()
    }

    /// Kills the broker, and restarts it on the same data.
    pub async fn kill_and_restart(&mut self) {
        self.process.kill().unwrap();
        self.process = Self::boot(self.folder.path()).await;
    }
}

/// A JMS application. `compat-tests/clients/Jms.java` lists its commands.
pub struct Jms {
    process: Process,
    commands: u32,
}

impl Jms {
    /// Starts the application without a connection.
    pub async fn start() -> Self {
        let process = java(ARTEMIS).args(["-Dlog4j2.level=OFF", &script("Jms.java")]);
        Self {
            process: process.spawn().await.unwrap(),
            commands: 0,
        }
    }

    /// Runs a command, and returns its result or the text of its exception.
    pub async fn try_run(&mut self, words: &[&str]) -> Result<String, String> {
        self.commands += 1;
        let line = words.join("\t") + "\n";
        let prefix = format!("#{} ", self.commands);
        self.process.write_stdin(line.as_bytes()).unwrap();
        let answer = self.process.wait_for_line(&prefix, BOOT_TIMEOUT).await;
        let answer = answer.unwrap_or_else(|| panic!("{words:?} timed out"));
        match answer[prefix.len()..].strip_prefix("ok") {
            Some(result) => Ok(result.trim().to_owned()),
            None => Err(answer),
        }
    }

    /// Runs a command that must succeed.
    pub async fn run(&mut self, words: &[&str]) -> String {
        let result = self.try_run(words).await;
        result.unwrap_or_else(|error| panic!("{words:?}: {error}"))
    }

    /// Connects Qpid JMS to `address`.
    pub async fn connect(&mut self, address: SocketAddr) {
        self.run(&["connect", &format!("amqp://{address}")]).await;
    }

    /// Waits for the next message of a consumer. Returns its body, then `KEY=VALUE` for each
    /// header.
    pub async fn receive(&mut self, consumer: &str) -> Vec<String> {
        let timeout = TIMEOUT.as_millis().to_string();
        let message = self.run(&["receive", consumer, &timeout]).await;
        assert!(!message.is_empty(), "{consumer} received nothing");
        message.split('\t').map(str::to_owned).collect()
    }
}
