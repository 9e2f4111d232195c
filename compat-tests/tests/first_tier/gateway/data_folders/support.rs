//! The files, processes and clients that the tests of data folders share.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use weida_testkit::{Gateway, Signal, TIMEOUT};

use crate::common::config::TestConfig as _;

/// Connects a consumer whose key is kept beside the data folder.
pub(super) async fn consumer(
    gateway: &Gateway,
    path: &str,
    name: Option<&str>,
) -> weida::QueueConsumer {
    let identity = weida::Identity::load_or_create(gateway.path("consumer.pem")).unwrap();
    let tls = weida::ClientTls::new(weida::Trust::by_address()).with_identity(identity);
    let mut options = weida::ConsumerOptions::default();
    options.durable_name = name.map(str::to_owned);
    let runtime = weida::Runtime::new(weida::RuntimeConfig::for_test()).unwrap();
    let consumer = runtime.queue_consumer(tls, options);
    let url = format!("{}{path}", gateway.weida);
    consumer.connect(&url).await.unwrap();
    consumer
}

/// Asserts that the gateway has found no row that is damaged, or that it cannot decode.
pub(super) async fn assert_all_was_read(gateway: &Gateway) {
    assert_eq!(gateway.sum("weida_gateway_store_errors_total").await, 0.0);
    let log = gateway.log();
    assert_eq!(log.iter().find(|line| line["code"] == "STO012"), None);
}

/// Ends the gateway like a crash.
pub(super) async fn kill(gateway: &mut Gateway) {
    gateway.signal(Signal::Kill);
    assert_eq!(gateway.wait_for_exit(TIMEOUT).await, None);
}

/// Copies the regular files of a folder. Git does not keep permissions, and keys must be private.
pub(super) fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    fs::set_permissions(to, fs::Permissions::from_mode(0o700)).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let copy = to.join(entry.file_name());
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            copy_folder(&entry.path(), &copy);
        } else if kind.is_file() {
            fs::copy(entry.path(), &copy).unwrap();
            fs::set_permissions(&copy, fs::Permissions::from_mode(0o600)).unwrap();
        }
    }
}

/// Returns the contents of the regular files below a folder, by their relative paths.
pub(super) fn files(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        let name = PathBuf::from(entry.file_name());
        if entry.path().is_dir() {
            for (path, contents) in files(&entry.path()) {
                all.insert(name.join(path), contents);
            }
        } else if entry.path().is_file() {
            all.insert(name, fs::read(entry.path()).unwrap());
        }
    }
    all
}
