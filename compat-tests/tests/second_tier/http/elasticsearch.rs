//! The server gives the responses that the reference of Elasticsearch's bulk API documents.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use hyper::Request;
use serde_json::{Value, json};
use weida_testkit::eventually;

use crate::http::harness::{Folder, TIMEOUT, recipe, serve};

const MAPPING_ERROR: &str = "[1:15] failed to parse field [reading.n] of type [long]";

#[derive(Default)]
struct Index {
    /// The documents by ID.
    documents: BTreeMap<String, Value>,
    /// The values of `fail` that have had their effect.
    failed: Vec<String>,
}

impl Index {
    fn bulk(&mut self, request: &Request<String>) -> (u16, String) {
        assert_eq!(request.uri(), "/readings/_bulk");
        assert!(request.body().ends_with('\n'));
        let lines = request
            .body()
            .lines()
            .map(|line| serde_json::from_str(line).unwrap());
        let lines: Vec<Value> = lines.collect();
        let mut items = Vec::new();
        let mut loses_response = false;
        for pair in lines.chunks(2) {
            let (action, target) = pair[0].as_object().unwrap().iter().next().unwrap();
            let id = target["_id"].as_str().map(str::to_owned);
            let id = id.unwrap_or_else(|| self.documents.len().to_string());
            let reading = &pair[1]["reading"];
            let fail = reading["fail"].as_str();
            let fail = fail.filter(|fail| !self.failed.iter().any(|failed| failed == fail));
            self.failed.extend(fail.map(str::to_owned));
            loses_response |= fail == Some("response");
            let error = match fail {
                _ if reading["n"].is_string() => Some((400, "document_parsing", MAPPING_ERROR)),
                Some("queue") => Some((429, "es_rejected_execution", "rejected execution")),
                Some("shard") => Some((503, "unavailable_shards", "primary shard is not active")),
                Some("closed") => Some((400, "index_closed", "closed")),
                Some("block") => Some((403, "cluster_block", "index [readings] blocked")),
                _ if self.documents.contains_key(&id) => {
                    Some((409, "version_conflict_engine", "document already exists"))
                }
                _ => None,
            };
            let mut item = json!({ "_index": "readings", "_id": id, "status": 201 });
            if let Some((status, kind, reason)) = error {
                item["status"] = json!(status);
                item["error"] = json!({ "type": format!("{kind}_exception"), "reason": reason });
            } else {
                item["result"] = json!("created");
                self.documents.insert(id, pair[1].clone());
            }
            items.push(json!({ action: item }));
        }
        let has_errors = items
            .iter()
            .any(|item| item.to_string().contains("_exception"));
        let response = json!({ "took": 30, "errors": has_errors, "items": items });
        if loses_response {
            (504, "<html>Gateway Timeout</html>".to_owned())
        } else {
            (200, response.to_string())
        }
    }

    fn numbers(&self) -> Vec<u64> {
        let numbers = self
            .documents
            .values()
            .map(|document| &document["reading"]["n"]);
        let mut numbers = Vec::from_iter(numbers.filter_map(Value::as_u64));
        numbers.sort_unstable();
        numbers
    }
}

/// Publishes a message for each way to fail, and one that does not fit the mapping. Every other
/// message must be stored once.
async fn index_through_failures(changes: &[(&str, &str)], failures: &[&str]) -> Arc<Mutex<Index>> {
    let folder = Folder::new();
    let index = Arc::<Mutex<Index>>::default();
    let shared = Arc::clone(&index);
    let (address, _server) = serve(None, move |request| {
        let has_type = ["application/x-ndjson", "application/json"]
            .contains(&request.headers()["content-type"].to_str().unwrap());
        assert!(has_type && request.headers().contains_key("authorization"));
        shared.lock().unwrap().bulk(&request)
    })
    .await;
    let mosquitto = folder.mosquitto("").await;
    let addresses = [
        ("mqtt://localhost", &*mosquitto.url()),
        (
            "https://elasticsearch.example:9200",
            &format!("http://{address}"),
        ),
    ];
    let config = recipe(
        "Index messages in Elasticsearch",
        &[&addresses, changes].concat(),
    );
    let gateway = folder.gateway(&config, &[]).await;
    mosquitto.wait_for_subscriber("plant/#").await;
    let mut expected = Vec::new();
    for fail in failures {
        let first = expected.len() as u64;
        let readings = [
            json!({ "n": first }),
            json!({ "n": first + 1, "fail": fail }),
            json!({ "n": first + 2 }),
        ];
        expected.extend(first..first + 3);
        (mosquitto.publish(readings.map(|reading| ("plant/7", reading.to_string())))).await;
        eventually(
            || index.lock().unwrap().numbers().len() >= expected.len(),
            TIMEOUT,
        )
        .await;
    }
    mosquitto.publish([("plant/7", r#"{"n": "x"}"#)]).await;
    let letters = gateway
        .wait_for_page("/api/v1/deadletters", MAPPING_ERROR, TIMEOUT)
        .await;
    assert_eq!(letters.matches("400 Bad Request").count(), 1, "{letters}");
    gateway
        .wait_for_page(
            "/metrics",
            &format!(
                "route_delivered_total{{route=\"readings\"}} {}\n",
                expected.len()
            ),
            TIMEOUT,
        )
        .await;
    assert_eq!(index.lock().unwrap().numbers(), expected);
    index
}

#[tokio::test(flavor = "multi_thread")]
async fn each_item_of_a_bulk_response_decides_about_its_message() {
    let failures = ["queue", "shard", "closed", "block", "response"];
    let index = index_through_failures(&[], &failures).await;
    let (_, document) = index.lock().unwrap().documents.pop_first().unwrap();
    assert_eq!(document["topic"], "plant/7");
    assert!(document["@timestamp"].as_str().unwrap().starts_with("20"));
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_are_noticed_in_a_bulk_request_that_a_transform_builds() {
    let changes = [
        (r#", batch = { format = "elasticsearch" }"#, ""),
        (
            r#"'{"@timestamp": string(received_at), "topic": topic, "reading": json}'"#,
            r#"'''"{\"index\":{}}\n{\"reading\":" + string(payload) + "}\n"'''
headers.content_type = "application/x-ndjson""#,
        ),
    ];
    index_through_failures(&changes, &["queue", "shard", "closed"]).await;
}
