//! Joins a cluster: waits as a standby, and moves a single gateway's store into it.

use std::io::ErrorKind;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use tokio::task::spawn_blocking;
use tokio::time::{interval, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};
use weida_bridge::metrics::MetricsScope;
use weida_bridge::store::{Batch, KeyRange};
use weida_bridge::{GatewayId, Store, StoreError};
use weida_cluster::{ClusterError, Member, Owner, Profile, StatusCell, clear};
use weida_core::Fingerprint;

use super::event_loop::next_command;
use super::host::SignalAction;
use super::{
    DataDir, ExitStatus, RunError, Startup, TICK, fatal, identity, storage, storage_failure,
};
use crate::config::{
    COPY_FOLDER, ClusterConfig, Config, Diagnostics, StoreSettings, load, needs_restart,
};
use crate::telemetry::logging;
use crate::topology::state::{Command, ReloadResult};

/// The key of the cluster's [`GatewayId`]. A store that has it is in use. The value is empty while
/// an import is unfinished.
const ID_KEY: Bytes = Bytes::from_static(b"!id");

/// The size that the log may have beyond twice the size of the store. A gateway that starts reads
/// all of it.
const LOG_SLACK: u64 = 32 << 20;

/// The number of rows that an import writes at once.
const IMPORT_ROWS: usize = 256;

impl From<ClusterError> for RunError {
    fn from(error: ClusterError) -> Self {
        Self {
            exit: match error.should_rejoin() {
                true => ExitStatus::Rejoin,
                false => ExitStatus::Fatal,
            },
            reason: logging::error_chain(&error),
        }
    }
}

/// Converts the error that has ended this gateway's role. If the log has lost records, the local
/// copy may be all that remains of them, so it is moved to where the next start does not delete it.
pub(super) async fn leave(error: ClusterError, copy: &Path) -> RunError {
    if matches!(error, ClusterError::Replaced) {
        let kept = copy.with_added_extension("lost");
        // This fails if an earlier copy is still there, which may be the more complete one.
        let failure = tokio::fs::rename(copy, &kept).await.err();
        error!(
            code = "CLU006",
            copy = %kept.display(),
            error = failure.map(tracing::field::display),
            "cluster log has lost records"
        );
    }
    error.into()
}

/// Creates this gateway's member of the cluster, with an empty copy of the store.
async fn member(
    config: &Config,
    cluster: &ClusterConfig,
    name: String,
    fingerprint: Fingerprint,
    metrics: &MetricsScope,
    status: Arc<StatusCell>,
) -> Result<Member, RunError> {
    let component = cluster.component(&config.components);
    let log = component.and_then(|component| component.open_log(&cluster.log_spec()));
    let log = log.expect("the configuration was validated");
    let log = log.map_err(|error| RunError::fatal(error.to_string()))?;
    match tokio::fs::remove_dir_all(&config.store.path).await {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(storage_failure(error)),
        _ => {}
    }
    let copy = storage::open(&config.store, metrics).await;
    let settings = [
        ("`gateway.name`", config.gateway.name.clone()),
        ("the key in `identity.key_file`", fingerprint.to_string()),
        ("`store.max_bytes`", config.store.max_bytes.to_string()),
        ("`cluster.lease`", format!("{:?}", cluster.lease.get())),
    ];
    Ok(Member {
        log,
        copy: copy.map_err(storage_failure)?,
        profile: Profile {
            name,
            settings: settings.map(|(key, value)| (key.to_owned(), value)).into(),
        },
        lease: cluster.lease.get(),
        log_slack: LOG_SLACK,
        status,
    })
}

/// Refuses to start a former member of a cluster with a new, empty store.
pub(super) fn check_standalone(config: &Config) -> Result<(), RunError> {
    let (copy, store) = (
        config.gateway.data_dir.join(COPY_FOLDER),
        &config.store.path,
    );
    if !copy.exists() || store.exists() {
        return Ok(());
    }
    Err(RunError {
        exit: ExitStatus::Storage,
        reason: format!(
            "this gateway was in a cluster; rename {} to {} to keep its copy of the store, or \
             delete it",
            copy.display(),
            store.display()
        ),
    })
}

/// Waits as a standby until this gateway owns the store. Returns `None` if it is stopped first.
pub(super) async fn stand_by(
    startup: &mut Startup,
    cluster: &ClusterConfig,
) -> Result<Option<Owner>, RunError> {
    let old = [
        cluster.standalone_store.clone(),
        cluster.standalone_store.with_added_extension("redb"),
    ];
    if let Some(old) = old.iter().find(|path| path.exists()) {
        return Err(RunError {
            exit: ExitStatus::Storage,
            reason: format!(
                "{} may hold messages from before this gateway was in a cluster; run \
                 `weida-gateway cluster import`, or move it away",
                old.display()
            ),
        });
    }
    let state = Arc::clone(&startup.state);
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = format!("{} ({})", host.trim(), startup.admin.address());
    let status = state.join_cluster(&cluster.name, &name);
    let (config, fingerprint) = (&startup.config, state.fingerprint());
    let member = member(config, cluster, name, fingerprint, state.metrics(), status).await?;
    info!(
        code = "CLU001",
        cluster = cluster.name,
        "waiting as a standby"
    );
    startup.manager.started(true, "standby");

    let (mut take_over, mut ticks) = (pin!(member.take_over()), interval(TICK));
    loop {
        tokio::select! {
            biased;
            () = startup.stop.cancelled() => return Ok(None),
            action = startup.signals.next() => match action {
                SignalAction::Reload => drop(reload(startup).await),
                SignalAction::Drain(_) | SignalAction::Quit => return Ok(None),
            },
            Some(command) = next_command(&mut startup.commands) => match command {
                // A caller that has disconnected finds the result in the log.
                Command::Reload(caller) => drop(caller.send(reload(startup).await)),
                Command::Drain { .. } => return Ok(None),
            },
            _ = ticks.tick() => {
                state.tick();
                startup.manager.ping_watchdog();
            }
            owner = &mut take_over => {
                let owner = match owner {
                    Ok(owner) => owner,
                    Err(error) => return Err(leave(error, &startup.config.store.path).await),
                };
                info!(code = "CLU002", cluster = cluster.name, "taking over");
                return Ok(Some(owner));
            }
        }
    }
}

/// Replaces the configuration with which a standby will take over.
async fn reload(startup: &mut Startup) -> ReloadResult {
    let active = Arc::clone(&startup.config);
    let next = spawn_blocking(move || {
        let (next, _warnings) = load(&active.loaded.input)?;
        let changes = active.loaded.settings.changes(&next.loaded.settings);
        match needs_restart(&changes) {
            errors if errors.has_errors() => Err(errors),
            _ => Ok((Arc::new(next), changes)),
        }
    });
    let (state, reloads) = (&startup.state, startup.state.reloads());
    startup.manager.reloading();
    let result = match next
        .await
        .unwrap_or_else(|_panic| Err(Diagnostics::default()))
    {
        Ok((config, changes)) => {
            reloads.record_applied(Arc::clone(&config.loaded));
            state.configure(&config);
            startup.admin.access().reload(&config.admin);
            logging::set_configured_filter(&config.telemetry.level);
            startup.config = config;
            let generation = reloads.generation();
            info!(
                code = "LIF020",
                generation,
                changes = changes.len(),
                "configuration reloaded"
            );
            ReloadResult::Applied {
                generation,
                changes,
            }
        }
        Err(errors) => {
            reloads.record_rejected();
            let first = errors.iter().next().map_or("", |error| &error.message);
            warn!(code = "LIF022", "reload rejected: {first}");
            ReloadResult::Rejected {
                generation: reloads.generation(),
                findings: errors.entries().to_vec(),
            }
        }
    };
    startup.manager.reloaded("standby");
    state.audit().record("reload", "gateway", result.summary());
    result
}

/// Returns the ID that all gateways of the cluster use. The first owner sets it to its own.
pub(super) async fn gateway_id(store: &dyn Store, own: GatewayId) -> Result<GatewayId, RunError> {
    let Some(stored) = store.get(ID_KEY).await.map_err(storage_failure)? else {
        let written = write_id(store, own.0.to_vec().into()).await;
        return written.map(|()| own).map_err(storage_failure);
    };
    stored[..].try_into().map(GatewayId).map_err(|_| RunError {
        exit: ExitStatus::Storage,
        reason: "the cluster's store is incomplete, because an import was interrupted; run \
                 `weida-gateway cluster import` again"
            .into(),
    })
}

async fn write_id(store: &dyn Store, id: Bytes) -> Result<(), StoreError> {
    let batch = Batch::new().without_size_limit().put(ID_KEY, id);
    store.batch(batch).await?.await
}

/// Copies the store in `folder` into the cluster, and returns the number of rows. `progress`
/// receives the rows so far and their total.
pub(crate) async fn import(
    config: &Config,
    cluster: &ClusterConfig,
    folder: &Path,
    replace: bool,
    progress: impl FnMut(u64, u64),
) -> Result<u64, RunError> {
    let data_dir = &config.gateway.data_dir;
    let _lock = DataDir::lock(data_dir).map_err(storage_failure)?;
    let key = identity::load_or_create(&config.settings.identity).map_err(fatal)?;
    let fingerprint = key.fingerprint().map_err(fatal)?;
    let own_id = identity::gateway_id(data_dir, fingerprint, false).map_err(storage_failure)?;
    let settings = StoreSettings {
        path: folder.to_owned(),
        ..config.store.clone()
    };
    let source = storage::open(&settings, &MetricsScope::default()).await;
    let source = source.map_err(storage_failure)?;

    let (status, metrics) = (Arc::<StatusCell>::default(), MetricsScope::default());
    let name = "`cluster import`".to_owned();
    let member = member(config, cluster, name, fingerprint, &metrics, status.clone()).await?;
    let Ok(owner) = timeout(2 * cluster.lease.get(), member.take_over()).await else {
        let status = status.get();
        return Err(RunError::fatal(status.problem.unwrap_or_else(|| {
            let owner = status.owner.unwrap_or_default();
            format!("the gateway {owner} is active; stop all gateways of the cluster first")
        })));
    };
    let (owner, release) = (owner?, CancellationToken::new());
    let target = owner.store();
    let (released, copied) = tokio::join!(owner.run(release.clone()), async {
        let _release = release.drop_guard_ref();
        if !replace && target.get(ID_KEY).await?.is_some_and(|id| !id.is_empty()) {
            return Ok(None);
        }
        let rows = replace_rows(&*source, &*target, own_id, progress).await;
        rows.map(Some)
    });
    released?;
    copied.map_err(storage_failure)?.ok_or_else(|| {
        RunError::fatal("the cluster already has a store; add `--replace` to delete it".into())
    })
}

/// Replaces the rows of `target`, and returns their number. If this is interrupted, [`gateway_id`]
/// fails until it has been repeated.
async fn replace_rows(
    source: &dyn Store,
    target: &dyn Store,
    own_id: GatewayId,
    mut progress: impl FnMut(u64, u64),
) -> Result<u64, StoreError> {
    write_id(target, Bytes::new()).await?;
    let before_id = KeyRange {
        start: Bytes::new(),
        end: Some(ID_KEY),
    };
    clear(target, before_id).await?;
    clear(target, KeyRange::all().after(&ID_KEY)).await?;
    let (total, mut rest, mut done) = (source.stats().await?.entries, KeyRange::all(), 0);
    loop {
        let rows = source.scan(rest.clone(), IMPORT_ROWS).await?;
        let Some((last, _)) = rows.last() else { break };
        (rest, done) = (rest.after(last), done + rows.len() as u64);
        let rows = rows.into_iter().filter(|(key, _)| *key != ID_KEY);
        let batch = rows.fold(Batch::new(), |batch, (key, value)| batch.put(key, value));
        target.batch(batch.without_size_limit()).await?.await?;
        progress(done, total);
    }
    let id = source.get(ID_KEY).await?;
    write_id(target, id.unwrap_or_else(|| own_id.0.to_vec().into())).await?;
    Ok(done)
}

#[cfg(test)]
mod tests {
    use weida_bridge::MemoryStore;

    use super::*;

    #[tokio::test]
    async fn gateway_does_not_start_on_an_unfinished_import() {
        let store = || MemoryStore::new(u64::MAX, 1000);
        let (large, small, target) = (MemoryStore::new(u64::MAX, u64::MAX), store(), store());
        for (store, key, len) in [(&large, "a", 2000), (&small, "b", 1), (&target, "!", 1)] {
            let put = store.put(key.into(), vec![0; len].into());
            put.await.unwrap().await.unwrap();
        }
        let (first, second) = (GatewayId([1; 8]), GatewayId([2; 8]));
        let import = async |source| replace_rows(source, &target, first, |_, _| {}).await;
        import(&large).await.unwrap_err();
        let error = gateway_id(&target, second).await.unwrap_err();
        assert!(error.reason.contains("cluster import"), "{error:?}");

        assert_eq!(import(&small).await.unwrap(), 1);
        assert_eq!(gateway_id(&target, second).await.unwrap(), first);
        assert_eq!(target.stats().await.unwrap().entries, 2);
    }

    #[tokio::test]
    async fn first_copy_of_a_lost_log_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let copy = folder.path().join("copy");
        for (error, rows) in [
            (ClusterError::Overtaken, "stale"),
            (ClusterError::Replaced, "first"),
            (ClusterError::Replaced, "second"),
        ] {
            std::fs::create_dir_all(&copy).unwrap();
            std::fs::write(copy.join("rows"), rows).unwrap();
            assert_eq!(leave(error, &copy).await.exit, ExitStatus::Rejoin);
        }
        let kept = std::fs::read_to_string(folder.path().join("copy.lost/rows"));
        assert_eq!(kept.unwrap(), "first");
    }
}
