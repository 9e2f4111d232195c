//! Limits the incomplete large messages of one principal. Anonymous clients have no such limit,
//! because one of them could take the slots from all.

use std::sync::Arc;

use tokio::sync::Semaphore;

/// The most connections of one principal that hold incomplete large messages.
const MAX_UPLOADS: usize = 8;

/// The slots that the connections of one principal share.
#[derive(Debug, Clone)]
pub(crate) struct UploadSlots(pub(super) Arc<Semaphore>);

impl Default for UploadSlots {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_UPLOADS)))
    }
}
