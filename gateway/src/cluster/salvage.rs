//! Keeps the local copy of a shard whose log has lost records, because it may be all that remains.
//!
//! ```text
//!                  next start                     the log is shorter than it was
//! cluster-copy ---------------> cluster-copy.previous ---------------> cluster-copy.lost
//!                                         | otherwise
//!                                         v
//!                                      deleted
//! ```
//!
//! Each folder holds at most one copy of a shard, and a later copy never replaces an earlier one.
//! Positions are compared because another gateway may already have written to a new, empty log.

use std::io;
use std::path::{Path, PathBuf};

use tokio::fs;
use tracing::error;

/// The file in a copy's folder that holds a position that the shard's log has reached.
const POSITION_FILE: &str = "log-position";

/// The extension of the folder with the copies of an earlier run.
const PREVIOUS: &str = "previous";

/// The folders of one shard's copies.
#[derive(Debug)]
pub(super) struct Salvage {
    shard: usize,
    current: PathBuf,
    previous: PathBuf,
    lost: PathBuf,
}

impl Salvage {
    /// `within` returns the shard's folder in `copies`, or in a folder with the same layout.
    pub(super) fn new(shard: usize, copies: &Path, within: impl Fn(&Path) -> PathBuf) -> Self {
        Self {
            shard,
            current: within(copies),
            previous: within(&copies.with_added_extension(PREVIOUS)),
            lost: within(&copies.with_added_extension("lost")),
        }
    }

    /// Makes the current copy the previous one, unless it is empty or there is one already.
    pub(super) async fn set_aside(&self) -> io::Result<()> {
        if position(&self.current).await.is_none() || self.previous_position().await.is_some() {
            return Ok(());
        }
        // A deletion may have been interrupted.
        drop(fs::remove_dir_all(&self.previous).await);
        move_folder(&self.current, &self.previous).await
    }

    pub(super) async fn previous_position(&self) -> Option<u64> {
        position(&self.previous).await
    }

    /// Keeps the previous copy as lost if the log ends before its `position`, or else deletes it.
    pub(super) async fn resolve(&self, position: u64, log_end: u64) {
        if log_end <= position {
            self.keep(&self.previous).await;
        }
        drop(fs::remove_file(self.previous.join(POSITION_FILE)).await);
        drop(fs::remove_dir_all(&self.previous).await);
    }

    /// Deletes the previous copies of all shards.
    pub(super) async fn delete_previous(copies: &Path) {
        drop(fs::remove_dir_all(copies.with_added_extension(PREVIOUS)).await);
    }

    /// Keeps the current copy as lost.
    pub(super) async fn keep_current(&self) {
        self.keep(&self.current).await;
    }

    async fn keep(&self, copy: &Path) {
        // This fails if an earlier copy is still there, which may be the more complete one.
        let failure = move_folder(copy, &self.lost).await.err();
        error!(
            code = "CLU006",
            shard = self.shard,
            copy = %self.lost.display(),
            error = failure.map(tracing::field::display),
            "cluster log has lost records"
        );
    }
}

/// Records that the log of the copy in `folder` has reached `position`.
pub(super) async fn save_position(folder: &Path, position: u64) -> io::Result<()> {
    let file = folder.join(POSITION_FILE);
    let partial = file.with_added_extension("partial");
    fs::write(&partial, position.to_string()).await?;
    fs::rename(partial, file).await
}

/// Returns the position of the copy in `folder`, unless it has not read any record.
async fn position(folder: &Path) -> Option<u64> {
    let text = fs::read_to_string(folder.join(POSITION_FILE)).await.ok()?;
    text.parse().ok().filter(|position| *position > 0)
}

async fn move_folder(from: &Path, to: &Path) -> io::Result<()> {
    if let Some(parent) = to.parent() {
        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o700).create(parent).await?;
    }
    fs::rename(from, to).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn first_copy_of_a_lost_log_is_kept_across_restarts() {
        for name in ["", "shard-3"] {
            let folder = tempfile::tempdir().unwrap();
            let copies = folder.path().join("copy");
            let salvage = Salvage::new(3, &copies, |parent| parent.join(name));
            let restart_at = async |position| {
                fs::create_dir_all(&salvage.current).await.unwrap();
                save_position(&salvage.current, position).await.unwrap();
                salvage.set_aside().await.unwrap();
                salvage.previous_position().await
            };
            assert_eq!(restart_at(0).await, None);
            assert_eq!(restart_at(50).await, Some(50));
            salvage.resolve(50, 51).await;
            assert!(!salvage.previous.exists() && !salvage.lost.exists());

            for position in [70, 0, 2] {
                assert_eq!(restart_at(position).await, Some(70));
            }
            // Another gateway has already claimed the new log.
            salvage.resolve(70, 3).await;
            assert_eq!(restart_at(5).await, Some(5));
            salvage.resolve(5, 1).await;
            restart_at(0).await;
            salvage.keep_current().await;
            assert_eq!(position(&salvage.lost).await, Some(70));
            assert!(!salvage.previous.exists());
        }
    }
}
