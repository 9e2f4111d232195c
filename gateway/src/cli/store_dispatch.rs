//! Runs a `store` command on the local store, or on the copy of a cluster member.

use super::store::{Arguments, run_on};
use super::{Exit, GlobalArgs, terminal};
use crate::config::StoreEngine;

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let config = global.load(&[])?;
    if config.store.engine == StoreEngine::Memory {
        return Err(terminal::fail_with(
            "the store has no files, because `store.engine` is \"memory\"",
        ));
    }
    #[cfg(feature = "cluster")]
    if let Some(cluster) = crate::cluster::Cluster::new(config.clone().into()) {
        return super::cluster_command::run_store(global, &cluster, &arguments.command);
    }
    run_on(&config, &config.store, &arguments.command)
}
