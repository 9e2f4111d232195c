//! Commands that root runs in the data folder of the service's user.

use std::collections::BTreeSet;
use std::fs::{DirEntry, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::Path;
use std::process::Stdio;

use weida_testkit::gateway::base_config;
use weida_testkit::{Gateway, wait_until};

/// A user ID without an account.
const SERVICE_USER: u32 = 54_321;

fn give_to_service(path: &Path) {
    chown(path, Some(SERVICE_USER), Some(SERVICE_USER)).expect("this test needs root");
    for entry in path.read_dir().into_iter().flatten() {
        give_to_service(&entry.unwrap().path());
    }
}

fn owners(path: &Path) -> BTreeSet<u32> {
    let entries = path.read_dir().into_iter().flatten();
    let below = entries.flat_map(|entry| owners(&entry.unwrap().path()));
    below.chain([path.metadata().unwrap().uid()]).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn root_restores_as_the_owner_of_the_data_folder() {
    let mut gateway = Gateway::run(&base_config("")).await;
    gateway.stop().await;
    gateway.stdout_of("store backup private");
    let archive = gateway.command("store backup -").output().unwrap().stdout;
    std::fs::set_permissions(gateway.path(""), Permissions::from_mode(0o755)).unwrap();
    let data = gateway.path("data");
    give_to_service(&data);
    let restore = |source: &str| {
        let mut command = gateway.command(&format!("store restore {source}"));
        command.env_remove("TMPDIR").stdin(Stdio::piped());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().unwrap()
    };
    let output = restore("private").wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(owners(&data), [SERVICE_USER].into());

    // While the command waits for its input, the store becomes a link to a folder of root.
    let mut waiting = restore("-");
    let is_temporary =
        |entry: DirEntry| entry.file_name().to_string_lossy().starts_with("temporary");
    wait_until(|| data.read_dir().unwrap().flatten().any(is_temporary)).await;
    let roots = gateway.path("roots");
    std::fs::create_dir(&roots).unwrap();
    std::fs::set_permissions(&roots, Permissions::from_mode(0o775)).unwrap();
    std::fs::rename(data.join("store"), data.join("old")).unwrap();
    symlink(&roots, data.join("store")).unwrap();
    waiting.stdin.take().unwrap().write_all(&archive).unwrap();
    assert!(!waiting.wait().unwrap().success());
    assert_eq!(roots.read_dir().unwrap().count(), 0);
}
