//! The folders of the packaged service, which the container image has too.

use std::path::Path;

const CONFIG_DIR: &str = "/etc/weida-gateway";
/// The configuration file.
pub(crate) const SYSTEM_FILE: &str = "/etc/weida-gateway/gateway.toml";
/// The data folder.
pub(crate) const SYSTEM_DATA_DIR: &str = "/var/lib/weida-gateway";

/// Returns whether `folder` is the one of [`SYSTEM_FILE`]. An empty path is the working directory.
pub(super) fn is_config_dir(folder: &Path) -> bool {
    let resolve = |path: &Path| path.join(".").canonicalize().ok();
    folder == Path::new(CONFIG_DIR)
        || resolve(Path::new(CONFIG_DIR)).is_some_and(|own| Some(own) == resolve(folder))
}

/// Returns whether `file` is [`SYSTEM_FILE`], and the package has installed its service.
pub(crate) fn is_service_file(file: &Path) -> bool {
    file.file_name() == Path::new(SYSTEM_FILE).file_name()
        && file.parent().is_some_and(is_config_dir)
        && Path::new("/lib/systemd/system/weida-gateway.service").exists()
}
