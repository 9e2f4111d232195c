//! The [`Adapter`] for folders, which are destinations only.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tracing::{Instrument as _, error_span, warn};
use weida_engine::adapter::setup::BrokerSetup;
use weida_engine::adapter::{
    Adapter, AnyAdapter, ComponentContext, ComponentError, ComponentSpec, Deletions, EndContext,
    GatewaySettings, Handover, Instance, InstanceCaps, ProbeResult, SinkCaps, SinkOrder, SinkTexts,
    SourceCaps, Spread, Support, Task,
};
use weida_engine::config::{BrokerConfig, Diagnostics, Empty};
use weida_engine::{Level, Template, report};
use weida_net::{BrokerClient, BrokerUrl, RouteConnections, ServerPool, connection_task};

use crate::codec::{Format, PATHS};
use crate::config::{BrokerOptions, Retention, SinkConfig, check_broker, folder_of};
use crate::folder::Folder;
use crate::sink::{MAX_BATCH_MESSAGES, RouteConnector, SharedFolder, Writer};

/// How long a route waits for a sync before its status says so.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(10);
/// How often the limits of a folder are applied.
const SWEEP_INTERVAL: Duration = Duration::from_secs(20);
/// Without limits, a sweep only forgets the files that an operator has removed.
const IDLE_SWEEP_INTERVAL: Duration = Duration::from_secs(3600);

/// Returns the adapter for folders.
#[must_use]
pub fn adapters() -> Vec<AnyAdapter> {
    vec![AnyAdapter::new::<FileAdapter>()]
}

/// The adapter for a `[[broker]]` with a `file://` URL.
#[derive(Debug)]
struct FileAdapter;

/// The folders that are in use. A component shares its folder with the one that it replaces, whose
/// last write may still be running.
#[derive(Default)]
struct OpenFolders(Mutex<HashMap<PathBuf, Weak<Mutex<Folder>>>>);

impl OpenFolders {
    fn get(&self, path: &Path, data_dir: &Path) -> Arc<Mutex<Folder>> {
        let mut folders = self.0.lock();
        folders.retain(|_, folder| folder.strong_count() > 0);
        let open = folders.get(path).and_then(Weak::upgrade);
        let folder = open.unwrap_or_else(|| Arc::new(Mutex::new(Folder::new(path, data_dir))));
        folders.insert(path.to_owned(), Arc::downgrade(&folder));
        folder
    }
}

/// The state that the routes to one folder share.
struct FileClient {
    folder: SharedFolder,
    pool: ServerPool,
}

impl BrokerClient<FileAdapter> for FileClient {
    fn attach(
        &self,
        spec: &ComponentSpec<FileAdapter>,
        cx: &ComponentContext,
    ) -> Result<Task, ComponentError> {
        let mut connector = RouteConnector {
            folder: self.folder.clone(),
            writer: None,
        };
        if let Some(end) = spec.sinks.first() {
            let handle = cx.sink(&end.spec.route.id)?;
            let drain_timeout = spec.settings.drain_timeout;
            connector.writer = Some(Writer::new(handle, &end.spec, drain_timeout, cx));
        }
        Ok(connection_task(connector, &self.pool, cx))
    }

    fn pool(&self) -> Option<&ServerPool> {
        Some(&self.pool)
    }
}

impl Adapter for FileAdapter {
    const PROTOCOL: &'static str = "file";
    const TITLE: &'static str = "File";
    const SCHEMES: &'static [&'static str] = &["file"];
    const SETUP: Option<&'static BrokerSetup> = Some(&crate::setup::SETUP);
    const NOT_PROBED: Option<&'static str> = Some("writing a file");

    type Role = BrokerConfig;
    type Options = BrokerOptions;
    type Source = Empty;
    type Sink = SinkConfig;
    type Component = RouteConnections<Self>;

    fn check_instance(
        broker: &mut Instance<Self>,
        _: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> InstanceCaps {
        check_broker(&broker.common, &broker.section, out);
        InstanceCaps::default()
    }

    fn source_caps(_: &mut Empty, cx: &EndContext<'_, Self>, out: &mut Diagnostics) -> SourceCaps {
        report!(out, error "E031" at cx.section.location(), "the gateway does not read from files";
            help: "use this broker only as a destination, in `to`");
        SourceCaps::new(&PATHS)
    }

    fn sink_caps(
        sink: &mut SinkConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SinkCaps {
        sink.check(cx.section, out);
        let columns = sink.columns(cx.section);
        let format = Arc::new(Format::new(&columns));
        let depends_on_message = Template::parse(sink.path(), &PATHS)
            .is_ok_and(|path| path.names_message() || path.uses_user() || path.uses_peer());
        let mut caps = SinkCaps {
            template: Some(sink.path().to_owned()),
            template_key: "path",
            columns,
            payload_encoder: Some(Arc::<Format>::clone(&format)),
            preview: Some(format),
            order: SinkOrder::Strict,
            handover: Handover::at(Level::Stored, "a file does not say who has read it"),
            attempt_timeout: UNRESPONSIVE_AFTER,
            max_in_flight: Some(MAX_BATCH_MESSAGES),
            texts: SinkTexts::until_connected("the folder was not opened yet"),
            ..SinkCaps::new(&PATHS)
        };
        if !depends_on_message {
            caps.spread = Spread::Fixed;
        }
        if !caps.columns.is_empty() {
            caps.deletions = Deletions::Filtered;
            caps.names_senders = Support::No("a row has no headers");
        }
        caps
    }

    fn validate(specs: &mut [ComponentSpec<Self>], out: &mut Diagnostics) {
        // The limits of one table would delete the files of the other.
        let mut names = HashMap::new();
        for broker in specs.iter().map(ComponentSpec::instance) {
            if let Some(folder) = folder_of(&broker.common)
                && let Some(other) = names.insert(folder, &broker.name)
            {
                report!(out, error "E044" at broker.section.value("url"),
                    "the broker `{other}` has the same folder";
                    help: "use one broker for all routes to it, or give each its own folder");
            }
        }
    }

    fn same_settings(current: &GatewaySettings, next: &GatewaySettings) -> bool {
        current.drain_timeout == next.drain_timeout
    }

    async fn build(
        spec: &ComponentSpec<Self>,
        cx: ComponentContext,
    ) -> Result<(Self::Component, Task), ComponentError> {
        let broker = spec.instance();
        let (url, mut folder) = open(spec, &cx.shared::<OpenFolders>())?;
        folder.store.clone_from(&cx.process.store);
        let client = FileClient {
            folder: folder.clone(),
            pool: ServerPool::new(vec![url], broker.common.reconnect.into()),
        };
        let (component, routes) =
            RouteConnections::build(client, spec, &cx, spec.settings.drain_timeout)?;
        let span = error_span!(parent: None, "broker", broker = %broker.name);
        let sweeps = sweep(folder, broker.options.file).instrument(span);
        let task = Task::new(|shutdown| async move {
            tokio::select! {
                result = routes.run(shutdown) => result,
                () = sweeps => Ok(()),
            }
        });
        Ok((component, task))
    }

    async fn probe(spec: &ComponentSpec<Self>) -> Vec<ProbeResult> {
        let check = async {
            let (url, folder) = open(spec, &OpenFolders::default())?;
            match folder.check(0).await {
                Ok(()) => Ok(format!("{url} is writable")),
                Err(outage) => Err(outage.to_disconnect().probe_error(url)),
            }
        };
        let result = check.await;
        vec![ProbeResult {
            route: None,
            result,
        }]
    }
}

/// Returns the address and the folder of a broker, without touching the disk.
fn open(
    spec: &ComponentSpec<FileAdapter>,
    open_folders: &OpenFolders,
) -> Result<(BrokerUrl, SharedFolder), ComponentError> {
    let path = folder_of(&spec.instance().common);
    let path = path.ok_or_else(|| ComponentError::new("`url` is not the address of one folder"))?;
    let folders = &spec.settings.folders;
    let folder = SharedFolder {
        folder: open_folders.get(&path, &folders.data),
        store_folder: folders.store.clone(),
        store: None,
    };
    Ok((BrokerUrl::local("file", &path.to_string_lossy()), folder))
}

/// Applies the limits of a folder for ever. That includes outages, which a deletion can end.
async fn sweep(folder: SharedFolder, limits: Retention) {
    let interval = if limits == Retention::default() {
        IDLE_SWEEP_INTERVAL
    } else {
        SWEEP_INTERVAL
    };
    loop {
        let swept = folder.run(move |folder, _| folder.sweep(limits, SystemTime::now()));
        match swept.await.flatten() {
            // The status of the broker shows a missing folder.
            Err(error) if error.kind() != ErrorKind::NotFound => {
                warn!(%error, "cannot apply the limits of the folder");
            }
            Ok(()) | Err(_) => {}
        }
        tokio::time::sleep(interval).await;
    }
}
