//! A bucket and its mirror become equal again, whatever happens to either.

use async_nats::HeaderMap;
use serde_json::json;
use weida_testkit::{TIMEOUT, eventually_some};

use super::NatsClient;
use super::sites::{Route, Sites};

const MIRROR: [Route; 1] = [Route {
    from: "bucket = 'cfg'",
    to: "bucket = 'cfg'",
    is_request: false,
}];

const BACK: &str = "[[route]]\nname = 'back'\nfrom = { broker = 'far', bucket = 'cfg' }\n\
                    to = { broker = 'near', bucket = 'cfg' }\n";

/// The JetStream error for a stream whose store could not be created.
const CREATE_FAILED: u64 = 10049;

impl NatsClient {
    /// Creates the bucket `cfg`, after deleting any earlier one.
    async fn recreate_bucket(&self) {
        self.api_request("STREAM.DELETE.KV_cfg", json!({})).await;
        let config = json!({
            "name": "KV_cfg", "subjects": ["$KV.cfg.>"], "max_msgs_per_subject": 5,
            "allow_rollup_hdrs": true, "allow_direct": true, "discard": "new",
            "allow_msg_ttl": true, "subject_delete_marker_ttl": 2_000_000_000,
        });
        // The server removes the old folders in the background, which can fail the next creation.
        let create = || async {
            let response = self.api_request("STREAM.CREATE.KV_cfg", config.clone());
            Some(response.await).filter(|response| response["error"]["err_code"] != CREATE_FAILED)
        };
        let created = eventually_some(create, TIMEOUT).await;
        let created = created.expect("the server never created the bucket's store");
        assert!(created.get("error").is_none(), "{created}");
    }

    async fn write(&self, key: &str, value: &'static str, header: Option<(&str, &str)>) {
        let mut headers = HeaderMap::new();
        if let Some((name, value)) = header {
            headers.insert(name, value);
        }
        let stored = self
            .0
            .request_with_headers(format!("$KV.cfg.{key}"), headers, value.into());
        stored.await.unwrap();
    }

    /// Returns the value of a key, or the operation that deleted it.
    async fn read(&self, key: &str) -> Option<String> {
        let subject = format!("$JS.API.DIRECT.GET.KV_cfg.$KV.cfg.{key}");
        let stored = self.0.request(subject, "".into()).await.ok()?;
        let operation = stored.headers.as_ref()?.get("KV-Operation");
        let value = || String::from_utf8_lossy(&stored.payload).into_owned();
        Some(operation.map_or_else(value, ToString::to_string))
    }

    async fn wait_for_keys(&self, expected: &[(&str, &str)]) {
        for &(key, value) in expected {
            let is_reached = || async { self.read(key).await.filter(|found| found == value) };
            if eventually_some(is_reached, TIMEOUT).await.is_none() {
                assert_eq!(self.read(key).await.as_deref(), Some(value), "key {key}");
            }
        }
    }
}

async fn start_with_buckets() -> Sites {
    let sites = Sites::start().await;
    sites.near.recreate_bucket().await;
    sites.far.recreate_bucket().await;
    sites
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_converges_across_two_gateways() {
    let sites = start_with_buckets().await;
    let near = &sites.near;
    let far = &sites.far;
    for key in ["kept", "deleted", "purged"] {
        near.write(key, "on", None).await;
    }
    let _gateways = sites.two_gateways(&MIRROR).await;
    far.wait_for_keys(&[("kept", "on"), ("deleted", "on"), ("purged", "on")])
        .await;
    near.write("deleted", "", Some(("KV-Operation", "DEL")))
        .await;
    near.write("purged", "", Some(("KV-Operation", "PURGE")))
        .await;
    far.wait_for_keys(&[("deleted", "DEL"), ("purged", "PURGE")])
        .await;
    // One value, one delete with its history, and one purge without.
    assert_eq!(far.message_count("KV_cfg").await, 4);

    far.recreate_bucket().await;
    far.wait_for_keys(&[("kept", "on")]).await;

    near.recreate_bucket().await;
    near.write("new", "on", None).await;
    far.wait_for_keys(&[("new", "on"), ("kept", "PURGE")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn archive_stream_that_keeps_an_expired_message_delivers_it() {
    let sites = start_with_buckets().await;
    let near = &sites.near;
    let config = json!({ "name": "ARCHIVE", "mirror": { "name": "KV_cfg" } });
    near.api_request("STREAM.CREATE.ARCHIVE", config).await;
    near.write("expires", "on", Some(("Nats-TTL", "2s"))).await;
    near.wait_for_keys(&[("expires", "on")]).await;
    let has_expired = || async {
        let value = near.read("expires").await;
        (value.as_deref() != Some("on")).then_some(())
    };
    eventually_some(has_expired, TIMEOUT).await.unwrap();
    let archive = [Route {
        from: "stream = 'ARCHIVE'",
        to: "bucket = 'cfg', subject = 'archived'",
        is_request: false,
    }];
    let _gateways = sites.one_gateway(&archive, "").await;
    let is_stored = || async { (sites.far.message_count("KV_cfg").await > 0).then_some(()) };
    eventually_some(is_stored, TIMEOUT).await.unwrap();
    // The first revision is the message, and a later one can only be the marker of its expiry.
    let request = json!({ "seq": 1 });
    let first = sites
        .far
        .api_request("STREAM.MSG.GET.KV_cfg", request)
        .await;
    assert_eq!(first["message"]["data"], "b24=", "{first}");
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_vanish_while_the_gateway_is_down_are_deleted() {
    let sites = start_with_buckets().await;
    let near = &sites.near;
    let far = &sites.far;
    far.write("own", "on", None).await;
    near.write("vanishes", "on", None).await;
    near.write("deleted", "on", None).await;
    let gateways = sites.one_gateway(&MIRROR, "").await;
    near.write("expires", "on", Some(("Nats-TTL", "2s"))).await;
    far.wait_for_keys(&[("vanishes", "on"), ("deleted", "on"), ("expires", "PURGE")])
        .await;
    drop(gateways);

    near.recreate_bucket().await;
    near.write("deleted", "", Some(("KV-Operation", "DEL")))
        .await;
    let _gateways = sites.one_gateway(&MIRROR, "").await;
    far.wait_for_keys(&[("vanishes", "PURGE"), ("deleted", "DEL"), ("own", "on")])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_way_mirror_restores_a_recreated_bucket() {
    let sites = start_with_buckets().await;
    let near = &sites.near;
    let far = &sites.far;
    let _gateways = sites.one_gateway(&MIRROR, BACK).await;
    near.write("near", "1", None).await;
    far.write("far", "2", None).await;
    far.wait_for_keys(&[("near", "1")]).await;
    near.wait_for_keys(&[("far", "2")]).await;

    near.recreate_bucket().await;
    near.wait_for_keys(&[("near", "1"), ("far", "2")]).await;
    near.write("last", "3", None).await;
    far.wait_for_keys(&[("last", "3"), ("near", "1")]).await;
    assert_eq!(
        far.message_count("KV_cfg").await,
        3,
        "no value is written twice"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn catching_up_keeps_the_destinations_own_keys_and_repeats_no_write() {
    let sites = start_with_buckets().await;
    let near = &sites.near;
    let far = &sites.far;
    near.write("reused", "", Some(("KV-Operation", "DEL")))
        .await;
    far.write("reused", "own", None).await;
    near.write("taken", "1", None).await;
    near.write("copied", "1", None).await;
    let gateways = sites.one_gateway(&MIRROR, "").await;
    far.wait_for_keys(&[("taken", "1"), ("copied", "1")]).await;
    drop(gateways);

    let _gateways = sites.one_gateway(&MIRROR, "").await;
    near.write("last", "1", None).await;
    far.wait_for_keys(&[("last", "1"), ("reused", "own")]).await;
    assert_eq!(far.message_count("KV_cfg").await, 4);

    // This change follows the values that the sink requested when it connected.
    near.write("last", "2", None).await;
    far.wait_for_keys(&[("last", "2")]).await;
    far.write("taken", "own", None).await;
    near.api_request("STREAM.PURGE.KV_cfg", json!({})).await;
    far.wait_for_keys(&[("copied", "PURGE"), ("last", "PURGE"), ("taken", "own")])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_way_mirror_keeps_the_later_change_after_a_restart() {
    let sites = start_with_buckets().await;
    let near = &sites.near;
    let far = &sites.far;
    for key in ["changed", "deleted"] {
        near.write(key, "1", None).await;
    }
    let gateways = sites.one_gateway(&MIRROR, BACK).await;
    far.wait_for_keys(&[("changed", "1"), ("deleted", "1")])
        .await;
    drop(gateways);

    far.write("changed", "2", None).await;
    far.write("deleted", "", Some(("KV-Operation", "DEL")))
        .await;
    far.write("conflict", "earlier", None).await;
    near.write("conflict", "later", None).await;
    let gateways = sites.one_gateway(&MIRROR, BACK).await;
    let expected = [("changed", "2"), ("deleted", "DEL"), ("conflict", "later")];
    near.wait_for_keys(&expected).await;
    far.wait_for_keys(&expected).await;
    drop(gateways);

    near.recreate_bucket().await;
    let _gateways = sites.one_gateway(&MIRROR, BACK).await;
    near.wait_for_keys(&[("changed", "2"), ("conflict", "later")])
        .await;
}
