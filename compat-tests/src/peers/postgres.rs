//! The system's PostgreSQL, and PgBouncer in front of it.

use std::fs::Permissions;
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use tempfile::TempDir;
use tokio::process::Command;
use weida_testkit::{Process, ProcessBuilder, Ready, Signal, TIMEOUT, TestCert, free_address};

/// The password of the user `gateway`.
pub const PASSWORD: &str = "a-password-for-tests";

/// A server whose time zone is not UTC. The user `gateway` logs in with SCRAM, and may read and
/// write every table in the schema `public`.
pub struct Postgres {
    pub address: SocketAddr,
    pub psql: Psql,
    process: Process,
    folder: TempDir,
}

/// Runs SQL as the superuser.
#[derive(Debug, Clone)]
pub struct Psql {
    socket_folder: PathBuf,
    port: u16,
}

/// PgBouncer in transaction mode. It discards the state of a session after each transaction.
pub struct PgBouncer {
    pub address: SocketAddr,
    _process: Process,
}

fn program(name: &str) -> PathBuf {
    let versions = std::fs::read_dir("/usr/lib/postgresql").expect("run compat-tests/install");
    let newest = versions.map(|entry| entry.unwrap().path()).max();
    newest.unwrap().join("bin").join(name)
}

/// Runs a program in `folder`, but not as root, which both servers refuse.
fn unprivileged(program: impl AsRef<Path>, folder: &TempDir) -> ProcessBuilder {
    let builder = if folder.path().metadata().unwrap().uid() == 0 {
        let user = ["--reuid=postgres", "--regid=postgres", "--clear-groups"];
        Process::builder("setpriv").args(user).arg(program.as_ref())
    } else {
        Process::builder(program.as_ref())
    };
    builder.current_dir(folder.path())
}

async fn run_to_end(builder: ProcessBuilder) {
    let mut process = builder.spawn().await.unwrap();
    assert!(process.wait(TIMEOUT * 4).await.unwrap().unwrap().success());
}

impl Postgres {
    /// Starts a server, and runs `schema` in its database `postgres`.
    pub async fn start(schema: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        std::fs::set_permissions(folder.path(), Permissions::from_mode(0o777)).unwrap();
        let options = "-N -U postgres -E UTF8 --no-locale --auth-host=scram-sha-256 \
                       --auth-local=trust data";
        run_to_end(unprivileged(program("initdb"), &folder).args(options.split(' '))).await;
        let address = free_address();
        let server = Self {
            address,
            psql: Psql {
                socket_folder: folder.path().join("data"),
                port: address.port(),
            },
            process: Self::spawn(&folder, address).await,
            folder,
        };
        let setup = format!(
            "CREATE USER gateway PASSWORD '{PASSWORD}';
             ALTER DEFAULT PRIVILEGES GRANT SELECT, INSERT, UPDATE ON TABLES TO gateway;
             ALTER DEFAULT PRIVILEGES GRANT USAGE ON SEQUENCES TO gateway;
             {schema}"
        );
        server.sql(&setup).await;
        server
    }

    async fn spawn(folder: &TempDir, address: SocketAddr) -> Process {
        let options = format!("-D data -h 127.0.0.1 -p {} -k .", address.port());
        let builder = unprivileged(program("postgres"), folder)
            .args(options.split(' '))
            .args(["-c", "timezone=Asia/Tokyo"])
            .ready(Ready::Line("ready to accept connections".into()));
        builder.spawn().await.unwrap()
    }

    /// Ends the server without a checkpoint, and starts it again.
    pub async fn crash_and_restart(&mut self) {
        self.process.signal(Signal::Quit).unwrap();
        self.process.wait(TIMEOUT).await.unwrap().unwrap();
        self.process = Self::spawn(&self.folder, self.address).await;
    }

    /// Restarts the server with TLS.
    pub async fn enable_tls(&mut self, certificate: &TestCert) {
        let script = r#"umask 077; echo "$0" >data/server.crt; echo "$1" >data/server.key"#;
        let arguments = ["-c", script, &certificate.cert_pem, &certificate.key_pem];
        run_to_end(unprivileged("sh", &self.folder).args(arguments)).await;
        self.sql("ALTER SYSTEM SET ssl = on").await;
        self.crash_and_restart().await;
    }

    pub async fn start_pooler(&self) -> PgBouncer {
        let address = free_address();
        let config = format!(
            "[databases]\npostgres = host=127.0.0.1 port={}\n[pgbouncer]\n\
             listen_addr = 127.0.0.1\nlisten_port = {}\nunix_socket_dir =\n\
             auth_type = scram-sha-256\nauth_file = users\npool_mode = transaction\n\
             server_reset_query_always = 1\nserver_login_retry = 1\n",
            self.address.port(),
            address.port()
        );
        let users = format!("\"gateway\" \"{PASSWORD}\"\n");
        for (name, text) in [("pgbouncer.ini", config), ("users", users)] {
            let path = self.folder.path().join(name);
            std::fs::write(&path, text).unwrap();
            std::fs::set_permissions(path, Permissions::from_mode(0o644)).unwrap();
        }
        let builder = unprivileged("/usr/sbin/pgbouncer", &self.folder).arg("pgbouncer.ini");
        PgBouncer {
            address,
            _process: builder.ready(Ready::Port(address)).spawn().await.unwrap(),
        }
    }

    /// Like [`Psql::run`], for SQL that must succeed.
    pub async fn sql(&self, sql: &str) -> Vec<String> {
        self.psql.run(&[sql]).await.unwrap()
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // After SIGTERM, the server would wait for its clients.
        drop(self.process.signal(Signal::Quit));
    }
}

impl Psql {
    /// Runs commands in one session. Returns the rows, with `|` between values and times in UTC.
    pub async fn run(&self, commands: &[&str]) -> std::io::Result<Vec<String>> {
        let mut command = Command::new(program("psql"));
        command.env_clear().env("PGTZ", "UTC").kill_on_drop(true);
        command.args(["-XAtq", "-U", "postgres", "-p", &self.port.to_string()]);
        command.arg("-h").arg(&self.socket_folder);
        for sql in commands {
            command.args(["-c", sql]);
        }
        let output = command.output().await?;
        if !output.status.success() {
            return Err(std::io::Error::other(String::from_utf8_lossy(
                &output.stderr,
            )));
        }
        let text = String::from_utf8_lossy(&output.stdout);
        Ok(text.lines().map(str::to_owned).collect())
    }
}

/// Returns a `[[broker]]` that reads [`PASSWORD`] from the file `postgres.password`.
pub fn broker_table(name: &str, address: SocketAddr) -> String {
    format!(
        "[[broker]]\nname = '{name}'\nurl = 'postgres://{address}/postgres'\n\
         username = 'gateway'\npassword_file = 'postgres.password'\n"
    )
}
