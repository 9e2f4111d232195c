//! Tests of the dead letter endpoints.

use bytes::Bytes;
use serde_json::Value;
use tokio::time::Instant;
use weida_engine::engine::{DeadLetter, RouteStore};
use weida_engine::{DropCause, Envelope, MemoryStore, Topic, WEIDA};

use super::operators::token_file_with_three_roles;
use super::*;

/// Returns a gateway state whose only route has these dead letters.
pub(super) async fn with_dead_letters(payloads: [&[u8]; 3]) -> Arc<GatewayState> {
    let store = Arc::new(MemoryStore::new(u64::MAX, u64::MAX));
    let stored = Persistence::load(store, CancellationToken::new())
        .await
        .unwrap();
    let state = state_for(&config(), Some(&stored));
    let route = Arc::clone(&state.routes()[0]);
    for payload in payloads {
        let payload = Bytes::copy_from_slice(payload);
        let mut message = Envelope::new(Topic::new(&WEIDA, "plant.a"), payload, Instant::now());
        message.headers.push("site", "7").unwrap();
        message.headers.push("Authorization", "hunter2").unwrap();
        let dead_letter = DeadLetter {
            cause: DropCause::RefusedByDestination,
            attempts: 2,
            reason: format!(
                "no at byte {}: {}",
                message.payload.len(),
                message.payload.is_ascii()
            )
            .into(),
            envelope: Arc::new(message),
            row: None,
        };
        route
            .storage()
            .unwrap()
            .dead_letter(dead_letter)
            .await
            .unwrap();
    }
    state
}

fn parse_json(response: (u16, String)) -> (u16, Value) {
    (response.0, serde_json::from_str(&response.1).unwrap())
}

/// The list is paginated, and reading payloads or discarding requires the role `operate`.
#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_listed_shown_and_discarded() {
    let tokens = token_file_with_three_roles();
    let state = with_dead_letters([b"text", b"\xff\x00", b"more"]).await;
    let server = AdminServer::start(&admin_config(Some(&tokens), false), state).unwrap();
    let view = "authorization: Bearer view\r\n";
    let operate = "authorization: Bearer operate\r\n";
    let address = server.address();
    let (_, page) = parse_json(get(address, "/api/v1/deadletters?limit=2", view));
    let ids = |page: &Value| -> Vec<String> {
        let items = page["items"].as_array().unwrap().iter();
        items
            .map(|item| item["id"].as_str().unwrap().to_owned())
            .collect()
    };
    assert_eq!(ids(&page), ["up.0", "up.1"]);
    let first = &page["items"][0];
    assert_eq!(
        (&first["cause"], &first["attempts"]),
        (&"refused_by_destination".into(), &2.into())
    );
    assert_eq!(
        (&first["topic"], &first["payload"]),
        (&"plant.a".into(), &Value::Null)
    );
    let next = page["cursor"].as_str().unwrap();
    let (_, page) = parse_json(get(
        address,
        &format!("/api/v1/deadletters?route=up&cursor={next}"),
        view,
    ));
    assert_eq!(
        (ids(&page), &page["cursor"]),
        (vec!["up.2".to_owned()], &Value::Null)
    );
    let with_payload = "/api/v1/deadletters/up.0?payload=1";
    assert_eq!(get(address, with_payload, view).0, 403);
    assert_eq!(
        parse_json(get(address, with_payload, operate)).1["payload"],
        "text"
    );
    let (_, bytes) = parse_json(get(address, "/api/v1/deadletters/up.1?payload=1", operate));
    assert_eq!(bytes["payload_hex"], "ff00");
    assert_eq!(
        request(address, "DELETE", "/api/v1/deadletters/up.1", view).0,
        403
    );
    assert_eq!(
        request(address, "DELETE", "/api/v1/deadletters/up.1", operate).0,
        200
    );
    assert_eq!(
        request(address, "DELETE", "/api/v1/deadletters/up.1", operate).0,
        404
    );
    let (_, result) = parse_json(request(
        address,
        "POST",
        "/api/v1/deadletters:discard?route=up",
        operate,
    ));
    assert_eq!(result["messages"], 2);
    let (_, page) = parse_json(get(address, "/api/v1/deadletters", view));
    assert_eq!(page["items"], Value::Array(Vec::new()));
    for (path, code) in [
        ("/api/v1/deadletters:discard", 400),
        ("/api/v1/deadletters/up.7:replay", 404),
        ("/api/v1/deadletters/none.7:replay", 404),
    ] {
        assert_eq!(request(address, "POST", path, operate).0, code, "{path}");
    }
}

/// Large payloads shorten a page, and no entry is skipped.
#[tokio::test(flavor = "multi_thread")]
async fn dead_letter_page_is_limited_by_size() {
    let large = vec![b'x'; 3 << 20];
    let state = with_dead_letters([&large, &large, &large]).await;
    let server = AdminServer::start(&admin_config(Some("secret"), false), state).unwrap();
    let bearer = "authorization: Bearer secret\r\n";
    let page = |query: &str| {
        let path = format!("/api/v1/deadletters?limit=3{query}");
        let (_, page) = parse_json(get(server.address(), &path, bearer));
        let count = page["items"].as_array().unwrap().len();
        (count, page["cursor"].as_str().map(str::to_owned))
    };
    assert_eq!(page(""), (3, None));
    assert_eq!(page("&payload=1"), (2, Some("up.1".to_owned())));
    assert_eq!(page("&payload=1&cursor=up.1"), (1, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_grouped_by_reason_and_an_action_takes_one_group() {
    let state = with_dead_letters([b"a", b"\xff", b"longer text"]).await;
    let server = AdminServer::start(&admin_config(Some("secret"), false), state).unwrap();
    let bearer = "authorization: Bearer secret\r\n";
    let groups = || {
        let (_, page) = parse_json(get(server.address(), "/api/v1/deadletters:groups", bearer));
        page["items"].as_array().unwrap().clone()
    };
    let summary = |group: &Value| format!("{} {}", group["messages"], group["newest"]["id"]);
    let before = groups();
    assert_eq!(
        Vec::from_iter(before.iter().map(summary)),
        [r#"2 "up.2""#, r#"1 "up.1""#]
    );
    let id = before[0]["id"].as_str().unwrap();
    let misspelled = format!("/api/v1/deadletters:discard?route=up&groups={id}");
    assert_eq!(
        request(server.address(), "POST", &misspelled, bearer).0,
        400
    );
    let path = format!("/api/v1/deadletters:discard?route=up&group={id}");
    let (_, result) = parse_json(request(server.address(), "POST", &path, bearer));
    assert_eq!(result["messages"], 2);
    assert_eq!(groups(), before[1..]);
}

#[tokio::test(flavor = "multi_thread")]
async fn discard_leaves_the_dead_letters_after_the_newest_one_shown() {
    let state = with_dead_letters([b"a", b"b", b"c"]).await;
    let server = AdminServer::start(&admin_config(Some("secret"), false), state).unwrap();
    let bearer = "authorization: Bearer secret\r\n";
    let discard = |newest: &str| {
        let path = format!("/api/v1/deadletters:discard?route=up&up_to={newest}");
        parse_json(request(server.address(), "POST", &path, bearer))
    };
    assert_eq!(discard("down.2").0, 404);
    assert_eq!(discard("up.1").1["messages"], 2);
    assert_eq!(
        get(server.address(), "/api/v1/deadletters/up.2", bearer).0,
        200
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn export_masks_credentials_and_refuses_an_invalid_filter() {
    let state = with_dead_letters([b"a", b"b", b"c"]).await;
    state.routes()[0].engine().set_paused(true);
    let server = AdminServer::start(&admin_config(Some("secret"), false), state).unwrap();
    let bearer = "authorization: Bearer secret\r\n";
    for path in ["deadletters", "spools/up", "spools/up?topic=plant.a"] {
        let (_, body) = get(server.address(), &format!("/api/v1/{path}"), bearer);
        assert!(body.contains(r#"["Authorization","***"]"#), "{body}");
    }
    for filter in ["", "%23/a"] {
        for (method, action) in [("GET", ""), ("POST", ":discard")] {
            let path = format!("/api/v1/spools/up{action}?topic={filter}");
            assert_eq!(
                request(server.address(), method, &path, bearer).0,
                400,
                "{path}"
            );
        }
    }
}
