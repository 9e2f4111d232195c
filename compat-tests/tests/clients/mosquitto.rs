//! `mosquitto_pub` and `mosquitto_sub`, as scripts and people use them: one command a step.

use std::collections::{HashMap, VecDeque};
use std::process::Stdio;

use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::peer::{Connect, LIMIT, Message, Peer, Version};

/// How a line with a message begins.
const MESSAGE: &str = "MESSAGE ";

/// Subscribers by ClientID.
#[derive(Default)]
pub(crate) struct Mosquitto {
    clients: HashMap<String, Client>,
}

struct Client {
    how: Connect,
    /// What a session knows that is resumed; the command must be told a filter all the same.
    filter: Option<(String, u8)>,
    running: Option<Subscriber>,
}

struct Subscriber {
    output: Lines<BufReader<ChildStdout>>,
    /// Messages that came before SUBACK, as they do in a session that is resumed.
    early: VecDeque<String>,
    process: Child,
}

fn command(program: &str, id: &str, how: &Connect) -> Command {
    // Into a pipe it would say nothing before it has 4 KiB to say.
    let mut command = Command::new("stdbuf");
    command.args(["-oL", program]);
    let version = match how.version {
        Version::V311 => "311",
        Version::V5 => "5",
    };
    command.args(["-V", version, "-i", id]);
    if let Some(socket) = &how.door.socket {
        command.arg("--unix").arg(socket);
    } else {
        let port = how.door.port.to_string();
        command.args(["-h", "localhost", "-p", &port]);
    }
    if let Some(ca) = &how.door.ca {
        command.arg("--cafile").arg(ca);
    }
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    command
}

impl Subscriber {
    /// Starts and waits for SUBACK; comes back with the granted QoS.
    async fn start(id: &str, how: &Connect, filter: &str, qos: u8) -> (Self, u8) {
        let mut command = command("mosquitto_sub", id, how);
        // Behind a word of its own, a message is told from what `-d` says.
        let format = format!("{MESSAGE}%q %r %t %p");
        command.args(["-d", "-F", &format, "-t", filter]);
        command.args(["-q", &qos.to_string()]);
        if !how.clean {
            command.arg("-c");
            if how.version == Version::V5 {
                command.args(["-x", &how.expiry_secs.to_string()]);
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

    /// What follows `beginning` on the next line that begins so; messages on the way there are kept.
    async fn line(&mut self, beginning: &str) -> String {
        let found = async {
            loop {
                let line = self.output.next_line().await.unwrap();
                let line = line.expect("mosquitto_sub is running");
                if let Some(rest) = line.strip_prefix(beginning) {
                    return rest.to_owned();
                }
                if let Some(message) = line.strip_prefix(MESSAGE) {
                    self.early.push_back(message.to_owned());
                }
            }
        };
        timeout(LIMIT, found).await.expect("a line in time")
    }
}

impl Peer for Mosquitto {
    const WEBSOCKET: bool = false;

    async fn connect(&mut self, id: &str, how: &Connect) {
        let before = self.clients.remove(id).filter(|_| !how.clean);
        let mut client = Client {
            how: how.clone(),
            filter: before.and_then(|client| client.filter),
            running: None,
        };
        if let Some((filter, qos)) = &client.filter {
            client.running = Some(Subscriber::start(id, how, filter, *qos).await.0);
        }
        self.clients.insert(id.to_owned(), client);
    }

    async fn subscribe(&mut self, id: &str, filter: &str, qos: u8) -> u8 {
        let client = self.clients.get_mut(id).unwrap();
        let (subscriber, granted) = Subscriber::start(id, &client.how, filter, qos).await;
        client.filter = Some((filter.to_owned(), qos));
        client.running = Some(subscriber);
        granted
    }

    async fn publish(&mut self, id: &str, message: &Message) {
        let how = &self.clients[id].how;
        let mut command = command("mosquitto_pub", &format!("{id}-pub"), how);
        command.args(["-t", &message.topic, "-m", &message.payload]);
        command.args(["-q", &message.qos.to_string()]);
        if message.retain {
            command.arg("-r");
        }
        let status = timeout(LIMIT, command.status())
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
        let (qos, retain) = (word().parse().unwrap(), word() == "1");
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
        // It says DISCONNECT when it is asked to end.
        let pid = running
            .process
            .id()
            .expect("mosquitto_sub is running")
            .to_string();
        let told = Command::new("kill").args(["-INT", &pid]).status().await;
        assert!(told.unwrap().success());
        let ended = timeout(LIMIT, running.process.wait()).await;
        ended.expect("mosquitto_sub exits").unwrap();
    }
}
