//! Chooses the default of `gateway.data_dir`, so that a gateway never starts over beside its state.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use weida_engine::config::{Context, Section};

use super::Config;
use super::admin::IMAGE_VARIABLE;
use super::service::{SYSTEM_DATA_DIR, is_config_dir};

/// The files that show that a gateway has run in a folder. The store may be on another disk, and an
/// operator may have deleted the ID.
const STATE_FILES: [&str; 2] = ["gateway.id", "store/index-a"];

/// The default data folder.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DefaultDataDir {
    pub(super) folder: PathBuf,
    /// Another folder that could be meant. The gateway must then not start.
    pub(super) rival: Option<PathBuf>,
}

/// The folder that the gateway's surroundings provide for state.
#[derive(Debug)]
enum Provided {
    /// The folder of the package or the image, which the operator has not chosen.
    Conventional(PathBuf),
    /// The folder that a service manager has named for this process.
    Named(PathBuf),
}

/// The places in which a gateway may have run before its `data_dir` was what it is now.
#[derive(Debug)]
pub(crate) struct EarlierPlaces {
    /// The folders that the file would use without `data_dir`.
    pub(crate) defaults: Vec<PathBuf>,
    /// Whether the folders beside `data_dir` and the file count as well. Those beside a state
    /// directory belong to other instances of the service, which may share the file.
    pub(crate) includes_neighbors: bool,
}

impl Config {
    /// Returns `None` if a variable sets `data_dir`, because one file then serves several gateways.
    pub(crate) fn earlier_places(&self) -> Option<EarlierPlaces> {
        let root = &self.loaded.root;
        let section = root.section("gateway");
        if is_from_variable(&section) {
            return None;
        }
        let beside = root.resolve_path("data");
        let includes_neighbors = section.has("data_dir") || self.gateway.data_dir == beside;
        let provided = provided(&self.loaded.input.context(false));
        let mut defaults = vec![beside];
        if let Some(Provided::Conventional(folder) | Provided::Named(folder)) = provided {
            defaults.push(folder);
        }
        Some(EarlierPlaces {
            defaults,
            includes_neighbors,
        })
    }
}

/// Returns whether `data_dir` in the table `[gateway]` comes from an environment variable.
fn is_from_variable(gateway: &Section) -> bool {
    let is_override = gateway.has("data_dir") && gateway.value("data_dir").is_override();
    is_override || gateway.to_json()["data_dir"] != gateway.to_written_json()["data_dir"]
}

/// Returns the folder that systemd or the container image provides for state.
pub(crate) fn state_directory(context: &Context) -> Option<PathBuf> {
    // systemd separates several state directories with colons.
    let folders = context.variable("STATE_DIRECTORY")?;
    folders.split(':').next().map(PathBuf::from)
}

/// Chooses between `beside`, which is `data` beside the configuration, and a provided folder.
pub(super) fn default_data_dir(beside: PathBuf, context: &Context) -> DefaultDataDir {
    choose(beside, provided(context))
}

fn provided(context: &Context) -> Option<Provided> {
    match state_directory(context).map(|folder| context.folder.join(folder)) {
        Some(folder) if context.variable(IMAGE_VARIABLE).is_some() => {
            Some(Provided::Conventional(folder))
        }
        Some(folder) => Some(Provided::Named(folder)),
        // A command in a shell lacks the service's `STATE_DIRECTORY`.
        None if is_config_dir(&context.folder) => {
            Some(Provided::Conventional(SYSTEM_DATA_DIR.into()))
        }
        None => None,
    }
}

fn choose(beside: PathBuf, provided: Option<Provided>) -> DefaultDataDir {
    let only = |folder| DefaultDataDir {
        folder,
        rival: None,
    };
    let Some(provided) = provided else {
        return only(beside);
    };
    match provided {
        Provided::Conventional(folder) | Provided::Named(folder)
            if !may_have_state(&beside) || is_same_folder(&folder, &beside) =>
        {
            only(folder)
        }
        Provided::Conventional(folder) if !has_state(&folder) => only(beside),
        Provided::Named(folder) if has_state(&folder) && may_be_copy(&folder, &beside) => {
            only(folder)
        }
        Provided::Conventional(folder) | Provided::Named(folder) => DefaultDataDir {
            folder,
            rival: Some(beside),
        },
    }
}

fn has_state(folder: &Path) -> bool {
    STATE_FILES.iter().any(|file| folder.join(file).exists())
}

/// Also counts a folder that is private to another user, such as root who ran the gateway by hand.
fn may_have_state(folder: &Path) -> bool {
    let id = folder.join(STATE_FILES[0]).try_exists();
    let is_private = id.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    has_state(folder) || (is_private && folder.is_dir())
}

/// Returns whether `folder` may have been copied from `original`, as for a move to the service.
fn may_be_copy(folder: &Path, original: &Path) -> bool {
    let id = |folder: &Path| weida_engine::config::files::read_text(&folder.join(STATE_FILES[0]));
    match id(original) {
        Ok(original) => id(folder).is_ok_and(|own| own.trim() == original.trim()),
        // The original of a gateway that root ran by hand is private, so the service cannot use it.
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    }
}

/// Returns whether a link or a mount shows one folder at both paths.
fn is_same_folder(first: &Path, second: &Path) -> bool {
    use std::os::unix::fs::MetadataExt as _;
    let identity = |path: &Path| path.metadata().ok().map(|meta| (meta.dev(), meta.ino()));
    identity(first).is_some_and(|own| Some(own) == identity(second))
}
