//! A gateway with the listener under attack, and an MQTT client at the other end of its route.

use std::fmt::Write as _;
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::time::Duration;

use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use weida::{Identity, ReconnectPolicy, Runtime, RuntimeConfig};
use weida_testkit::{Gateway, TIMEOUT, TestCa, bin, free_address, run_command};

use super::client::{Client, unique};
use super::listener::{Direction, Listener, Login};
use super::user::{Credential, TOKEN_KEY, User};
use super::wire::Wire;
use crate::common::config::TestConfig as _;

pub(crate) const MEMORY_MAX_MIB: u64 = 160;
/// How long to wait for one message.
const ROUND: Duration = Duration::from_millis(200);
/// For how many rounds a client may keep its access. On a quiet machine that is 8 s, which is
/// shorter than the idle timeouts. Unlike a deadline, a stall uses up only one round.
const REVOCATION_ROUNDS: u32 = 40;

pub(crate) struct Fixture {
    pub(crate) listener: Listener,
    pub(crate) login: Login,
    pub(crate) direction: Direction,
    pub(crate) address: SocketAddr,
    /// The issuer of the listener's certificate.
    pub(crate) authority: TestCa,
    /// The gateway's weida key.
    pub(crate) fingerprint: weida::Fingerprint,
    pub(crate) runtime: Runtime,
    pub(crate) ann: User,
    pub(crate) bob: User,
    pub(crate) eve: User,
    /// Replacements in the configuration, which the next reload applies.
    pub(crate) edits: Vec<(&'static str, String)>,
    probe_address: SocketAddr,
    /// The gateway and the MQTT client, once they run.
    running: Option<(Gateway, Client)>,
    folder: TempDir,
}

impl Fixture {
    pub(crate) async fn start(listener: Listener, login: Login, direction: Direction) -> Self {
        let identity = Identity::generate().unwrap();
        let config = RuntimeConfig {
            reconnect: ReconnectPolicy::never(),
            ..RuntimeConfig::for_test()
        };
        let mut fixture = Self {
            listener,
            login,
            direction,
            address: free_address(),
            authority: TestCa::new().unwrap(),
            fingerprint: identity.fingerprint().unwrap(),
            runtime: Runtime::new(config).unwrap(),
            ann: User::new("ann", true),
            bob: User::new("bob", true),
            eve: User::new("eve", false),
            edits: Vec::new(),
            probe_address: free_address(),
            running: None,
            folder: weida_testkit::private_dir(),
        };
        fixture.write("identity.pem", &identity.to_pem().unwrap());
        fixture.write("token.key", std::str::from_utf8(&TOKEN_KEY).unwrap());
        let certificate = fixture.authority.server(&["127.0.0.1"]).unwrap();
        certificate
            .write_to(fixture.folder.path(), "server")
            .unwrap();
        fixture.configure();
        fixture.run().await;
        fixture
    }

    async fn run(&mut self) {
        let gateway = Gateway::builder_in(self.folder.path()).grace(Duration::ZERO);
        let gateway = gateway.start().await;
        let wire = Wire::connect(self.probe_address, None).await.unwrap();
        let opposite = match self.direction {
            Direction::Publish => Direction::Subscribe,
            Direction::Subscribe => Direction::Publish,
        };
        self.running = Some((gateway, Client::mqtt(wire, None, opposite).await.unwrap()));
    }

    /// Kills the gateway, runs a command, and starts the gateway again.
    pub(crate) async fn restart_after(&mut self, arguments: &[&str]) {
        self.running.take().unwrap().0.process.kill().unwrap();
        self.command(arguments).await;
        self.run().await;
    }

    fn write(&self, name: &str, text: &str) {
        let temporary = self.folder.path().join("new");
        let path = self.folder.path().join(name);
        let mut options = std::fs::OpenOptions::new();
        let file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&temporary);
        file.unwrap().write_all(text.as_bytes()).unwrap();
        std::fs::rename(temporary, path).unwrap();
    }

    /// Returns the name of `user` in ACL rules and bans.
    pub(crate) fn principal(&self, user: &User) -> String {
        match (self.listener, self.login) {
            (Listener::Weida, _) => format!("peer:{}", pin(user)),
            (_, Login::Secret | Login::Token) => format!("user:{}", user.name),
            (_, Login::Certificate) => format!("cert-subject:CN={}", user.name),
        }
    }

    /// Writes the configuration and the files that it names.
    fn configure(&self) {
        let listener = self.listener;
        let login = self.login;
        let users = [&self.ann, &self.bob, &self.eve];
        let lines = |line: &dyn Fn(&User) -> String| -> String {
            users
                .into_iter()
                .filter(|user| user.is_known)
                .map(line)
                .collect()
        };
        self.write(
            "passwords",
            &lines(&|user| format!("{}:{}\n", user.name, user.password_hash())),
        );
        self.write("clients.pem", &lines(&|user| user.authority_pem.clone()));
        self.write("eve.pem", &self.eve.authority_pem);
        self.write(
            "tokens",
            &lines(&|user| {
                let role = if user.has_permission {
                    "operate"
                } else {
                    "view"
                };
                format!(
                    "{role}:{}\n",
                    HEXLOWER.encode(&Sha256::digest(&user.password))
                )
            }),
        );
        let trust = match (listener, login) {
            (Listener::Weida, Login::Secret) => {
                lines(&|user| format!("'{}', ", pin(user))) + "'ca:eve.pem'"
            }
            (Listener::Weida, Login::Certificate) => "'ca:clients.pem'".to_owned(),
            _ => String::new(),
        };
        let (end, entry) = listener.route_end(self.direction);
        let (from, to, key) = match self.direction {
            Direction::Publish => (end, "listener = 'probe', topic = 'data'", "publish"),
            Direction::Subscribe => ("listener = 'probe', topic = 'data'", end, "subscribe"),
        };
        let mut text = format!(
            "[gateway]\ndata_dir = 'data'\n\
             [identity]\nkey_file = 'identity.pem'\ntrust = [{trust}]\n\
             [limits]\nmemory_high = '{}MiB'\nmemory_max = '{MEMORY_MAX_MIB}MiB'\n\
             max_held_bytes = '32MiB'\n\
             [[credential]]\nfile = 'passwords'\n\
             [[credential]]\njwt = {{ secret_file = 'token.key', issuer = 'i', audience = 'a' }}\n\
             [[listener]]\nname = 'probe'\nprotocol = 'mqtt'\nbind = '{}'\nauth = ['anonymous']\n\
             mqtt = {{ group = 'probe' }}\n\
             [[acl]]\nprincipals = ['anonymous']\nlistener = 'probe'\n\
             publish = ['#']\nsubscribe = ['#']\n\
             [[route]]\nname = 'data'\nfrom = {{ {from} }}\nto = {{ {to} }}\n\
             delivery = 'at-most-once'\n{}",
            MEMORY_MAX_MIB - 32,
            self.probe_address,
            listener.table(self.address, login, self.direction),
        );
        if listener != Listener::Admin {
            text += "[admin]\nbind = '127.0.0.1:0'\n";
            for user in users.into_iter().filter(|user| user.has_permission) {
                let principal = self.principal(user);
                let rule = format!("principals = ['{principal}']\n{key} = ['{entry}']");
                writeln!(text, "[[acl]]\nlistener = 'tested'\n{rule}").unwrap();
            }
        }
        for (from, to) in &self.edits {
            assert!(text.contains(from), "{from} is not in {text}");
            text = text.replace(from, to);
        }
        self.write("gateway.toml", &text);
    }

    /// Runs a command against the gateway, and asserts that it succeeds.
    pub(crate) async fn command(&self, arguments: &[&str]) {
        let config = self.folder.path().join("gateway.toml");
        let arguments = [&["--config", config.to_str().unwrap()], arguments].concat();
        let (code, _, error) = run_command(bin("weida-gateway").unwrap(), &arguments, b"").await;
        assert_eq!(code, Some(0), "{:?}: {arguments:?}: {error}", self.listener);
    }

    /// Applies the changes to the users.
    pub(crate) async fn reload(&self) {
        self.configure();
        self.command(&["reload"]).await;
    }

    pub(crate) fn peak_memory_mib(&self) -> u64 {
        let (gateway, _) = self.running.as_ref().unwrap();
        gateway.process.peak_resident_bytes().unwrap() >> 20
    }

    pub(crate) async fn try_connect(&self, credential: &Credential) -> Option<Client> {
        Client::connect(self, credential).await
    }

    /// Connects a client, and waits until it is served.
    pub(crate) async fn connect(&mut self, credential: &Credential) -> Client {
        let client = self.try_connect(credential).await;
        let mut client =
            client.unwrap_or_else(|| panic!("{:?} refuses {}", self.listener, credential.user));
        self.assert_served(&mut client).await;
        client
    }

    /// Connects ann and bob.
    pub(crate) async fn connect_both(&mut self) -> [Client; 2] {
        let ann = self.ann.credential();
        let bob = self.bob.credential();
        [self.connect(&ann).await, self.connect(&bob).await]
    }

    fn probe(&mut self) -> &mut Client {
        &mut self.running.as_mut().unwrap().1
    }

    /// Sends `payload` from or toward `client`. Returns `None` if that fails visibly.
    async fn send(&mut self, client: &mut Client, payload: &str) -> Option<()> {
        if self.direction == Direction::Publish {
            return client.send(payload).await;
        }
        // AMQP receivers of one address take turns.
        for _ in 0..4 {
            self.probe().send(payload).await.unwrap();
        }
        Some(())
    }

    async fn arrives(&mut self, client: &mut Client, payload: &str) -> bool {
        match self.direction {
            // The status of the response has already said so.
            Direction::Publish if self.listener.is_http() => true,
            Direction::Publish => self.probe().receives(payload, ROUND).await,
            Direction::Subscribe => client.receives(payload, ROUND).await,
        }
    }

    /// Asserts that messages pass on the client's existing connection.
    pub(crate) async fn assert_served(&mut self, client: &mut Client) {
        let payload = unique();
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let is_sent = self.send(client, &payload).await.is_some();
            assert!(
                is_sent,
                "{:?} rejects a client with permission",
                self.listener
            );
            if self.arrives(client, &payload).await {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "{:?} does not serve a client",
                self.listener
            );
        }
    }

    /// Asserts that the messages of `denied` stop, while later ones of `permitted` pass.
    pub(crate) async fn assert_only_served(&mut self, permitted: &mut Client, denied: &mut Client) {
        for _ in 0..REVOCATION_ROUNDS {
            let payload = unique();
            let is_sent = self.send(denied, &payload).await.is_some();
            self.assert_served(permitted).await;
            if !is_sent || !self.arrives(denied, &payload).await {
                return;
            }
            sleep(ROUND).await;
        }
        panic!("{:?} still serves ann", self.listener);
    }

    /// Asserts that the gateway closes the connection, or with HTTP rejects its requests.
    pub(crate) async fn assert_disconnected(&self, client: &mut Client) {
        for _ in 0..REVOCATION_ROUNDS {
            let is_rejected = self.listener.is_http() && client.send("").await.is_none();
            if is_rejected || client.is_closed(ROUND).await {
                return;
            }
        }
        panic!("{:?} keeps ann connected", self.listener);
    }

    pub(crate) async fn assert_locked_out(&self, credential: &Credential) {
        if let Some(mut client) = self.try_connect(credential).await {
            let is_refused = self.listener.is_http() && client.send("").await.is_none();
            assert!(is_refused, "{:?} lets ann in", self.listener);
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // A drain would block the attacks on the other listeners, which run in the same task.
        if let Some((gateway, _)) = &mut self.running {
            drop(gateway.process.kill());
        }
    }
}

fn pin(user: &User) -> weida::Fingerprint {
    user.credential().identity().fingerprint().unwrap()
}
