//! `check --connect`: logs in to every broker, and verifies the queues, exchanges and streams that
//! the routes and the cluster use.

use futures_util::future::join_all;
use weida_engine::adapter::{AnySpec, ProbeResult, RoleKind};

use crate::cli::{Exit, run, terminal};
use crate::config::Config;

/// Probes all brokers at once, and prints the results in the order of the file.
pub(in crate::cli) fn run(config: &Config) -> Exit {
    let is_broker = |spec: &&AnySpec| spec.adapter.role == RoleKind::Broker;
    let brokers: Vec<_> = config.components.iter().filter(is_broker).collect();
    if brokers.is_empty() {
        return terminal::out("no broker is configured");
    }
    let probes = join_all(brokers.iter().map(|spec| spec.probe()));
    #[cfg(feature = "cluster")]
    let cluster = async {
        let cluster = crate::cluster::Cluster::new(config.clone().into())?;
        Some((&config.cluster.as_ref()?.name, cluster.probe().await))
    };
    #[cfg(not(feature = "cluster"))]
    let cluster = async { None::<(&str, Result<(), String>)> };
    let probes = Box::pin(async { tokio::join!(probes, cluster) });
    let (results, cluster) = match run::runtime(config) {
        Ok(runtime) => run::block_on(runtime, probes),
        Err(code) => return code,
    };
    let reports = brokers.iter().zip(results);
    let code = reports.fold(Exit::Success, |code, (spec, results)| {
        code.max(report(spec, &results))
    });
    code.max(match cluster {
        None => Exit::Success,
        Some((name, Ok(()))) => terminal::out(format!("cluster {name}: the log is available")),
        Some((name, Err(error))) => {
            terminal::fail_with(format!("cluster {name}: {error}"));
            Exit::BrokerFailed
        }
    })
}

fn report(spec: &AnySpec, results: &[ProbeResult]) -> Exit {
    let name = spec.name();
    let mut code = Exit::Success;
    if results.is_empty() {
        let protocol = spec.adapter.title;
        return terminal::out(format!(
            "broker {name}: not tested, because the {protocol} adapter has no connection test"
        ));
    }
    for ProbeResult { route, result } in results {
        let subject = match route {
            Some(route) => format!("broker {name}, route {route}"),
            None => format!("broker {name}"),
        };
        code = code.max(match result {
            Ok(summary) => terminal::out(format!("{subject}: {summary}")),
            Err(error) => {
                terminal::fail_with(format!("{subject}: {}", error.message));
                if let Some(help) = &error.help {
                    terminal::note(format!("  help: {help}"));
                }
                Exit::BrokerFailed
            }
        });
    }
    code
}
