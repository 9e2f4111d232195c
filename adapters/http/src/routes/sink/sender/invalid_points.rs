//! Finds the messages for which a server rejects a batch of line protocol.
//!
//! InfluxDB 3 stores the valid lines of such a request, and answers at its next flush, once a
//! second. To send halves in turn would hold up all topics of a large batch for minutes. So the
//! parts are sent concurrently, only to learn which messages are invalid. A point replaces one of
//! the same series and time, so the caller restores the order by sending the rest once more.

use std::collections::{BTreeMap, VecDeque};

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::Uri;
use weida_engine::Delivery;
use weida_engine::engine::KeyHealth;

use super::{Failure, Sender, is_rejected};

/// The most parts into which a rejected request is divided.
const MAX_PARTS: usize = 32;

impl Sender {
    /// Rejects the invalid `messages` of a rejected request, and removes them. The others have no
    /// outcome yet.
    ///
    /// # Errors
    /// Returns the failure if the server has become unavailable.
    pub(super) async fn remove_invalid_points(
        &self,
        target: &Uri,
        messages: &mut Vec<Delivery>,
    ) -> Result<(), Box<Failure>> {
        let width = self.client.server.max_connections.clamp(2, MAX_PARTS);
        let mut by_key = messages.clone();
        by_key.sort_by_key(|message| message.key);
        let mut untried = VecDeque::from(divide(&by_key, width));
        let mut requests = FuturesUnordered::new();
        let mut invalid = BTreeMap::new();
        let mut outage = None;
        loop {
            while outage.is_none()
                && !self.completer.is_paused()
                && requests.len() < width
                && (requests.is_empty()
                    || self.calls.lock().room(usize::MAX).lowest() == Some(KeyHealth::Silent))
                && let Some(part) = untried.pop_front()
            {
                let call = self.start_call(part);
                requests.push(async move { (part, self.call(target, part, call).await) });
            }
            let Some((part, result)) = requests.next().await else {
                break;
            };
            let is_invalid = is_rejected(&result);
            match result {
                Err(_) if is_invalid && part.len() > 1 => untried.extend(divide(part, width)),
                Err(failure) if is_invalid => {
                    invalid.insert(part[0].id, failure);
                }
                Err(failure) if failure.is_outage() => outage = Some(failure),
                Ok(_) | Err(_) => {}
            }
        }
        messages.retain(|message| {
            let failure = invalid.get(&message.id);
            if let Some(failure) = failure {
                self.fail(std::slice::from_ref(message), failure);
            }
            failure.is_none()
        });
        outage.map_or(Ok(()), Err)
    }
}

/// Divides messages that are sorted by key into at most `width` parts. It keeps those of a key
/// together if there are several, because the invalid ones usually come from one device.
fn divide(messages: &[Delivery], width: usize) -> Vec<&[Delivery]> {
    let keys = Vec::from_iter(messages.chunk_by(|one, next| one.key == next.key));
    if keys.len() == 1 {
        return messages.chunks(messages.len().div_ceil(width)).collect();
    }
    let mut parts = Vec::new();
    let mut rest = messages;
    for group in keys.chunks(keys.len().div_ceil(width)) {
        let (part, later) = rest.split_at(group.iter().map(|of_key| of_key.len()).sum());
        parts.push(part);
        rest = later;
    }
    parts
}
