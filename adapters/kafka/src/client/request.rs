//! Sends single requests with the library's codec and connections.

use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use krafka::__private::network::BrokerConnection;
use krafka::__private::protocol::{self, ApiKey, VersionedDecode, VersionedEncode};
use krafka::__private::{kafka_metadata, kafka_pool};
use krafka::KrafkaError;
use krafka::error::ErrorCode;

use super::Client;

/// How many brokers are asked at once, because one of them may hang.
const ASKED_AT_ONCE: usize = 2;

/// A request, with the versions of it that the adapter sends.
pub(super) trait Request: VersionedEncode + Sync {
    const KEY: ApiKey;
    const MIN_VERSION: i16;
    const MAX_VERSION: i16;
    type Response: VersionedDecode + Send;
}

macro_rules! requests {
    ($($key:ident $min:literal..=$max:literal: $request:ident -> $response:ident;)*) => {$(
        impl Request for protocol::$request {
            const KEY: ApiKey = ApiKey::$key;
            const MIN_VERSION: i16 = $min;
            const MAX_VERSION: i16 = $max;
            type Response = protocol::$response;
        }
    )*};
}

requests! {
    Metadata 1..=12: MetadataRequest -> MetadataResponse;
    FindCoordinator 1..=4: FindCoordinatorRequest -> FindCoordinatorResponse;
    JoinGroup 4..=9: JoinGroupRequest -> JoinGroupResponse;
    SyncGroup 3..=5: SyncGroupRequest -> SyncGroupResponse;
    Heartbeat 3..=4: HeartbeatRequest -> HeartbeatResponse;
    OffsetCommit 2..=9: OffsetCommitRequest -> OffsetCommitResponse;
    LeaveGroup 3..=5: LeaveGroupRequest -> LeaveGroupResponse;
}

/// Sends a request, which may take `min_timeout` or the client's usual time. Cancel safe.
pub(super) async fn send<R: Request>(
    connection: &BrokerConnection,
    request: &R,
    min_timeout: Duration,
) -> krafka::Result<R::Response> {
    let unsupported =
        || KrafkaError::broker(ErrorCode::UnsupportedVersion, format!("{:?}", R::KEY));
    let version = connection
        .negotiate_api_version(R::KEY, R::MAX_VERSION, R::MIN_VERSION)
        .ok_or_else(unsupported)?;
    let response = connection.send_request_with_timeout(R::KEY, version, min_timeout, |out| {
        request.encode_versioned(version, out)
    });
    R::Response::decode_versioned(version, &mut response.await?)
}

/// Returns the first response of any broker, or the last error. Cancel safe.
pub(super) async fn ask_any<R: Request>(
    client: &Client,
    request: &R,
) -> krafka::Result<R::Response> {
    let pool = kafka_pool(&client.kafka);
    let mut attempts = Vec::new();
    for broker in kafka_metadata(&client.kafka).brokers() {
        attempts.push(async move {
            let connection = pool.get_connection(broker.address()).await?;
            send(&connection, request, Duration::ZERO).await
        });
    }
    let mut results = stream::iter(attempts).buffer_unordered(ASKED_AT_ONCE);
    let mut last_error = KrafkaError::timeout("the search for a broker");
    while let Some(result) = results.next().await {
        match result {
            Ok(response) => return Ok(response),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}
