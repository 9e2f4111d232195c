//! The error of loading a `[[credential]]`.

use std::path::{Path, PathBuf};

use weida_net::UrlError;

/// The reason why a `[[credential]]` cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// A password file or key file is unreadable or invalid.
    #[error("{}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The problem with it.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A URL is invalid.
    #[error(transparent)]
    Url(#[from] UrlError),
}

impl LoadError {
    pub(crate) fn file(path: &Path, error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::File {
            path: path.to_owned(),
            source: Box::new(error),
        }
    }
}
