//! The cases that time a command, in milliseconds.

use std::process::Command;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::Instant;
use weida_compat_tests::bench_gateway;
use weida_testkit::GatewayBuilder;

use crate::client;
use crate::harness::BenchResult;
use crate::messages::{Source, WRITER, route};

/// The number of tables in one file, which may have 1 MiB.
const TABLES_PER_FILE: usize = 2000;
/// The number of clients that connect at once.
const CONNECTING: usize = 50;

/// The tables of which a configuration has many.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Tables {
    Routes,
    /// Routes that read one path.
    Readers,
    AclRules,
}

impl Tables {
    fn table(self, number: u64) -> String {
        let when = format!("when = 'json.temp > {number}'");
        let name = format!("r{number}");
        match self {
            Self::Routes => route(&name, Source::Listener, &number.to_string(), &when),
            Self::Readers => route(&name, Source::Path, &number.to_string(), &when),
            Self::AclRules => format!(
                "[[acl]]\nprincipals = ['user:u{number}']\nlistener = 'mqtt'\n\
                 publish = ['plant/{number}/#']\nsubscribe = ['cmd/{number}/#']\n"
            ),
        }
    }

    fn configure(self, count: u64) -> BenchResult<GatewayBuilder> {
        let builder = bench_gateway::builder(bench_gateway::BASE_CONFIG);
        std::fs::create_dir(builder.path("conf.d"))?;
        if matches!(self, Self::Readers) {
            builder.write("conf.d/writer.toml", WRITER);
        }
        let tables = Vec::from_iter((0..count).map(|number| self.table(number)));
        for (index, tables) in tables.chunks(TABLES_PER_FILE).enumerate() {
            builder.write(&format!("conf.d/{index}.toml"), &tables.concat());
        }
        Ok(builder.ready_within(Duration::from_secs(300)))
    }
}

/// Runs a command, and returns its duration and its output.
fn run(mut command: Command) -> BenchResult<(f64, String)> {
    let start = Instant::now();
    let output = command.output()?;
    let millis = start.elapsed().as_secs_f64() * 1000.0;
    if !output.status.success() {
        return Err(format!("{command:?} failed: {output:?}").into());
    }
    Ok((millis, String::from_utf8(output.stdout)?))
}

pub(crate) fn check(tables: Tables, count: u64) -> BenchResult<f64> {
    let builder = tables.configure(count)?;
    Ok(run(builder.command("check"))?.0)
}

/// Times a reload that adds one table.
pub(crate) async fn reload(tables: Tables, count: u64) -> BenchResult<f64> {
    let gateway = tables.configure(count)?.start().await;
    let generation = gateway.get("status").await["generation"].take();
    gateway.write("conf.d/added.toml", &tables.table(count));
    let (millis, _) = run(gateway.command("reload"))?;
    assert_ne!(gateway.get("status").await["generation"], generation);
    Ok(millis)
}

/// Times the listing of persistent sessions, each with one subscription.
pub(crate) async fn list_sessions(count: u64) -> BenchResult<f64> {
    let gateway = bench_gateway::start("").await;
    let address = gateway.mqtt_address();
    let open_session = async |number| {
        let stream = tokio::net::TcpStream::connect(address).await?;
        let halves = client::connect(stream, &format!("device-{number}"), false).await?;
        client::subscribe(halves, &format!("cmd/{number}"), 1).await
    };
    let sessions = stream::iter(0..count).map(open_session);
    let sessions = sessions.buffer_unordered(CONNECTING).map_ok(drop);
    sessions.try_collect::<()>().await?;
    let (millis, list) = run(gateway.command("sessions --json"))?;
    assert!(list.matches("device-").count() as u64 >= count);
    Ok(millis)
}
