//! Another configuration while the process runs (`gateway.md` 7.4).
//!
//! ```text
//! load, compare, prepare ──> in force at once ──> what is gone drains
//!        \_ any failure: nothing has changed
//! ```
//!
//! Preparing reads files and binds addresses while the main loop goes on; putting into force does not wait for anything outside.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::{info, warn};
use weida::{Binding, TrustSource};
use weida_amqp::amqp10::{Certificates, Renewed};
use weida_bridge::{GatewayId, Scope};
use weida_mqtt::{Renewal, RenewalError, Renewer};

use super::files::Prints;
use super::weida_side::Rebound;
use super::{Manager, weida_side};
use crate::admin::Access;
use crate::config::settings::Change;
use crate::config::valid::{ForeignEnd, MemoryLimits, RouteConfig};
use crate::config::{CANNOT, Config, Finding, load_for, needs_restart};
use crate::fabric::{Draft, GatewayFabric};
use crate::mqtt::Dialled;
use crate::mqtt::brokers::{self, NextBrokers};
use crate::opened::{NextOpened, Opened, Refused};
use crate::state::{Bound, Reloaded, State};
use crate::{adapters, logging, mqtt, zmq};

/// Longest preparation; a file system that hangs keeps nobody waiting.
const PATIENCE: Duration = Duration::from_secs(10);

/// What a reload needs to know of the running process; a clone prepares while the original is in force.
#[derive(Clone, Debug)]
pub(super) struct Running {
    pub(super) state: Arc<State>,
    pub(super) config: Arc<Config>,
    pub(super) fabric: Arc<GatewayFabric>,
    pub(super) mqtt: Option<Renewer>,
    pub(super) brokers: Dialled,
    pub(super) opened: Opened,
    /// When memory is short; none where the machine does not tell how much it has.
    pub(super) memory: Option<Arc<ArcSwap<MemoryLimits>>>,
    pub(super) own: GatewayId,
    /// Whom we trust, for both directions.
    pub(super) trust: TrustSource,
    /// How weida peers reach us.
    pub(super) terms: weida_side::Terms,
    /// The files behind the configuration, as they were read.
    pub(super) prints: Prints,
    /// Who may ask for the admin pages.
    pub(super) access: Arc<Access>,
    pub(super) manager: Arc<Manager>,
    /// Taken while a configuration is prepared.
    pub(super) preparing: Arc<Semaphore>,
}

/// Why a configuration is read again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Why {
    /// Somebody asked for it.
    Asked,
    /// Certificates or password files may be others than before, or a place is to be opened anew; the configuration itself is left alone.
    Files,
}

/// What came of a preparation.
#[derive(Debug)]
pub(super) enum Prepared {
    Ready(Box<Next>),
    Unchanged,
    Rejected(Vec<Finding>),
}

/// A configuration that can be put into force.
#[derive(Debug)]
pub(super) struct Next {
    /// It says what is in force, and only opens some place anew.
    pub(super) is_same: bool,
    config: Arc<Config>,
    changes: Vec<Change>,
    draft: Draft,
    mqtt: Option<Renewal>,
    brokers: NextBrokers,
    opened: NextOpened,
    weida: Rebound,
    prints: Prints,
    /// What the admin address shows.
    certificates: Option<Renewed>,
}

impl Running {
    /// Reads and prepares everything; touches nothing that runs.
    pub(super) async fn prepare(self, why: Why) -> Prepared {
        let Ok(alone) = Arc::clone(&self.preparing).try_acquire_owned() else {
            let still = "the previous reload is still blocked reading a file or directory";
            return Prepared::Rejected(vec![failed(still.to_owned())]);
        };
        let this = self.clone();
        let prepared = spawn_blocking(move || {
            // Given back by the thread itself: nobody waits for one that hangs, and there is no second one.
            let _alone = alone;
            self.prepare_now(why)
        });
        let prepared = timeout(PATIENCE, prepared);
        match prepared.await {
            Ok(Ok(Prepared::Ready(next))) => this.bind(next).await,
            Ok(Ok(prepared)) => prepared,
            Ok(Err(panicked)) => Prepared::Rejected(vec![failed(panicked.to_string())]),
            Err(_late) => Prepared::Rejected(vec![failed(format!(
                "reload timed out after {} s reading a file or directory",
                PATIENCE.as_secs()
            ))]),
        }
    }

    /// Opens the weida listeners that are new.
    async fn bind(&self, mut next: Box<Next>) -> Prepared {
        let configs = [&*self.config, &*next.config];
        let now = self.state.bindings();
        let rebound = Rebound::prepare(configs, next.draft.sides(), &self.terms, &now);
        match rebound.await {
            Ok(rebound) => {
                next.weida = rebound;
                Prepared::Ready(next)
            }
            Err(error) => {
                let path = format!("listen.{}.bind", error.name);
                let found = at(&next.config, &path, logging::line(&error));
                Prepared::Rejected(vec![found])
            }
        }
    }

    fn prepare_now(&self, why: Why) -> Prepared {
        let config = match why {
            Why::Files => Arc::clone(&self.config),
            Why::Asked => match load_for(&self.config.loaded.input, adapters::refused) {
                Ok((config, _warnings)) => Arc::new(config),
                Err(report) => return Prepared::Rejected(report.findings().to_vec()),
            },
        };
        let (old, new) = (&self.config.loaded.settings, &config.loaded.settings);
        let changes = old.changes(new);
        let prints = Prints::of(&config);
        // These files are read with the configuration, and are in none of its texts.
        let same_contents = secrets(&self.config).eq(secrets(&config))
            && zmq::admitted(&self.config).eq(zmq::admitted(&config))
            && self.config.telemetry.otlp == config.telemetry.otlp;
        let mended = self.opened.mended();
        let is_same = changes.is_empty() && prints == self.prints && same_contents;
        if is_same && mended.is_empty() {
            return Prepared::Unchanged;
        }
        let fixed = needs_restart(old, new, &changes);
        if !fixed.is_empty() {
            return Prepared::Rejected(fixed);
        }
        // What clients are sent is bounded by their listener too.
        let touched = |route: &RouteConfig| {
            let Some(ForeignEnd::Mqtt(end)) = route.to.foreign() else {
                return false;
            };
            let table = format!("listen.{}.", end.listen);
            changes
                .iter()
                .any(|it| it.path.starts_with(&table) || it.path.starts_with("limits."))
        };
        let mut others = self.fabric.others(&config);
        let routes = config.routes.iter().filter(|it| touched(it));
        others.extend(routes.map(|it| it.route.id.clone()));
        let mut compared = match self.opened.compare(&config, &changes, &mended) {
            Ok(compared) => compared,
            Err(refused) => return Prepared::Rejected(vec![failed(refused)]),
        };
        compared.spread(&config, &mut others);
        let draft = match self.fabric.prepare(&config, &others) {
            Ok(draft) => draft,
            Err(error) => {
                let path = format!("route.{}", error.route);
                return Prepared::Rejected(vec![at(&config, &path, logging::line(&error))]);
            }
        };
        let opened = match self.opened.make(compared, &draft.seam(), |_| None) {
            Ok(opened) => opened,
            Err(refused) => return Prepared::Rejected(vec![not_opened(&config, &refused)]),
        };
        let certificates = self.access.certificates();
        let certificates = certificates.map(Certificates::read_again).transpose();
        let certificates = match certificates {
            Ok(certificates) => certificates,
            Err(error) => {
                let found = at(&config, "admin.cert_file", logging::line(&error));
                return Prepared::Rejected(vec![found]);
            }
        };
        let renewal = self.mqtt.as_ref().map(|renewer| {
            let translated = mqtt::translate(&config, self.own);
            let translated = translated.map_err(|refused| vec![failed(refused)])?;
            let renewal = renewer.prepare(&translated, draft.fabric());
            renewal.map_err(|error| refused(&config, &error))
        });
        let same = brokers::Same {
            configs: [&self.config, &config],
            changes: &changes,
            draft: &draft,
        };
        let translated = match brokers::translate(&config, self.own) {
            Ok(translated) => translated,
            Err(refused) => return Prepared::Rejected(vec![failed(refused)]),
        };
        let dialled = &self.brokers;
        let brokers = match dialled.prepare(&config, &translated, draft.fabric(), &same) {
            Ok(brokers) => brokers,
            Err(error) => return Prepared::Rejected(refused(&config, &error.into())),
        };
        match renewal.transpose() {
            Ok(mqtt) => Prepared::Ready(Box::new(Next {
                is_same,
                brokers,
                config,
                changes,
                draft,
                mqtt,
                prints,
                opened,
                certificates,
                weida: Rebound::default(),
            })),
            Err(findings) => Prepared::Rejected(findings),
        }
    }

    /// Puts a configuration into force. What the old one had under way goes on to its end.
    pub(super) async fn commit(
        &mut self,
        next: Next,
        [sources, dials, adapters]: [&mut Scope; 3],
    ) -> Vec<Change> {
        let Next {
            is_same: _,
            config,
            changes,
            draft,
            mqtt,
            brokers,
            prints,
            mut opened,
            weida,
            certificates,
        } = next;
        let refusals = draft.sides().iter();
        let refusals = refusals
            .map(|it| Arc::clone(it.grants.refusals()))
            .collect();
        self.trust.update(weida_side::trust(&config.identity));
        opened.switch_sockets().await;
        let retired = draft.commit(&config, sources, dials);
        if let Some(renewal) = mqtt {
            // False when it has ended, and with it the process.
            let _runs: bool = renewal.commit().await;
        }
        self.brokers.commit(brokers, &retired, adapters);
        self.opened.commit(opened, &retired, adapters);
        if let Some((now, next)) = self.memory.as_ref().zip(config.limits.memory) {
            now.store(Arc::new(next));
        }
        self.access.renew(&config.admin);
        certificates.into_iter().for_each(Renewed::commit);
        logging::configured(&config.telemetry.level);
        logging::limit(config.telemetry.lines_per_second);
        self.fabric
            .tracer()
            .configure(config.telemetry.otlp.as_ref());
        let state = &self.state;
        state.set_routes(self.fabric.routes());
        state.set_certificates(mqtt::certificates(&config));
        state.set_refusals(refusals);
        state.configure(&config);
        let stays = |old: &Binding| {
            weida
                .bindings
                .iter()
                .any(|(_, it)| std::ptr::eq(&**it, old))
        };
        for (_, old) in state.bindings().iter().filter(|(_, old)| !stays(old)) {
            let old = Arc::clone(old);
            dials.spawn(async move { old.close().await });
        }
        state.set_bindings(weida.bindings);
        state.set_bound(self.bound(&config));
        (self.config, self.prints) = (config, prints);
        changes
    }

    /// Every listener in the order of the file.
    fn bound(&self, config: &Config) -> Vec<Bound> {
        let mut bound = self.state.bound();
        if let Some(renewer) = &self.mqtt {
            bound.retain(|it| it.protocol != "mqtt");
            bound.extend(mqtt::bound(renewer.local_addrs()));
        }
        bound.retain(|it| it.protocol == "mqtt");
        bound.extend(self.opened.bound());
        bound.extend(weida_side::bound(&self.state.bindings()));
        let place = |bound: &Bound| config.listen.iter().position(|it| it.name == bound.name);
        bound.sort_by_key(place);
        bound
    }

    /// Says how it went: to the log, the metrics, the audit log, whoever watches, the service manager.
    pub(super) fn tell(&self, why: Why, ended: Ended) -> Reloaded {
        let told = self.say(why, ended);
        if why == Why::Files {
            let same = self
                .state
                .reloads()
                .looked(!matches!(told, Reloaded::Rejected { .. }));
            // Every minute the same is no news.
            if same && !matches!(told, Reloaded::Applied { .. }) {
                return told;
            }
        }
        let event = match why {
            Why::Asked => "reload",
            Why::Files => "files",
        };
        let summary = told.summary();
        self.state.audit().note(event, "gateway", summary.clone());
        self.state.events().push("reload", summary);
        if why == Why::Asked {
            let status = match &told {
                Reloaded::Rejected { .. } => {
                    "last reload rejected, previous configuration active".to_owned()
                }
                _ => status(&self.state),
            };
            self.manager.reloaded(&status);
        }
        told
    }

    fn say(&self, why: Why, ended: Ended) -> Reloaded {
        let reloads = self.state.reloads();
        match ended {
            Ended::Applied(changes) if why == Why::Files => {
                info!(code = "LIF023", "certificates and password files reloaded");
                Reloaded::Applied {
                    generation: reloads.generation(),
                    changes,
                }
            }
            Ended::Applied(changes) => {
                reloads.applied(Arc::clone(&self.config.loaded));
                let generation = reloads.generation();
                let keys: Vec<_> = changes.iter().map(|it| &*it.path).take(SHOWN).collect();
                info!(
                    code = "LIF020",
                    generation,
                    changes = changes.len(),
                    ?keys,
                    "configuration reloaded"
                );
                Reloaded::Applied {
                    generation,
                    changes,
                }
            }
            Ended::Unchanged => {
                let generation = reloads.generation();
                if why == Why::Asked {
                    reloads.unchanged();
                    info!(code = "LIF021", generation, "configuration unchanged");
                }
                Reloaded::Unchanged { generation }
            }
            Ended::Rejected(findings) => {
                let generation = reloads.generation();
                if why == Why::Asked {
                    reloads.rejected();
                }
                for finding in findings.iter().take(SHOWN) {
                    warn!(
                        code = "LIF022",
                        finding = finding.code,
                        at = %format_args!("{}:{}", finding.file, finding.line),
                        path = %finding.path,
                        "reload rejected: {}",
                        finding.message
                    );
                }
                Reloaded::Rejected {
                    generation,
                    findings,
                }
            }
        }
    }
}

/// One line for the service manager.
pub(super) fn status(state: &State) -> String {
    let (routes, listeners) = (state.routes().len(), state.bound().len());
    let generation = state.reloads().generation();
    format!("{routes} routes, {listeners} listeners, configuration {generation}")
}

/// What stands in files that the configuration only names.
fn secrets(config: &Config) -> impl Iterator<Item = Option<&[u8]>> {
    let token = config.admin.token.as_ref().map(|it| it.reveal().as_bytes());
    let brokers = config.brokers.iter();
    let passwords = brokers.map(|it| brokers::password(config, &it.name));
    std::iter::once(token)
        .chain(passwords)
        .chain(zmq::secrets(config).map(Some))
}

/// Keys or findings that one log shows; the answer to whoever asked has all of them.
const SHOWN: usize = 20;

/// How a reload ended.
#[derive(Debug)]
pub(super) enum Ended {
    Applied(Vec<Change>),
    Unchanged,
    Rejected(Vec<Finding>),
}

/// What the MQTT listeners do not take, with the line that says it.
fn refused(config: &Config, error: &RenewalError) -> Vec<Finding> {
    match error {
        RenewalError::Bind(error) => {
            let path = format!("listen.{}.bind", error.listener);
            vec![at(config, &path, logging::line(error))]
        }
        RenewalError::Config(error) => error
            .refused
            .iter()
            .map(|refused| {
                let named = |name: &str| refused.to_string().contains(&format!("{name:?}"));
                let listener = config.listen.iter().find(|it| named(&it.name));
                let broker = config.brokers.iter().find(|it| named(&it.name));
                let path = match (listener, broker) {
                    (Some(it), _) => format!("listen.{}", it.name),
                    (None, Some(it)) => format!("broker.{}", it.name),
                    (None, None) => String::new(),
                };
                at(config, &path, logging::line(refused))
            })
            .collect(),
        other => vec![failed(logging::line(other))],
    }
}

/// A broker, socket or listener that is not to be had as it is written.
fn not_opened(config: &Config, refused: &Refused) -> Finding {
    let Refused { name, reason } = refused;
    let table = match config.listener(name) {
        Some(_) => "listen",
        None => "broker",
    };
    at(config, &format!("{table}.{name}"), reason.clone())
}

/// A finding about the key, or the first one below it.
fn at(config: &Config, path: &str, message: String) -> Finding {
    let below = format!("{path}.");
    let settings = config.loaded.settings.all();
    let found = settings
        .iter()
        .find(|it| it.path == path || it.path.starts_with(&below));
    let origin = found.map_or("", |it| &it.origin);
    let help = "fix this and reload again; the previous configuration remains active";
    Finding::at(CANNOT, origin, path, message, help.to_owned())
}

fn failed(message: String) -> Finding {
    let help = "check the preceding log lines, then reload again";
    Finding::at(CANNOT, "", "", message, help.to_owned())
}
