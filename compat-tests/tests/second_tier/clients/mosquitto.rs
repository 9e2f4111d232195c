//! Drives `mosquitto_pub` and `mosquitto_sub`, with one command per step.

use std::collections::{HashMap, VecDeque};
use std::process::Stdio;

use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;
use weida_compat_tests::clients::{ClientDriver, Connect, Message, STEP_TIMEOUT, Version};

/// The prefix of an output line that contains a message.
const MESSAGE: &str = "MESSAGE ";

/// The clients by client ID.
#[derive(Default)]
pub(crate) struct Mosquitto {
    clients: HashMap<String, Client>,
}

struct Client {
    options: Connect,
    /// The session's subscription. `mosquitto_sub` needs a filter even when it resumes a session.
    filter: Option<(String, u8)>,
    running: Option<Subscriber>,
}

struct Subscriber {
    output: Lines<BufReader<ChildStdout>>,
    /// Messages that arrived before SUBACK, as they do in a resumed session.
    early: VecDeque<String>,
    process: Child,
}

fn command(program: &str, id: &str, options: &Connect) -> Command {
    // Without `stdbuf`, output to a pipe is buffered in blocks of 4 KiB.
    let mut command = Command::new("stdbuf");
    command.args(["-oL", program]);
    let version = match options.version {
        Version::V311 => "311",
        Version::V5 => "5",
    };
    command.args(["-V", version, "-i", id]);
    if let Some(socket) = &options.listener.socket {
        command.arg("--unix").arg(socket);
    } else {
        let port = options.listener.port.to_string();
        command.args(["-h", "localhost", "-p", &port]);
    }
    if let Some(ca) = &options.listener.ca {
        command.arg("--cafile").arg(ca);
    }
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    command
}

impl Subscriber {
    /// Starts the subscriber, waits for SUBACK, and returns the granted QoS.
    async fn start(id: &str, options: &Connect, filter: &str, qos: u8) -> (Self, u8) {
        let mut command = command("mosquitto_sub", id, options);
        // The prefix distinguishes messages from the debug output of `-d`.
        let format = format!("{MESSAGE}%q %r %t %p");
        command.args(["-d", "-F", &format, "-t", filter]);
        command.args(["-q", &qos.to_string()]);
        if !options.clean {
            command.arg("-c");
            if options.version == Version::V5 {
                command.args(["-x", &options.expiry_secs.to_string()]);
            }
        }
        let mut process = command.spawn().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut subscriber = Self {
            output,
            early: VecDeque::new(),
            process,
        };
        let line = subscriber.line("Subscribed (mid: ").await;
        let granted = line.rsplit(' ').next().unwrap().parse().unwrap();
        (subscriber, granted)
    }

    /// Returns the rest of the next line that starts with `prefix`. Messages before it are
    /// buffered.
    async fn line(&mut self, prefix: &str) -> String {
        let found = async {
            loop {
                let line = self.output.next_line().await.unwrap();
                let line = line.expect("mosquitto_sub is running");
                if let Some(rest) = line.strip_prefix(prefix) {
                    return rest.to_owned();
                }
                if let Some(message) = line.strip_prefix(MESSAGE) {
                    self.early.push_back(message.to_owned());
                }
            }
        };
        timeout(STEP_TIMEOUT, found).await.expect("a line in time")
    }
}

impl ClientDriver for Mosquitto {
    const WEBSOCKET: bool = false;

    async fn connect(&mut self, id: &str, options: &Connect) {
        let before = self.clients.remove(id).filter(|_| !options.clean);
        let mut client = Client {
            options: options.clone(),
            filter: before.and_then(|client| client.filter),
            running: None,
        };
        if let Some((filter, qos)) = &client.filter {
            client.running = Some(Subscriber::start(id, options, filter, *qos).await.0);
        }
        self.clients.insert(id.to_owned(), client);
    }

    async fn subscribe(&mut self, id: &str, filter: &str, qos: u8) -> u8 {
        let client = self.clients.get_mut(id).unwrap();
        let (subscriber, granted) = Subscriber::start(id, &client.options, filter, qos).await;
        client.filter = Some((filter.to_owned(), qos));
        client.running = Some(subscriber);
        granted
    }

    async fn publish(&mut self, id: &str, message: &Message) {
        let options = &self.clients[id].options;
        let mut command = command("mosquitto_pub", &format!("{id}-pub"), options);
        command.args(["-t", &message.topic, "-m", &message.payload]);
        command.args(["-q", &message.qos.to_string()]);
        if message.retain {
            command.arg("-r");
        }
        let status = timeout(STEP_TIMEOUT, command.status())
            .await
            .expect("mosquitto_pub exits");
        assert!(status.unwrap().success(), "mosquitto_pub failed");
    }

    async fn receive(&mut self, id: &str) -> Message {
        let running = self.clients.get_mut(id).unwrap().running.as_mut().unwrap();
        let line = match running.early.pop_front() {
            Some(line) => line,
            None => running.line(MESSAGE).await,
        };
        let mut words = line.splitn(4, ' ');
        let mut word = || words.next().unwrap();
        let qos = word().parse().unwrap();
        let retain = word() == "1";
        Message {
            qos,
            retain,
            topic: word().to_owned(),
            payload: word().to_owned(),
        }
    }

    async fn disconnect(&mut self, id: &str) {
        let Some(mut running) = self.clients.get_mut(id).unwrap().running.take() else {
            return;
        };
        // It sends DISCONNECT on SIGINT.
        let pid = running
            .process
            .id()
            .expect("mosquitto_sub is running")
            .to_string();
        let status = Command::new("kill").args(["-INT", &pid]).status().await;
        assert!(status.unwrap().success());
        let ended = timeout(STEP_TIMEOUT, running.process.wait()).await;
        ended.expect("mosquitto_sub exits").unwrap();
    }
}
