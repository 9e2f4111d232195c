//! Converts the configuration of Mosquitto 2, for `weida-gateway import mosquitto`.
//!
//! A listener or bridge whose protection has no equivalent is left out, so the result never admits
//! more than the original without a note that says so.

mod acl;
mod bridges;
mod conf;
mod filters;
mod listeners;
mod routes;

use std::path::Path;

use weida_engine::adapter::import::{Conversion, ImportError, Importer, Table};
use weida_engine::config::{KIB, MIB, format_size};

use self::conf::{MosquittoConf, Scope};

/// The converter for `mosquitto.conf`.
pub const IMPORTER: Importer = Importer {
    name: "mosquitto",
    about: "a mosquitto.conf, with the files that it includes and its ACL file",
    convert,
};

/// The gateway's highest limit for a payload. Mosquitto's default is MQTT's own, 256 MiB.
const MAX_MESSAGE_BYTES: u64 = 255 * MIB;
/// Mosquitto does not limit the number of retained messages.
const MAX_RETAINED: u64 = 1_000_000;

fn convert(path: &Path) -> Result<Conversion, ImportError> {
    let conf = MosquittoConf::read(path)?;
    let mut out = Conversion::default();
    out.tables.push(("[limits]", limits(&conf.global)?));
    let bridges = bridges::convert(&conf, &mut out)?;
    let groups = listeners::convert(&conf, &bridges, &mut out)?;
    let had_sessions = persistence(&conf.global, &mut out)?;
    routes::convert(&groups, &bridges, had_sessions, &mut out);
    out.notes.extend(conf.unconverted());
    Ok(out)
}

fn limits(global: &Scope) -> Result<Table, ImportError> {
    let mut size = MAX_MESSAGE_BYTES;
    for key in ["message_size_limit", "max_packet_size"] {
        if let Some(limit @ 1..) = global.number(key)? {
            size = size.min(limit.max(KIB));
        }
    }
    let mut table = Table::default();
    table.text("max_message_bytes", format_size(size));
    table.set("max_retained", MAX_RETAINED);
    Ok(table)
}

/// Returns whether Mosquitto kept its sessions across a restart.
fn persistence(global: &Scope, out: &mut Conversion) -> Result<bool, ImportError> {
    // The gateway's store is always on, and syncs without an interval.
    global.accept(&[
        "persistence_location",
        "persistence_file",
        "autosave_interval",
        "autosave_on_changes",
    ]);
    let persistence = global.enabled("persistence")?;
    if let Some(setting) = persistence {
        out.notes.push(setting.origin.note(
            "the sessions and retained messages in mosquitto.db are not carried over; the gateway \
             stores new ones in its `data_dir`",
        ));
    }
    Ok(persistence.is_some())
}
