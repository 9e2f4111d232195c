//! A hub with many simulated sites. Each sends a reading a second, and has a queue of commands.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep};
use weida::Identity;
use weida_native::simulate_site;
use weida_testkit::raw_mqtt::{Client, publish};
use weida_testkit::{Gateway, eventually, free_address, mosquitto};

use crate::contenders::gateway;
use crate::harness::BenchResult;

/// The sites that have received a command.
type Reached = Arc<Mutex<HashSet<u64>>>;

/// Starts a hub for the sites `0..count`, each with a queue of this size, and returns their keys.
pub(crate) async fn start_hub(
    broker: SocketAddr,
    count: u64,
    max_messages: u64,
) -> BenchResult<(Gateway, Vec<Identity>)> {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    let address = free_address();
    let mut config = format!(
        "broker = [{{ name = 'centre', url = 'mqtt://{broker}' }}]
         listener = [{{ name = 'sites', protocol = 'weida', bind = '{address}' }}]
         [[acl]]
         principals = ['group:sites']
         publish = ['/up']
         subscribe = ['/down/{{peer}}']
         [[route]]
         name = 'up'
         from.weida = '/up'
         to = {{ broker = 'centre', topic = 'sites/{{peer}}/{{topic}}' }}
         [[route]]
         name = 'down'
         from = {{ broker = 'centre', topic = 'commands/+' }}
         to = {{ weida = '/down/{{1}}', pattern = 'queue', max_messages = {max_messages} }}\n"
    );
    let mut identities = Vec::new();
    for site in 0..count {
        let identity = Identity::generate()?;
        let key = identity.fingerprint()?;
        config += &format!("[[peer]]\nname = '{site}'\nkey = '{key}'\ngroups = ['sites']\n");
        identities.push(identity);
    }
    Ok((gateway(&config).await, identities))
}

pub(crate) async fn print(count: u64) -> BenchResult {
    let dir = tempfile::tempdir()?;
    let broker = free_address();
    let settings = [mosquitto::ANONYMOUS, "max_queued_messages 0\n"].concat();
    let _broker = mosquitto::start(dir.path(), broker.port(), &settings).await;
    let (mut hub, identities) = start_hub(broker, count, 100_000).await?;
    let reached = Reached::default();
    let mut sites = JoinSet::new();
    for (site, identity) in (0..).zip(identities) {
        let up = format!("{}/up", hub.weida);
        let down = format!("{}/down/{site}", hub.weida);
        let reached = Arc::clone(&reached);
        let on_command = move |_: &[u8]| {
            reached.lock().unwrap().insert(site);
        };
        let readings = stream::unfold(interval(Duration::from_secs(1)), |mut seconds| async move {
            seconds.tick().await;
            // This is large enough to be compressed by every stream, so the hub needs all its
            // inflaters.
            Some((("temp", vec![b'7'; 512]), seconds))
        });
        let readings = readings.boxed();
        sites.spawn(async move {
            simulate_site(identity, &up, &down, readings, on_command)
                .await
                .unwrap()
        });
    }
    println!("fleet: {count} sites; the targets for 1,000 are 15 s and 512 MiB");
    for event in ["first start", "kill", "orderly restart"] {
        if event == "orderly restart" {
            hub.stop().await;
        }
        let start = Instant::now();
        if event != "first start" {
            hub.restart().await;
        }
        command_all(&hub, broker.port(), count, &reached).await?;
        let seconds = start.elapsed().as_secs_f64();
        sleep(Duration::from_millis(20 * count)).await;
        let memory = hub.process.peak_resident_bytes()? >> 20;
        println!("    {event}: all had a command after {seconds:.1} s; peak memory {memory} MiB");
    }
    Ok(())
}

async fn command_all(hub: &Gateway, broker: u16, count: u64, reached: &Reached) -> BenchResult {
    const LIMIT: Duration = Duration::from_mins(2);

    hub.wait_for_page("/api/v1/status", r#""state":"ready""#, LIMIT)
        .await;
    reached.lock().unwrap().clear();
    let mut client = Client::connect(broker, "operator").await;
    for site in 0..count {
        client
            .send(&publish(
                &format!("commands/{site}"),
                u16::try_from(site + 1)?,
                b"open",
            ))
            .await;
    }
    let missing = || count - reached.lock().unwrap().len() as u64;
    if !eventually(|| missing() == 0, LIMIT).await {
        return Err(format!("{} sites got no command", missing()).into());
    }
    Ok(())
}
