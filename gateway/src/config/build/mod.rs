//! From the walked document to checked values: defaults, references, cross checks.
//!
//! Types, units and words were reported by [`super::schema`]; here a value of the wrong type reads as absent, so that one
//! slip is reported once. Every builder goes on after an error: all findings come at once.

mod access;
mod amqp;
mod broker;
mod cgroup;
mod files;
mod graph;
mod listen;
mod memory;
mod nats;
mod process;
mod route;
mod sessions;
mod shared;
mod store;
mod telemetry;
mod tenant;
mod validity;
mod view;
mod zmq;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::load::Input;
use super::report::Report;
use super::tree::{Origin, Table};
use super::valid::{Broker, Config, RouteConfig, Secret};
use view::View;

/// Builds the configuration, or none when something essential is absent.
///
/// The caller decides by the report: a returned value is only good when the report has no error.
pub(crate) fn build(
    document: &Table,
    folder: &Path,
    input: &Input,
    report: &mut Report,
) -> Option<Config> {
    let root = View::new(document, &Origin::Whole, String::new());
    let folder = Folder(folder);
    let inline = root
        .table("gateway")
        .and_then(|it| it.bool("allow_inline_secrets"))
        .unwrap_or(false);
    let limits = process::limits(&root, report);
    let gateway = process::gateway(&root, &folder, report);
    let identity = process::identity(&root, &folder, gateway.as_ref(), report);
    let data_dir = gateway.as_ref().map(|it| it.data_dir.as_path());
    let admin = process::admin(&root, &folder, data_dir, inline, report);
    let audit = telemetry::audit(&root, data_dir.unwrap_or_else(|| Path::new("")));
    let telemetry = telemetry::telemetry(&root, &folder, report);
    let store = store::settings(&root, gateway.as_ref());
    route::references(&root, report);
    let mut listen = listen::listeners(&root, &folder, &limits, &store, report);
    let tenants = tenant::tenants(&root, report);
    tenant::references(&root, &tenants, report);
    tenant::fit_sessions(&root, &tenants, &mut listen, report);
    broker::references(&root, report);
    zmq::references(&root, report);
    let context = broker::Context {
        folder: &folder,
        inline_secrets: inline,
        gateway: gateway.as_ref().map_or("gateway", |it| &*it.name),
        limits: &limits,
    };
    let brokers = broker::brokers(&root, &context, report);
    let credentials = access::credentials(&root, &folder, report);
    let grants = access::grants(&root, &listen, report);
    let routes = route::routes(&root, &listen, &brokers, &limits, report);
    route::provable(&root, report);
    access::cross(&root, &listen, &credentials, &routes, report);
    graph::cycles(&listen, &brokers, &routes, report);
    shared::filters(&routes, report);
    route::kept(&routes, &store, report);
    let limits = process::fit_open_files(&root, limits, &listen, report);
    memory::check(
        &root,
        &listen,
        &brokers,
        &routes,
        &limits,
        input.allow_overcommit,
        report,
    );
    Some(Config {
        gateway: gateway?,
        identity: identity?,
        listen: listen.into_iter().map(|it| it.listen).collect(),
        brokers,
        routes: routes.into_iter().map(|it| it.config).collect(),
        tenants,
        credentials: credentials.into_iter().map(|it| it.0).collect(),
        grants,
        store,
        limits,
        admin: admin?,
        telemetry,
        audit,
        loaded: std::sync::Arc::default(),
    })
}

/// When the first certificate of a PEM file ends, if there is one.
#[must_use]
pub fn certificate_end(path: &Path) -> Option<std::time::SystemTime> {
    files::end_of(path)
}

/// The password files that the document names.
pub(crate) fn credential_files(document: &Table, folder: &Path) -> Vec<PathBuf> {
    let root = View::new(document, &Origin::Whole, String::new());
    let tables = root.tables("credential");
    tables
        .iter()
        .filter_map(|it| it.text("file"))
        .map(|it| Folder(folder).path(it.text))
        .collect()
}

/// Socket, address and token of the admin pages, each as far as it can be told; the default address only of a `whole` document.
pub(crate) fn admin_place(
    document: &Table,
    folder: &Path,
    whole: bool,
    report: &mut Report,
) -> (Option<PathBuf>, Option<SocketAddr>, Option<Secret>, bool) {
    let root = View::new(document, &Origin::Whole, String::new());
    let folder = Folder(folder);
    let view = root.table_or_empty("admin");
    let bind = match view.has("bind") {
        false => whole.then_some(process::ADMIN),
        true => view
            .text("bind")
            .and_then(|text| listen::bind(text, &view.key_path("bind"), report)),
    };
    let data_dir = root.table("gateway").and_then(|it| it.text("data_dir"));
    let data_dir = data_dir.map(|it| folder.path(it.text));
    let socket = process::admin_socket(&view, &folder, data_dir.as_deref());
    // Whoever may not read it asks without.
    let token = files::secret(&view, "token", &folder, true, &mut Report::default());
    let speaks_tls = view.has("cert_file");
    (socket.map(|it| it.path), bind, token, speaks_tls)
}

/// One line about a good configuration: what it has, and the most memory its clients may make it hold.
#[must_use]
pub fn summary(config: &Config) -> String {
    let plural =
        |count: usize, word: &str| format!("{count} {word}{}", if count == 1 { "" } else { "s" });
    let listeners = config.mqtt_listeners().map(|(_, mqtt)| mqtt);
    let sockets = config.zmq_listeners().map(|(_, zmq)| &zmq.socket);
    let dialled = config.brokers.iter().filter_map(Broker::zmq);
    let sessions = memory::sessions(listeners, &config.limits)
        .saturating_add(memory::peers(sockets.chain(dialled)))
        .saturating_add(memory::amqp_clients(
            config.amqp_listeners().map(|(_, amqp)| amqp),
        ));
    let buffers: u64 = config.routes.iter().map(RouteConfig::waiting_bytes).sum();
    format!(
        "{}, {}, {}; at worst {} for sessions and {} for routes, when all is full",
        plural(config.listen.len(), "listener"),
        plural(config.routes.len(), "route"),
        plural(config.grants.len(), "grant"),
        memory::about(sessions),
        memory::about(buffers),
    )
}

/// From here on the series of a process are a burden for whoever keeps them. [gateway 6]
const MANY_SERIES: usize = 10_000;

/// Says when `/metrics` will have too many series.
pub(crate) fn judge_series(series: usize, report: &mut Report) {
    if series > MANY_SERIES {
        let message = format!("`/metrics` will have {series} series");
        let help = "fewer routes, listeners or brokers in one process, or a monitoring system that is made for it";
        report.warn("W018", &Origin::Whole, "", message, help);
    }
}

/// The folder that relative paths start from.
pub(crate) struct Folder<'a>(&'a Path);

impl Folder<'_> {
    /// The path as written, from the folder of the file when it is relative; `${CREDENTIALS_DIRECTORY}` at its start is
    /// the only expansion that exists.
    pub(crate) fn path(&self, text: &str) -> PathBuf {
        if let Some(rest) = text.strip_prefix("${CREDENTIALS_DIRECTORY}/")
            && let Some(folder) = std::env::var_os("CREDENTIALS_DIRECTORY")
        {
            return Path::new(&folder).join(rest);
        }
        self.0.join(text)
    }
}

/// A key that says nothing where it stands.
pub(super) fn useless(view: &View<'_>, key: &str, what: &str, report: &mut Report) {
    let message = format!("`{key}` means nothing for {what}");
    let help = format!("remove `{key}`");
    let (at, path) = (view.key_at(key), view.key_path(key));
    report.error("E045", at, &path, message, help);
}
