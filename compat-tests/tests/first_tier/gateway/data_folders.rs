//! The gateway must open the data folder of every release, and find what it holds.
//!
//! `compat-tests/data-folders` has the folders that releases have written. They are only ever added.

mod backlogs;
mod crashed;
mod stopped;
mod support;
mod undecodable;
mod values;

use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use weida_testkit::{Gateway, GatewayBuilder};

use self::support::{copy_folder, files, kill};

/// The saved folders, with a digest of their files.
const SAVED: [(&str, Contents, &str); 12] = [
    ("0.2.0", Contents::Stopped, "6f63d9c43f12e0c7"),
    ("0.2.0", Contents::Crashed, "2339892d5c4174a1"),
    ("0.3.0", Contents::Stopped, "bb4074193e8bdfb7"),
    ("0.3.0", Contents::Crashed, "d5fdf9b6b5921444"),
    ("0.3.0", Contents::Backlogs, "2a13f8c0355b11e4"),
    ("format-5", Contents::Stopped, "59f1d47828eda029"),
    ("format-5", Contents::Crashed, "697089a23e37ce71"),
    ("format-5", Contents::Backlogs, "f7913b1a7f1cbdba"),
    ("format-6", Contents::Stopped, "7d53fcbc34f67fbb"),
    ("format-6", Contents::Crashed, "8bf2620c2ce3d69f"),
    ("format-6", Contents::Backlogs, "575e2ea38dbf6be0"),
    ("format-6", Contents::Values, "9aa7cf54161d6a53"),
];

/// What a folder holds.
#[derive(Debug, Clone, Copy)]
enum Contents {
    Stopped,
    Crashed,
    Backlogs,
    Values,
}

impl Contents {
    /// Returns the contents that the released program can store.
    fn all() -> Vec<Self> {
        let folder = tempfile::tempdir().unwrap();
        let format = build_info(&released(folder.path()))["store_format"].as_u64();
        let mut all = vec![Self::Stopped, Self::Crashed, Self::Backlogs];
        if format >= Some(6) {
            all.push(Self::Values);
        }
        all
    }

    fn saved_folder(self, release: &str) -> PathBuf {
        match self {
            Self::Stopped => saved_folders().join(release),
            Self::Crashed => saved_folders().join(format!("{release}-crashed")),
            Self::Backlogs => saved_folders().join(format!("{release}-backlogs")),
            Self::Values => saved_folders().join(format!("{release}-values")),
        }
    }

    async fn fill(self, builder: GatewayBuilder) {
        match self {
            Self::Stopped => Box::pin(stopped::fill(builder)).await,
            Self::Crashed => Box::pin(crashed::fill(builder)).await,
            Self::Backlogs => Box::pin(backlogs::fill(builder)).await,
            Self::Values => Box::pin(values::fill(builder)).await,
        }
    }

    async fn expect(self, builder: GatewayBuilder) {
        match self {
            Self::Stopped => Box::pin(stopped::expect_contents(builder)).await,
            Self::Crashed => Box::pin(crashed::expect_contents(builder)).await,
            Self::Backlogs => Box::pin(backlogs::expect_contents(builder)).await,
            Self::Values => Box::pin(values::expect_contents(builder)).await,
        }
    }
}

fn saved_folders() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("data-folders")
}

/// Prepares the program that `WEIDA_RELEASED_GATEWAY` names, or else that of this build.
fn released(folder: &Path) -> GatewayBuilder {
    let builder = Gateway::builder_in(folder);
    match std::env::var_os("WEIDA_RELEASED_GATEWAY") {
        Some(program) => builder.program(program),
        None => builder,
    }
}

fn build_info(builder: &GatewayBuilder) -> Value {
    let program = builder.command("run").get_program().to_owned();
    let mut command = weida_testkit::clean_command(program);
    let output = command.args(["--version", "--json"]).output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Asserts that the released program finds everything that this build has left in `folder`, or else
/// refuses the store without changing it, and that this build then finds everything.
async fn expect_safe_rollback(contents: Contents, folder: &Path) {
    let current = Gateway::builder_in(folder);
    let format = build_info(&current)["store_format"].clone();
    if build_info(&released(folder))["store_format"] == format {
        return contents.expect(released(folder)).await;
    }
    let before = files(&folder.join("data/store"));
    let refusal = released(folder).try_start().await.map(drop).unwrap_err();
    let reason = format!("format version {format}");
    assert!(refusal.to_string().contains(&reason), "{refusal}");
    for command in ["store verify", "store repair"] {
        let output = released(folder).command(command).output().unwrap();
        assert!(!output.status.success(), "{output:?}");
    }
    assert!(files(&folder.join("data/store")) == before);
    contents.expect(current).await;
}

#[test]
fn saved_folders_are_unchanged() {
    for (release, contents, expected) in SAVED {
        let mut digest = Sha256::new();
        for (path, bytes) in files(&contents.saved_folder(release)) {
            digest.update(format!("{} {}\n", path.display(), bytes.len()));
            digest.update(bytes);
        }
        let digest = HEXLOWER.encode(&digest.finalize()[..8]);
        assert_eq!(digest, expected, "{release} {contents:?}");
    }
    let entries = saved_folders().read_dir().unwrap();
    let folders = entries.filter(|entry| entry.as_ref().unwrap().path().is_dir());
    assert_eq!(
        folders.count(),
        SAVED.len(),
        "add the new folder to `SAVED`"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn saved_folders_open_with_all_their_contents() {
    for (release, contents, _) in SAVED {
        let folder = tempfile::tempdir().unwrap();
        copy_folder(&contents.saved_folder(release), folder.path());
        contents.expect(Gateway::builder_in(folder.path())).await;
    }
}

/// With `WEIDA_SAVE_DATA_FOLDERS`, this also saves the released program's folders that are missing.
#[tokio::test(flavor = "multi_thread")]
async fn upgrade_keeps_everything_and_a_backup_undoes_it() {
    for contents in Contents::all() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        contents.fill(released(folder)).await;
        let release = build_info(&released(folder));
        let saved = contents.saved_folder(release["version"].as_str().unwrap());
        if std::env::var_os("WEIDA_SAVE_DATA_FOLDERS").is_some() && !saved.exists() {
            copy_folder(folder, &saved);
            // That file has the paths of the temporary folder.
            std::fs::remove_file(saved.join("data/last-use")).unwrap();
        }
        released(folder).stdout_of("store backup before");

        // The first start crashes before any client has connected.
        kill(&mut Gateway::builder_in(folder).start().await).await;
        expect_safe_rollback(contents, folder).await;

        released(folder).stdout_of("store restore before");
        contents.expect(released(folder)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_loses_nothing_that_this_build_has_stored() {
    for contents in Contents::all() {
        let folder = tempfile::tempdir().unwrap();
        contents.fill(Gateway::builder_in(folder.path())).await;
        expect_safe_rollback(contents, folder.path()).await;
    }
}
