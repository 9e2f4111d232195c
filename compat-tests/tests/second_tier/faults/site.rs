//! The directory, key and log of a gateway, which outlast its restarts.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde_json::Value;
use weida::Identity;
use weida_testkit::memory_limit::MemoryLimit;
use weida_testkit::{Gateway, GatewayBuilder, Signal, TIMEOUT, free_address, http_request};

use crate::faults::TestResult;

const TOKEN: &str = "a-token-for-the-fault-tests-0123456789";

pub(crate) struct Site {
    pub(crate) name: String,
    pub(crate) fingerprint: String,
    pub(crate) dir: PathBuf,
    admin: SocketAddr,
    builder: GatewayBuilder,
    running: Option<Gateway>,
}

impl Site {
    /// Prepares a directory below `parent`. The gateway is not started.
    pub(crate) fn new(parent: &Path, name: &str) -> Self {
        let identity = Identity::generate().unwrap();
        let gateway = Self {
            name: name.to_owned(),
            fingerprint: identity.fingerprint().unwrap().to_string(),
            dir: parent.join(name),
            admin: free_address(),
            // A gateway may be restarted while its links are silent.
            builder: Gateway::builder_in(parent.join(name))
                .token(TOKEN)
                .skip_subscription_wait(),
            running: None,
        };
        std::fs::create_dir(&gateway.dir).unwrap();
        gateway.write_file("identity.key", &identity.to_pem().unwrap());
        gateway.write_file("admin.token", TOKEN);
        gateway
    }

    /// Starts the gateway under `limit` from now on.
    pub(crate) fn limit_memory(&mut self, limit: &MemoryLimit) {
        self.builder = self.builder.clone().wrapper(limit.wrapper());
    }

    pub(crate) fn write_file(&self, name: &str, text: &str) {
        self.builder.write(name, text);
    }

    /// Writes the configuration file, adding only what the test needs to observe the gateway.
    pub(crate) fn configure(&self, config: &str) {
        let text = format!(
            "{config}\n[identity]\nkey_file = 'identity.key'\n[store]\nmin_free_disk = '0B'\n\
             [admin]\nbind = '{}'\ntoken_file = 'admin.token'\n",
            self.admin
        );
        self.write_file("gateway.toml", &text);
    }

    pub(crate) async fn start(&mut self) -> TestResult {
        let started = self.builder.try_start().await;
        self.running = Some(started.map_err(|error| format!("{}: {error}", self.name))?);
        Ok(())
    }

    pub(crate) fn pid(&self) -> u32 {
        self.running.as_ref().unwrap().process.pid()
    }

    pub(crate) fn signal(&mut self, signal: Signal) -> TestResult {
        let sent = self.running.as_mut().unwrap().process.signal(signal);
        sent.map_err(|error| format!("{}: {error}", self.name).into())
    }

    /// Ends the process with `signal`, and fails if it does not exit in time or has panicked.
    pub(crate) async fn stop(&mut self, signal: Signal) -> TestResult {
        self.signal(signal)?;
        let exited = self
            .running
            .as_mut()
            .unwrap()
            .process
            .wait(TIMEOUT)
            .await
            .unwrap();
        let log = self.save_log();
        if exited.is_none() {
            return Err(format!("{} did not exit within {TIMEOUT:?}", self.name).into());
        }
        match log.iter().find(|line| line.contains("panicked")) {
            Some(line) => Err(format!("{}: {line}", self.name).into()),
            None => Ok(()),
        }
    }

    /// Kills the process if it runs, appends its output to `gateway.log` and returns the output.
    pub(crate) fn save_log(&mut self) -> Vec<String> {
        let Some(Gateway { mut process, .. }) = self.running.take() else {
            return Vec::new();
        };
        if process.is_running() {
            process.kill().unwrap();
        }
        let lines = [process.stdout(), process.stderr()].concat();
        let path = self.dir.join("gateway.log");
        let log = OpenOptions::new().append(true).create(true).open(path);
        writeln!(log.unwrap(), "{}\n", lines.join("\n")).unwrap();
        lines
    }

    /// Calls the admin API. `path` follows `/api/v1/`.
    pub(crate) async fn api(&self, method: &str, path: &str) -> TestResult<Value> {
        let response = self.call(method, path).await;
        response.map_err(|error| format!("{}: {method} {path}: {error}", self.name).into())
    }

    /// Reloads the configuration. The gateway times out reading it after 10 s, which a busy machine
    /// can exceed, so that error is retried.
    pub(crate) async fn reload(&self) -> TestResult {
        let mut retries = 0;
        loop {
            match self.api("POST", "reload").await {
                Err(error) if error.to_string().contains("reload timed out") && retries < 3 => {
                    retries += 1
                }
                result => return result.map(drop),
            }
        }
    }

    /// Returns the first page of a list of the admin API.
    pub(crate) async fn list(&self, query: &str) -> TestResult<Vec<Value>> {
        let page = self.api("GET", &format!("{query}limit=1000")).await?;
        Ok(page["items"].as_array().unwrap().clone())
    }

    async fn call(&self, method: &str, path: &str) -> TestResult<Value> {
        let target = format!("/api/v1/{path}");
        let (status, body) = http_request(self.admin, method, &target, Some(TOKEN)).await?;
        if !(200..300).contains(&status) {
            return Err(format!("{status} {body}").into());
        }
        Ok(serde_json::from_str(&body).unwrap_or_default())
    }
}
