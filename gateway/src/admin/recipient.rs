//! Rejects a request that is meant for another gateway.
//!
//! Copies of a configuration often keep the admin address and the token. A command therefore sends
//! the IDs of its configuration in [`HEADER`], and the gateway responds only if it has one of them.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};
use weida_engine::config::files::folder_of;

use super::problem::Problem;

/// The request header with the IDs, separated by spaces.
pub(crate) const HEADER: &str = "weida-gateway-recipient";

/// Returns the IDs of a gateway: one for its `file`, and one for its `name` and `data_dir`.
///
/// The first survives an edit of the file, and the second a copy of it under another name.
pub(crate) fn ids(file: Option<&Path>, name: &str, data_dir: &Path) -> Vec<String> {
    let of_file = file.and_then(file_id);
    let of_data = id(data_dir, name.as_bytes());
    of_file.into_iter().chain(of_data).collect()
}

/// Returns the ID of the gateway that was started with `file`.
pub(crate) fn file_id(file: &Path) -> Option<String> {
    id(folder_of(file), file.file_name()?.as_encoded_bytes())
}

/// Identifies `folder` by its inode, because its path depends on the container.
fn id(folder: &Path, name: &[u8]) -> Option<String> {
    let folder = folder.metadata().ok()?;
    let digest = Sha256::new()
        .chain_update(folder.dev().to_be_bytes())
        .chain_update(folder.ino().to_be_bytes())
        .chain_update(name);
    Some(HEXLOWER.encode(&digest.finalize()))
}

/// Responds with 421 if the request has [`HEADER`] without one of the `own` IDs.
pub(super) async fn check(
    State(own): State<Arc<[String]>>,
    request: Request,
    next: Next,
) -> Response {
    if let Some(header) = request.headers().get(HEADER) {
        let mut expected = header.to_str().unwrap_or_default().split(' ');
        if !expected.any(|id| own.iter().any(|own| own == id)) {
            let title = "the request is meant for another gateway";
            let problem = Problem::new(StatusCode::MISDIRECTED_REQUEST, "misdirected", title);
            return problem.into_response();
        }
    }
    next.run(request).await
}
