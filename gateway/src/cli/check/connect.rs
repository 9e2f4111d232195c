//! `check --connect`: tries what the routes and the cluster need at brokers and peers, and says what
//! it has left out.

use futures_util::future::join_all;
use weida_engine::adapter::{AnySpec, ProbeResult, RoleKind};
use weida_engine::conceal::path_variables;

use crate::cli::{Exit, run, terminal};
use crate::config::Config;

/// Probes all components at once, and prints the results.
pub(in crate::cli) fn run(config: &Config) -> Exit {
    let probes = join_all(config.components.iter().map(AnySpec::probe));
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
    let reports = config.components.iter().zip(results);
    let code = reports.fold(Exit::Success, |code, (spec, results)| {
        code.max(report(spec, results))
    });
    code.max(report_not_tried(config)).max(match cluster {
        None => Exit::Success,
        Some((name, Ok(()))) => terminal::out(format!("cluster {name}: the log is available")),
        Some((name, Err(error))) => {
            terminal::fail_with(format!("cluster {name}: {error}"));
            Exit::BrokerFailed
        }
    })
}

/// Names the parts of the configuration that no adapter probes.
fn report_not_tried(config: &Config) -> Exit {
    let mut parts = Vec::new();
    if config.listeners().next().is_some() {
        parts.push("the addresses and logins of the listeners");
    }
    if config.telemetry.otlp.is_some() {
        parts.push("the trace collector");
    }
    if parts.is_empty() {
        return Exit::Success;
    }
    terminal::out(format!("not tried: {}", parts.join(", and ")))
}

fn report(spec: &AnySpec, mut results: Vec<ProbeResult>) -> Exit {
    let is_broker = spec.adapter.role == RoleKind::Broker;
    let name = if is_broker {
        format!("broker {}", spec.name())
    } else {
        spec.name().to_owned()
    };
    let left_out = match &results[..] {
        [] if is_broker => Some("the connection"),
        _ if spec.routes().is_empty() => None,
        [only] if is_broker && only.result.is_err() => Some("what its routes need"),
        _ => spec.adapter.not_probed,
    };
    results.extend(left_out.map(|step| ProbeResult::not_tried(None, step)));
    let mut code = Exit::Success;
    for ProbeResult { route, result } in results {
        let subject = match route {
            Some(route) => format!("{name}, route {route}"),
            None => name.clone(),
        };
        code = code.max(match result {
            Ok(summary) => terminal::out(format!("{subject}: {}", path_variables(&summary))),
            Err(error) => {
                terminal::fail_with(format!("{subject}: {}", path_variables(&error.message)));
                if let Some(help) = &error.help {
                    terminal::note(format!("  help: {}", crate::hints::complete(help)));
                }
                Exit::BrokerFailed
            }
        });
    }
    code
}
