//! Repeats a request for each shard of a cluster, and combines the results.
//!
//! With one shard, or with `--shard`, each of these methods amounts to a single request.

use serde_json::Value;

use super::admin_client::{AdminClient, as_array, report_problem, sanitize};
use super::http::Method;
use super::terminal;

/// The most requests at once, so that a shard without an owner does not delay the others.
const CONCURRENT_REQUESTS: usize = 16;

/// The states of a route, from the most to the least important for an operator.
const ROUTE_STATES: [&str; 6] = [
    "broken", "failing", "blocked", "retrying", "paused", "flowing",
];

/// A response or a problem document, or else the exit code of an error that has been printed.
type Reply<T> = Result<Result<T, Value>, u8>;

impl AdminClient {
    /// Fails if `--shard` is given to a `command` that always covers the whole cluster.
    pub(super) fn reject_shard(&self, command: &str) -> Result<(), u8> {
        match self.shard {
            Some(_) => Err(terminal::usage(format!(
                "`{command}` applies to all shards; remove `--shard`"
            ))),
            None => Ok(()),
        }
    }

    /// Returns the number of shards that a command covers.
    pub(super) fn covered_shards(&self) -> Result<usize, u8> {
        if self.shard.is_some() {
            return Ok(1);
        }
        let status = self.json(Method::Get, "/api/v1/status")?;
        Ok(as_array(&status["cluster"]["shards"]).len().max(1))
    }

    /// Calls `request` with a client for each of `count` shards.
    pub(super) fn ask_shards<T: Send>(
        &self,
        count: usize,
        request: impl Fn(&Self) -> T + Sync,
    ) -> Vec<(Self, T)> {
        let ask = |index| {
            let mut client = self.clone();
            client.shard = client.shard.or_else(|| (count > 1).then_some(index));
            let reply = request(&client);
            (client, reply)
        };
        let mut replies = Vec::new();
        for first in (0..count).step_by(CONCURRENT_REQUESTS) {
            std::thread::scope(|scope| {
                let indexes = (first..count).take(CONCURRENT_REQUESTS);
                let threads = Vec::from_iter(indexes.map(|index| scope.spawn(move || ask(index))));
                let joined = threads.into_iter().map(|thread| thread.join());
                replies.extend(joined.map(|reply| reply.expect("requests do not panic")));
            });
        }
        replies
    }

    /// Returns the responses of the shards that have the resource. Fails if none has it, or if a
    /// shard reports another problem.
    fn collect<T: Send>(
        &self,
        count: usize,
        request: impl Fn(&Self) -> Reply<T> + Sync,
    ) -> Result<Vec<(Self, T)>, u8> {
        let (mut found, mut problems) = (Vec::new(), Vec::new());
        for (client, reply) in self.ask_shards(count, request) {
            match reply? {
                Ok(response) => found.push((client, response)),
                Err(problem) if problems.contains(&problem) => {}
                Err(problem) => problems.push(problem),
            }
        }
        let is_failure = |problem: &Value| problem["code"] != "not_found";
        if !found.is_empty() || problems.iter().any(is_failure) {
            problems.retain(is_failure);
        }
        let Some(code) = problems.iter().map(report_problem).max() else {
            return Ok(found);
        };
        if !found.is_empty() {
            let shards = found.iter().filter_map(|(client, _)| client.shard);
            let shards = Vec::from_iter(shards.map(|index| index.to_string())).join(", ");
            terminal::note(format!(
                "the request succeeded in these shards, which `--shard` selects: {shards}"
            ));
        }
        Err(code)
    }

    /// Returns the sum of all shards' responses. See [`add`].
    pub(super) fn total(&self, method: Method<'_>, path: &str) -> Result<Value, u8> {
        let request = |client: &Self| client.try_json(method, path);
        let responses = self.collect(self.covered_shards()?, request)?.into_iter();
        let responses = responses.map(|(_, response)| response);
        Ok(responses.reduce(add).unwrap_or_default())
    }

    /// Returns the items of a paginated list of all shards. Each has the field `shard`, if there
    /// are several.
    pub(super) fn list_shards(&self, path: &str, filter: &str) -> Result<Vec<Value>, u8> {
        let request = |client: &Self| client.try_all_pages(path, filter);
        let mut all = Vec::new();
        for (client, mut items) in self.collect(self.covered_shards()?, request)? {
            for item in items.iter_mut().filter_map(Value::as_object_mut) {
                item.extend(client.shard.map(|index| ("shard".into(), index.into())));
            }
            all.append(&mut items);
        }
        Ok(all)
    }

    /// Returns a client for each shard that has the resource at `path`.
    pub(super) fn shards_with(&self, path: &str) -> Result<Vec<Self>, u8> {
        let count = self.covered_shards()?;
        if count == 1 {
            return Ok(vec![self.clone()]);
        }
        let found = self.collect(count, |client| client.try_json(Method::Get, path))?;
        Ok(found.into_iter().map(|(client, _)| client).collect())
    }

    /// Returns a client for the only shard that has the resource at `path`. Each shard numbers its
    /// own sessions and dead letters.
    pub(super) fn shard_with(&self, path: &str) -> Result<Self, u8> {
        match <[Self; 1]>::try_from(self.shards_with(path)?) {
            Ok([client]) => Ok(client),
            Err(_several) => Err(terminal::usage(
                "several shards use this number; select one with `--shard`",
            )),
        }
    }
}

/// Formats the shard of an item as a suffix, or returns an empty string if there is only one.
pub(super) fn suffix(item: &Value) -> String {
    let shard = item["shard"].as_u64();
    shard.map_or_else(String::new, |index| format!(" (shard {index})"))
}

/// Combines the routes of several shards that have the same name.
pub(super) fn add_routes(routes: Vec<Value>) -> Vec<Value> {
    let mut totals = Vec::<Value>::new();
    for route in routes {
        let is_same = |total: &&mut Value| total["name"] == route["name"];
        match totals.iter_mut().find(is_same) {
            Some(total) => *total = add(total.take(), route),
            None => totals.push(route),
        }
    }
    totals
}

/// Adds the counts of two shards' responses, and takes the longer of two durations. The other
/// fields come from the response with the more important `state`.
fn add(first: Value, second: Value) -> Value {
    let rank = |response: &Value| {
        let position = ROUTE_STATES
            .iter()
            .position(|state| response["state"] == *state);
        position.unwrap_or(ROUTE_STATES.len())
    };
    let (mut total, other) = match rank(&second) < rank(&first) {
        true => (second, first),
        false => (first, second),
    };
    let (Some(fields), Value::Object(other)) = (total.as_object_mut(), other) else {
        return total;
    };
    if let Some(shard) = fields.remove("shard")
        && let Some(reason) = fields.get_mut("reason").filter(|reason| reason.is_string())
    {
        *reason = format!("shard {shard}: {}", sanitize(reason)).into();
    }
    for (key, theirs) in other.into_iter().filter(|(key, _)| key != "shard") {
        let ours = fields.entry(&key).or_insert(Value::Null);
        let floats = ours.as_f64().zip(theirs.as_f64());
        *ours = match (ours.take(), theirs, floats) {
            // A route has matched nothing only if that is so on every shard.
            (ours, theirs, _) if key == "unmatched" => {
                let topics = |hint: &Value| as_array(&hint["similar_topics"]).len();
                let is_theirs = theirs.is_null() || !ours.is_null() && topics(&ours) == 0;
                if is_theirs { theirs } else { ours }
            }
            (Value::Null, theirs, _) if key != "reason" => theirs,
            (ours, theirs, _) if key == "dropped" => add(ours, theirs),
            (Value::Array(ours), Value::Array(theirs), _) if key == "copies_dropped" => {
                [ours, theirs].concat().into()
            }
            (.., Some((ours, theirs))) if key.ends_with("_seconds") => ours.max(theirs).into(),
            // Every shard reports the lag of the whole consumer group.
            (ours, theirs, _) if key == "lag" => ours.as_u64().max(theirs.as_u64()).into(),
            (ours, theirs, Some(floats)) => match ours.as_i64().zip(theirs.as_i64()) {
                Some((ours, theirs)) => ours.saturating_add(theirs).into(),
                None => (floats.0 + floats.1).into(),
            },
            (ours, ..) => ours,
        };
    }
    total
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use axum::extract::{Path, Query};
    use axum::http::StatusCode;
    use axum::routing::get;
    use axum::{Json, Router};
    use clap::Parser;
    use serde_json::json;
    use tokio::net::TcpListener;
    use tokio::task::{JoinSet, spawn_blocking};

    use super::*;
    use crate::cli::admin_client::AdminArgs;
    use crate::cli::{FAILED, GlobalArgs, USAGE};

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        global: GlobalArgs,
        #[command(flatten)]
        admin: AdminArgs,
    }

    /// Responds to a path with a letter for each shard: `y` if the shard has the resource, `n` if
    /// it does not, and `x` if it has no owner.
    async fn respond(
        Path(letters): Path<String>,
        Query(query): Query<HashMap<String, usize>>,
    ) -> (StatusCode, Json<Value>) {
        let (status, body) = match letters.as_bytes()[query["shard"]] {
            b'y' => (StatusCode::OK, json!({ "messages": 2, "items": [{}] })),
            b'n' => (StatusCode::NOT_FOUND, json!({ "code": "not_found" })),
            _ => (
                StatusCode::SERVICE_UNAVAILABLE,
                json!({ "code": "shard_unavailable" }),
            ),
        };
        (status, Json(body))
    }

    #[tokio::test]
    async fn command_covers_all_shards_or_fails() {
        let status = async || Json(json!({ "cluster": { "shards": [{}, {}, {}] } }));
        let router = Router::new()
            .route("/api/v1/status", get(status))
            .route("/{letters}", get(respond));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("--url=http://{}", listener.local_addr().unwrap());
        let mut server = JoinSet::new();
        server.spawn(axum::serve(listener, router).into_future());
        let commands = spawn_blocking(move || {
            let client = |extra: &[&str]| {
                let line = CommandLine::parse_from([&["gateway", &*url], extra].concat());
                AdminClient::new(&line.global, &line.admin).unwrap()
            };
            let (all, last) = (client(&[]), client(&["--shard=2"]));
            assert_eq!(all.total(Method::Get, "/yny").unwrap()["messages"], 4);
            assert_eq!(last.total(Method::Get, "/yxy").unwrap()["messages"], 2);
            let checked = [&all, &last].map(|client| client.reject_shard("bans"));
            assert_eq!(checked, [Ok(()), Err(USAGE)]);
            let items = vec![json!({ "shard": 0 }), json!({ "shard": 2 })];
            assert_eq!(all.list_shards("/yny", ""), Ok(items));
            for path in ["/yxy", "/nnn"] {
                assert_eq!(all.list_shards(path, ""), Err(FAILED));
            }
            let shard = |path| all.shard_with(path).map(|client| client.shard);
            assert_eq!(["/nyn", "/yyn"].map(shard), [Ok(Some(1)), Err(USAGE)]);
        });
        commands.await.unwrap();
    }

    #[test]
    fn route_has_the_counts_of_all_shards_and_the_worst_state() {
        let route = |shard: u64, state, reason: Option<&str>, cause: &str| {
            json!({
                "name": "up", "shard": shard, "state": state, "reason": reason,
                "definition": { "max_in_flight": 8 }, "received": 2, "dropped": { cause: 1 },
                "delivered_per_second": 0.5, "oldest_age_seconds": shard,
            })
        };
        let other = json!({ "name": "down", "shard": 0, "received": 1 });
        let routes = vec![
            route(0, "idle", None, "loop"),
            other.clone(),
            route(1, "retrying", Some("refused"), "queue_full"),
            route(2, "flowing", None, "loop"),
        ];
        let total = json!({
            "name": "up", "state": "retrying", "reason": "shard 1: refused",
            "definition": { "max_in_flight": 8 }, "received": 6,
            "dropped": { "loop": 2, "queue_full": 1 },
            "delivered_per_second": 1.5, "oldest_age_seconds": 2.0,
        });
        assert_eq!(add_routes(routes), [total, other]);
    }
}
