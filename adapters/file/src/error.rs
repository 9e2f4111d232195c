//! The failures of a write, and what an operator can do about them.

use std::io::{self, ErrorKind};
use std::time::Duration;

use rustix::io::Errno;
use weida_net::{Disconnect, DisconnectKind, Retry};

/// The longest wait before a folder is tried again. An attempt costs almost nothing.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The reason why records were not written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    /// Something other than a file or folder has the name, or the file system does not allow it.
    #[error("the name is taken by something else, or is invalid on this disk: {0}")]
    Name(io::Error),
    /// The gateway may write to the folder, but not to this file or subfolder.
    #[error(transparent)]
    Denied(io::Error),
    /// The folder takes no records at all.
    #[error(transparent)]
    Outage(#[from] Outage),
}

impl WriteError {
    /// Classifies the failure to open a file or subfolder.
    pub(crate) fn of_open(error: Errno) -> Self {
        match error {
            Errno::ISDIR
            | Errno::NOTDIR
            | Errno::LOOP
            | Errno::NXIO
            | Errno::NAMETOOLONG
            | Errno::INVAL
            | Errno::ILSEQ => Self::Name(error.into()),
            Errno::ACCESS | Errno::PERM => Self::Denied(error.into()),
            _ => io::Error::from(error).into(),
        }
    }
}

impl From<io::Error> for WriteError {
    fn from(error: io::Error) -> Self {
        Self::Outage(error.into())
    }
}

/// The reason why a folder takes no records.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Outage {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the store needs the rest of this disk")]
    ReservedForStore,
    #[error("cannot list the file in the gateway's data folder: {0}")]
    Ledger(io::Error),
}

impl Outage {
    pub(crate) fn to_disconnect(&self) -> Disconnect {
        Disconnect::new(DisconnectKind::Unreachable, "cannot write to the folder")
            .with_detail(self)
            .or_remedy(self.remedy())
            .with_retry(Retry::AtMost(MAX_RETRY_DELAY))
    }

    fn remedy(&self) -> Option<&'static str> {
        Some(match self {
            Self::ReservedForStore => {
                "Free disk space, set `file.max_bytes`, lower `store.max_bytes`, or use a folder on \
                 another disk."
            }
            Self::Ledger(_) => "Check the free space and the permissions of `gateway.data_dir`.",
            Self::Io(error) => match error.kind() {
                ErrorKind::NotFound | ErrorKind::NotADirectory => {
                    "Create the folder, or mount its disk."
                }
                ErrorKind::PermissionDenied => "Let the gateway's user write to the folder.",
                ErrorKind::ReadOnlyFilesystem => {
                    "Mount the disk for writing. For a systemd service, name the folder in \
                     `ReadWritePaths`."
                }
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
                    "Free disk space, or set `file.max_bytes`."
                }
                _ => return None,
            },
        })
    }
}
