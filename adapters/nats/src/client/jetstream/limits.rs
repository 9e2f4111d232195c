//! Keeps requests within the limits that a server, an account or a stream sets.

use async_nats::jetstream::ErrorCode;
use serde_json::{Value, json};
use tracing::info;

use super::api::{ApiError, JetStreamApi};

/// The largest `max_bytes` that the gateway gives a stream in an account that requires one.
const MAX_STREAM_BYTES: u64 = 1 << 30;

/// The errors for a setting of a consumer that exceeds a limit, with that setting.
const LIMITED_SETTINGS: [(ErrorCode, &str); 2] = [
    (
        ErrorCode::CONSUMER_MAX_PENDING_ACK_EXCESS,
        "max_ack_pending",
    ),
    (
        ErrorCode::CONSUMER_INACTIVE_THRESHOLD_EXCESS,
        "inactive_threshold",
    ),
];

/// Sends a request that creates or updates a consumer, and leaves a setting to the server if it
/// exceeds a limit.
///
/// nats-server 2.9 to 2.15 does not publish its own limits, but keeps its defaults within them.
pub(super) async fn put_consumer_within_limits(
    api: &JetStreamApi,
    endpoint: &str,
    mut request: Value,
) -> Result<Value, ApiError> {
    loop {
        let error = match api.request(endpoint, &request).await {
            Ok(consumer) => return Ok(consumer),
            Err(error) => error,
        };
        let exceeded = LIMITED_SETTINGS.iter().find(|(code, _)| error.is(*code));
        let config = request["config"].as_object_mut();
        let removed = exceeded
            .zip(config)
            .and_then(|((_, setting), config)| config.remove(*setting));
        if removed.is_none() {
            return Err(error);
        }
    }
}

/// Creates a stream with one replica in file storage. It gets a size limit only if the account
/// requires one.
pub(super) async fn create_stream_within_limits(
    api: &JetStreamApi,
    stream: &str,
    mut config: Value,
) -> Result<Value, ApiError> {
    let endpoint = format!("STREAM.CREATE.{stream}");
    match api.request(&endpoint, &config).await {
        // The account has `max_bytes_required`, which exists in nats-server 2.9 to 2.15.
        Err(error) if error.is(ErrorCode::STREAM_MAX_BYTES_REQUIRED) => {}
        created => return created,
    }
    let account = api.request("INFO", &json!({})).await?;
    let max_bytes = stream_size(single_replica_tier(&account));
    info!(stream, max_bytes, "account requires a stream size limit");
    config["max_bytes"] = max_bytes.into();
    api.request(&endpoint, &config).await
}

/// Returns whether the account may have no further stream with one replica. `account` is the
/// response to `INFO`.
pub(crate) fn is_at_stream_limit(account: &Value) -> bool {
    let tier = single_replica_tier(account);
    let limit = stated_limit(&tier["limits"]["max_streams"]);
    limit.is_some_and(|limit| tier["streams"].as_u64() >= Some(limit))
}

/// Returns a limit, unless it is absent, 0 or -1, which all mean that there is none.
pub(crate) fn stated_limit(limit: &Value) -> Option<u64> {
    limit.as_u64().filter(|limit| *limit > 0)
}

/// Returns the usage and limits that apply to a stream with one replica.
fn single_replica_tier(account: &Value) -> &Value {
    account["tiers"].get("R1").unwrap_or(account)
}

/// Returns a stream size that leaves half of the account's free storage to other streams.
fn stream_size(tier: &Value) -> u64 {
    let limits = &tier["limits"];
    let bytes = |key: &str| tier[key].as_u64().unwrap_or(0);
    let used = bytes("storage").max(bytes("reserved_storage"));
    let share = stated_limit(&limits["max_storage"]).map(|total| total.saturating_sub(used) / 2);
    let per_stream = stated_limit(&limits["storage_max_stream_bytes"]);
    let size = share.into_iter().chain(per_stream);
    // The server would take 0 for no limit.
    size.fold(MAX_STREAM_BYTES, u64::min).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_size_is_within_every_limit_of_its_tier() {
        let tier = |total: i64, per_stream: i64| {
            let limits = json!({ "max_storage": total, "storage_max_stream_bytes": per_stream });
            json!({ "storage": 100, "reserved_storage": 400, "limits": limits })
        };
        for (account, expected) in [
            (tier(-1, -1), MAX_STREAM_BYTES),
            (tier(1000, -1), 300),
            (tier(1000, 50), 50),
            (json!({ "tiers": { "R1": tier(-1, 70) } }), 70),
        ] {
            assert_eq!(stream_size(single_replica_tier(&account)), expected);
        }
    }
}
