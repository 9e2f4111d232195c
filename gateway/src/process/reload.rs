//! Reloads the configuration while the process runs.
//!
//! The first phase loads the files and prepares the topology on a blocking thread, while the
//! event loop keeps running. If it fails, nothing has changed. The second phase applies it.

mod first_phase;

use std::future::Future;
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{info, warn};
use weida_engine::config::files::FileSnapshot;
use weida_engine::config::{Diagnostic, Diagnostics, Location};
use weida_engine::{TaskScope, report};
use weida_net::PreparedTls;

use self::first_phase::{FirstPhase, Step};
use super::files::{FileDigests, files_to_keep};
use super::resources::Resources;
use super::{RunError, ServiceManager};
use crate::admin::AccessControl;
use crate::config::settings::Change;
use crate::config::{
    CANNOT_APPLY_CODE, Config, MemoryLimits, Severity, load_files, load_for_reload, needs_restart,
};
use crate::monitor::{GatewayState, ReloadResult};
use crate::telemetry::logging;
use crate::telemetry::traces::Tracer;
use crate::topology::{PreparedTopology, ReloadPlanner, Topology};

/// Maximum number of changed keys or diagnostics that one reload logs. The admin API returns all of
/// them.
const MAX_LOGGED: usize = 20;

/// The running process.
#[derive(Debug)]
pub(super) struct Gateway {
    pub(super) state: Arc<GatewayState>,
    pub(super) config: Arc<Config>,
    pub(super) files: FileDigests,
    /// `None` while the gateway is a standby.
    pub(super) topology: Option<Topology>,
    /// Lets a standby take over when it is dropped, which must be after `topology`.
    pub(super) release: Option<DropGuard>,
    pub(super) resources: Arc<Resources>,
    /// Ends the drain at once.
    pub(super) abort: CancellationToken,
    /// `None` if the size of the machine's memory is unknown.
    pub(super) memory: Option<Arc<ArcSwap<MemoryLimits>>>,
    pub(super) memory_watch: TaskScope,
    pub(super) tracer: Arc<Tracer>,
    pub(super) access: Arc<AccessControl>,
    pub(super) manager: Arc<ServiceManager>,
    pub(super) first_phase: Arc<FirstPhase>,
    /// Cancelled when a part of the process has failed.
    pub(super) failed: CancellationToken,
    /// The reason why a takeover has failed.
    pub(super) failure: Option<RunError>,
}

/// The cause of a reload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trigger {
    /// An operator requested the reload, by SIGHUP or through the admin API.
    Request,
    /// The periodic check of watched files and failed components. It does not reread the
    /// configuration file.
    Timer,
}

/// The result of the first phase: a configuration to apply, nothing to do, or the errors.
pub(super) type Preparation = Result<Option<Box<NextConfig>>, Vec<Diagnostic>>;

/// A configuration that is ready to be applied.
pub(super) struct NextConfig {
    config: Arc<Config>,
    changes: Vec<Change>,
    /// Whether nothing has changed, and this reload only restarts failed components.
    is_retry: bool,
    files: FileDigests,
    snapshot: FileSnapshot,
    /// Why `snapshot` has the previous content of some watched files.
    file_errors: Vec<Diagnostic>,
    /// `None` on a standby.
    topology: Option<PreparedTopology>,
    admin_tls: Option<PreparedTls>,
}

/// The state of the running process that the first phase needs.
struct Preparer {
    phase: Arc<FirstPhase>,
    config: Arc<Config>,
    files: FileDigests,
    planner: Option<ReloadPlanner>,
    access: Arc<AccessControl>,
    state: Arc<GatewayState>,
}

impl Preparer {
    fn run(self, trigger: Trigger) -> Preparation {
        let active = &self.config;
        let config = match trigger {
            Trigger::Timer => {
                self.phase.begin(Step::Check);
                recovered(active).unwrap_or_else(|| Arc::clone(active))
            }
            Trigger::Request => match load_for_reload(active, || self.phase.begin(Step::Check)) {
                Ok((config, _warnings)) => Arc::new(config),
                Err(diagnostics) => return Err(diagnostics.entries().to_vec()),
            },
        };
        if self.state.fingerprint().is_none()
            && let Ok(key) = super::identity::load_unchecked(&active.settings.identity)
            && let Ok(fingerprint) = key.fingerprint()
        {
            self.state.set_fingerprint(fingerprint);
        }
        let next = match self.prepare_keeping(trigger, &config, &[]) {
            Err(errors) if trigger == Trigger::Timer => self.prepare_usable(&config, errors),
            result => result,
        }?;
        if trigger == Trigger::Request {
            self.report_overridden_edits(&config);
        }
        if trigger == Trigger::Request && !config.is_in_cluster() {
            // The second phase cannot fail, and must not block.
            self.phase.begin(Step::Record);
            config.record_run();
        }
        Ok(next)
    }

    fn report_overridden_edits(&self, config: &Config) {
        let mut edits = Vec::new();
        for setting in config.loaded.overridden_edits(&self.config.loaded) {
            let key = &setting.path;
            let variable = setting.origin.trim_start_matches('$');
            warn!(code = "LIF024", %key, variable, "a variable overrides the edited key");
            edits.push(format!(
                "the edit of `{key}` has no effect, because the gateway's variable {variable} \
                 overrides it; change or unset that, and restart the gateway"
            ));
        }
        self.state.reloads().record_overridden_edits(edits);
    }

    /// Prepares those changes of watched files that work by themselves. A broken certificate must
    /// not keep a deleted password valid.
    fn prepare_usable(&self, config: &Arc<Config>, errors: Vec<Diagnostic>) -> Preparation {
        let prepare = |kept: &[&Path]| self.prepare_keeping(Trigger::Timer, config, kept);
        let changed = self.files.changed(config);
        if let Some(kept) = files_to_keep(&changed, |kept| prepare(kept).is_ok())
            && let Ok(Some(mut next)) = prepare(&kept)
        {
            next.file_errors = errors;
            return Ok(Some(next));
        }
        Err(errors)
    }

    /// Reads the watched files again, except the `kept` ones, and prepares `config` with them.
    fn prepare_keeping(
        &self,
        trigger: Trigger,
        config: &Arc<Config>,
        kept: &[&Path],
    ) -> Preparation {
        let active = &self.config.loaded.snapshot;
        let snapshot = FileSnapshot::default();
        if config.is_in_cluster() {
            snapshot.copy_from(&config.loaded.snapshot, |path| {
                trigger == Trigger::Request || !self.files.contains(path)
            });
            // The gateway's key is never read again.
            let identity = &self.config.settings.identity;
            snapshot.copy_from(active, |path| {
                path == identity.key_file || Some(path) == identity.cert_file.as_deref()
            });
        }
        snapshot.copy_from(active, |path| kept.contains(&path));
        snapshot.scope(|| self.prepare(trigger, Arc::clone(config), snapshot.clone()))
    }

    fn prepare(
        &self,
        trigger: Trigger,
        config: Arc<Config>,
        snapshot: FileSnapshot,
    ) -> Preparation {
        let active = &self.config;
        let changes = active.loaded.settings.changes(&config.loaded.settings);
        self.phase.begin(Step::ReadWatchedFiles);
        let files = FileDigests::read(&config);
        // Secrets that are read from files do not appear in `changes`, so compare them separately.
        let is_same = changes.is_empty()
            && files == self.files
            && active.unavailable.len() == config.unavailable.len()
            && active.routes == config.routes
            && active.components == config.components
            && active.admin.token == config.admin.token
            && active.credentials == config.credentials
            && active.telemetry.otlp == config.telemetry.otlp;
        let planner = self.planner.as_ref();
        if is_same && !planner.is_some_and(ReloadPlanner::has_failed_components) {
            return Ok(None);
        }
        let restart_errors = needs_restart(&active.loaded.settings, &changes);
        if restart_errors.has_errors() {
            return Err(restart_errors.entries().to_vec());
        }
        self.check_certificates(&config)?;
        // A takeover, or a restart after a lost lease, builds the components from these files.
        if trigger == Trigger::Timer && config.is_in_cluster() && files != self.files {
            let input = &config.loaded.input;
            let texts = config.loaded.files.clone();
            load_files(input, texts, &snapshot, Diagnostics::default())
                .map_err(|diagnostics| diagnostics.entries().to_vec())?;
        }
        let admin_tls = self.access.certificates().zip(config.admin.tls.as_ref());
        let admin_tls = admin_tls.map(|(server, tls)| server.prepare_reload(tls));
        let admin_tls = admin_tls
            .transpose()
            .map_err(|error| failure(logging::error_chain(&error)))?;
        self.phase.begin(Step::Build);
        let topology = planner.map(|planner| planner.prepare(&config)).transpose();
        let topology = topology.map_err(|error| error.diagnostics(&config))?;
        if is_same
            && !topology
                .as_ref()
                .is_some_and(PreparedTopology::starts_components)
        {
            return Ok(None);
        }
        Ok(Some(Box::new(NextConfig {
            config,
            changes,
            is_retry: is_same,
            files,
            snapshot,
            file_errors: Vec::new(),
            topology,
            admin_tls,
        })))
    }

    /// Fails if `config` would replace a valid certificate with one that is not valid now.
    fn check_certificates(&self, config: &Config) -> Result<(), Vec<Diagnostic>> {
        let Some(path) = self.state.invalid_replacement(config) else {
            return Ok(());
        };
        let mut out = Diagnostics::default();
        report!(out, error "E027" at Location::default(),
            "the certificate in {} has expired or is not valid yet, and the one in use is valid",
            path.display();
            help: "replace the file with a valid certificate, or check the system clock");
        Err(out.entries().to_vec())
    }
}

/// Loads the active configuration again, if it then lacks only a part of what it lacks now.
fn recovered(active: &Config) -> Option<Arc<Config>> {
    if active.unavailable.is_empty() {
        return None;
    }
    let input = &active.loaded.input;
    let texts = active.loaded.files.clone();
    let loaded = load_files(
        input,
        texts,
        &FileSnapshot::default(),
        Diagnostics::lenient(),
    );
    let (config, _warnings) = loaded.ok()?;
    let is_better =
        config.unavailable.len() < active.unavailable.len() && config.lacks_no_more_than(active);
    is_better.then(|| Arc::new(config))
}

impl Gateway {
    pub(super) const fn is_standby(&self) -> bool {
        self.topology.is_none()
    }

    /// Returns whether a part is out of service for lack of a file or an address.
    pub(super) fn is_degraded(&self) -> bool {
        let planner = self.topology.as_ref().map(Topology::planner);
        !self.config.unavailable.is_empty()
            || planner.is_some_and(|planner| planner.has_failed_components())
    }

    /// Frees the removed routes that are no longer in use. Do not call this during a reload.
    pub(super) fn release_unused_routes(&self) {
        if let Some(topology) = &self.topology {
            topology.routes.release_unused();
        }
    }

    /// Returns the status for the service manager.
    pub(super) fn status_line(&self) -> String {
        if self.is_standby() {
            return "standby".to_owned();
        }
        let routes = self.config.routes.len();
        let listeners = self.state.bound_addresses().len();
        let generation = self.state.reloads().generation();
        format!("{routes} routes, {listeners} listeners, configuration {generation}")
    }

    /// Runs the first phase of a reload.
    pub(super) fn prepare(&self, trigger: Trigger) -> impl Future<Output = Preparation> + use<> {
        let phase = Arc::clone(&self.first_phase);
        let preparer = Preparer {
            phase: Arc::clone(&phase),
            config: Arc::clone(&self.config),
            files: self.files.clone(),
            planner: self.topology.as_ref().map(Topology::planner),
            access: Arc::clone(&self.access),
            state: Arc::clone(&self.state),
        };
        async move {
            let result = phase.run(move || preparer.run(trigger)).await;
            result.map_err(|error| failure(error.to_string()))?
        }
    }

    /// Runs the second phase of a reload, and reports the result.
    pub(super) async fn finish_reload(
        &mut self,
        trigger: Trigger,
        preparation: Preparation,
    ) -> ReloadResult {
        let result = match preparation {
            Ok(Some(next)) if !next.file_errors.is_empty() => {
                let errors = next.file_errors.clone();
                let snapshot = next.snapshot.clone();
                let changes = self.apply(*next).await;
                // The expiry alarms are about the certificates in use, not those on disk.
                snapshot.scope(|| self.state.configure(&self.config));
                self.report_result(trigger, &self.applied(trigger, changes));
                self.rejected(trigger, errors)
            }
            Ok(Some(next)) if next.is_retry && trigger == Trigger::Timer => {
                self.apply(*next).await;
                self.unchanged(trigger)
            }
            Ok(Some(next)) => {
                let changes = self.apply(*next).await;
                self.applied(trigger, changes)
            }
            Ok(None) => self.unchanged(trigger),
            Err(diagnostics) => self.rejected(trigger, diagnostics),
        };
        if trigger == Trigger::Request
            && let Some(topology) = &self.topology
        {
            // An issuer can withdraw a key without a change to any file.
            topology.refresh_token_keys();
            if !matches!(result, ReloadResult::Rejected { .. }) {
                topology.record_reload();
            }
        }
        self.report_result(trigger, &result);
        result
    }

    async fn apply(&mut self, next: NextConfig) -> Vec<Change> {
        let config = next.config;
        (config.loaded.snapshot).copy_from(&next.snapshot, |_| true);
        if let Some((topology, prepared)) = self.topology.as_mut().zip(next.topology) {
            topology.commit(prepared).await;
        } else {
            self.state.configure(&config);
        }
        if let Some((active, limits)) = self.memory.as_ref().zip(config.memory) {
            active.store(Arc::new(limits));
        }
        self.access.reload(&config.admin);
        next.admin_tls.into_iter().for_each(PreparedTls::commit);
        logging::set_configured_filter(&config.telemetry.level);
        self.tracer.configure(config.telemetry.otlp.as_ref());
        self.config = config;
        self.files = next.files;
        next.changes
    }

    fn applied(&self, trigger: Trigger, changes: Vec<Change>) -> ReloadResult {
        let reloads = self.state.reloads();
        match trigger {
            Trigger::Timer => info!(code = "LIF023", "certificates and password files reloaded"),
            Trigger::Request => {
                reloads.record_applied(Arc::clone(&self.config.loaded));
                let keys = changes.iter().map(|change| &*change.path);
                info!(
                    code = "LIF020",
                    generation = reloads.generation(),
                    changes = changes.len(),
                    keys = ?keys.take(MAX_LOGGED).collect::<Vec<_>>(),
                    "configuration reloaded"
                );
            }
        }
        ReloadResult::Applied {
            generation: reloads.generation(),
            changes,
        }
    }

    fn unchanged(&self, trigger: Trigger) -> ReloadResult {
        let generation = self.state.reloads().generation();
        if trigger == Trigger::Request {
            self.state.reloads().record_unchanged();
            info!(code = "LIF021", generation, "configuration unchanged");
        }
        ReloadResult::Unchanged { generation }
    }

    fn rejected(&self, trigger: Trigger, diagnostics: Vec<Diagnostic>) -> ReloadResult {
        if trigger == Trigger::Request {
            self.state.reloads().record_rejected();
        }
        for diagnostic in diagnostics.iter().take(MAX_LOGGED) {
            warn!(
                code = "LIF022",
                finding = diagnostic.code,
                at = %format_args!("{}:{}", diagnostic.file, diagnostic.line),
                path = %diagnostic.path,
                "reload rejected: {}",
                diagnostic.message
            );
        }
        ReloadResult::Rejected {
            generation: self.state.reloads().generation(),
            findings: diagnostics,
        }
    }

    /// Sends the result to the audit log, the event stream and the service manager.
    fn report_result(&self, trigger: Trigger, result: &ReloadResult) {
        let is_rejected = matches!(result, ReloadResult::Rejected { .. });
        let event = match trigger {
            Trigger::Request => "reload",
            Trigger::Timer => {
                let problem = match result {
                    ReloadResult::Rejected { findings, .. } => {
                        let error = findings
                            .iter()
                            .find(|finding| finding.severity == Severity::Error);
                        error.map(|error| error.message.clone())
                    }
                    ReloadResult::Applied { .. } | ReloadResult::Unchanged { .. } => None,
                };
                let is_repeat = self.state.reloads().record_file_check(problem);
                if is_repeat && !matches!(result, ReloadResult::Applied { .. }) {
                    return;
                }
                "files"
            }
        };
        self.state
            .audit()
            .record(event, "gateway", result.summary());
        self.state.events().push("reload", result.summary());
        match (trigger, is_rejected) {
            (Trigger::Request, true) => {
                self.manager
                    .reloaded("last reload rejected, previous configuration active");
            }
            (Trigger::Request, false) => self.manager.reloaded(&self.status_line()),
            (Trigger::Timer, _) => {}
        }
    }
}

fn failure(message: impl Into<String>) -> Vec<Diagnostic> {
    let help = "fix this and reload again; the previous configuration remains active";
    let mut out = Diagnostics::default();
    out.error(CANNOT_APPLY_CODE, Location::default(), message, help);
    out.entries().to_vec()
}
