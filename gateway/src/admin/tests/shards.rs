//! Tests of two gateways in a cluster with three shards, on a network within the process.

use std::io::{BufRead as _, BufReader};

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use weida_bridge::access::auth::{ClientInfo, Identity};
use weida_bridge::adapter::members::{GatewayPhase, GatewayView, ShardView};
use weida_bridge::cluster::{Channel, ShardDialer, ShardNetwork};
use weida_bridge::{BoxFuture, MemoryStore, Store};
use weida_cluster::ClusterStatus;

use super::operators::{send_request, token_file_with_three_roles};
use super::*;
use crate::config::{AuditDestination, AuditSettings};
use crate::telemetry::audit::AuditLog;

/// The owner of each shard.
const OWNERS: [Option<&str>; 3] = [Some("a"), Some("b"), None];

fn cluster_status(own_name: &str) -> ClusterStatus {
    let gateway = |(shard, name): (usize, &str)| GatewayView {
        name: name.to_owned(),
        address: None,
        is_self: name == own_name,
        state: GatewayPhase::Running,
        shards: vec![shard],
        ..GatewayView::default()
    };
    let shard = |(index, owner): (usize, Option<&str>)| ShardView {
        index,
        owner: owner.map(str::to_owned),
        is_local: owner == Some(own_name),
        standby: None,
        position: 7,
        ..ShardView::default()
    };
    ClusterStatus {
        has_joined: true,
        gateways: [(0, "a"), (1, "b")].map(gateway).into(),
        shards: OWNERS.into_iter().enumerate().map(shard).collect(),
        ..ClusterStatus::default()
    }
}

fn new_store() -> Arc<dyn Store> {
    Arc::new(MemoryStore::new(u64::MAX, u64::MAX))
}

struct Gateway {
    state: Arc<GatewayState>,
    status: watch::Sender<ClusterStatus>,
    server: AdminServer,
    network: Arc<ShardNetwork>,
    services: parking_lot::Mutex<Vec<AbortOnDropHandle<std::io::Result<()>>>>,
}

impl Gateway {
    fn start(name: &str, network: &Arc<ShardNetwork>) -> Self {
        let state = state();
        state.set_routes(Vec::new());
        let config = admin_config(Some(&token_file_with_three_roles()), false);
        let relay = Arc::new(crate::cluster::admin::Relay::new(Arc::clone(network)));
        let server = AdminServer::start_with(&config, Arc::clone(&state), Some(relay)).unwrap();
        let (status, receiver) = watch::channel(cluster_status(name));
        state.join_cluster("plant", name, receiver, Arc::clone(network));
        state.set_components(Vec::new());
        state.set_started();
        Self {
            state,
            status,
            server,
            network: Arc::clone(network),
            services: parking_lot::Mutex::default(),
        }
    }

    async fn add_shard(&self, index: usize, store: Arc<dyn Store>) {
        let shard = self.state.new_shard(index);
        self.state.add_shard(shard.clone(), store).await.unwrap();
        let route = RouteHandle::detached(config().routes[0].clone(), GatewayId([1; 8]), None);
        shard.set_routes(vec![route]);
        shard.set_components(Vec::new());
        let access = Arc::clone(self.server.access());
        let service = crate::cluster::admin::serve(index, &self.network, shard, access);
        self.services.lock().push(service);
    }

    fn call(&self, role: &str, method: &str, path: &str, body: &str) -> (u16, Value) {
        let stream = TcpStream::connect(self.server.address()).unwrap();
        // The owner of a shard must never see a caller that the client has made up.
        let forged =
            json!({ "role": "admin", "principal": "x", "origin": { "Local": { "uid": 0 } } });
        let headers = format!("authorization: Bearer {role}\r\nweida-caller: {forged}\r\n");
        let (code, _, json) = send_request(stream, method, path, &headers, body);
        (code, json)
    }

    fn get(&self, path: &str) -> (u16, Value) {
        self.call("view", "GET", path, "")
    }

    fn is_banned(&self, user: &str) -> bool {
        let security = self.state.bans().security();
        security.is_banned(Some(&Identity::user(user)), ClientInfo::default())
    }

    async fn wait_for_ban(&self, user: &str, is_banned: bool) {
        let changed = async {
            while self.is_banned(user) != is_banned {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(Duration::from_secs(10), changed).await.unwrap();
    }
}

/// Returns the owners of shards 0 and 1.
async fn two_gateways() -> (Gateway, Gateway) {
    let network = ShardNetwork::new(3);
    let [a, b] = ["a", "b"].map(|name| Gateway::start(name, &network));
    a.add_shard(0, new_store()).await;
    b.add_shard(1, new_store()).await;
    (a, b)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn any_gateway_passes_an_authorized_request_to_the_shard() {
    let ((a, b), folder) = (two_gateways().await, tempfile::tempdir().unwrap());
    let audit = AuditSettings {
        to: AuditDestination::File(folder.path().join("audit")),
        rotate_bytes: 1 << 20,
        keep: 1,
    };
    b.state.set_audit(AuditLog::open(&audit).unwrap());
    let pause = "/api/v1/routes/up:pause?shard=1";
    assert_eq!(a.call("view", "POST", pause, "").0, 403);
    assert_eq!(a.call("operate", "POST", pause, "").0, 200);
    for gateway in [&a, &b] {
        let paths = ["/api/v1/routes/up", "/api/v1/routes/up?shard=1"];
        let [default, selected] = paths.map(|path| gateway.get(path).1);
        assert_eq!([&default["shard"], &selected["shard"]], [0, 1]);
        assert!(default["state"] != "paused" && selected["state"] == "paused");
    }
    b.state.audit().close();
    let line = b.state.audit().tail(1).unwrap().0[0].to_string();
    for part in ["token 2 (operate)", "127.0.0.1", r#""shard":1"#] {
        assert!(line.contains(part), "{line}");
    }
    assert_eq!(a.get("/api/v1/routes?shard=3").0, 400);
    let (code, problem) = a.get("/api/v1/routes?shard=2");
    assert_eq!((code, &problem["code"]), (503, &json!("shard_unavailable")));
    let detail = problem["detail"].as_str().unwrap();
    assert!(detail.starts_with("shard 2 has no owner"), "{detail}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn request_waits_for_a_shard_that_is_starting() {
    let b = Arc::new(Gateway::start("b", &ShardNetwork::new(3)));
    let caller = Arc::clone(&b);
    let request = tokio::task::spawn_blocking(move || caller.get("/api/v1/routes/up?shard=1").0);
    sleep(Duration::from_millis(200)).await;
    b.add_shard(1, new_store()).await;
    assert_eq!(request.await.unwrap(), 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn tap_streams_through_another_gateway_until_the_shard_moves() {
    let (a, b) = two_gateways().await;
    let shard = Arc::downgrade(&b.state.shards()[0]);
    let mut stream = TcpStream::connect(a.server.address()).unwrap();
    let limit = Duration::from_secs(10);
    stream.set_read_timeout(Some(limit)).unwrap();
    let head = "GET /api/v1/routes/up/tap?shard=1 HTTP/1.0\r\nauthorization: Bearer operate";
    write!(stream, "{head}\r\n\r\n").unwrap();
    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    let mut lines = lines.filter_map(|line| serde_json::from_str::<Value>(&line).ok());
    assert!(lines.next().unwrap()["status"].is_object());
    b.state.remove_shard(1);
    assert_eq!(lines.last().unwrap()["end"]["reason"], "handover");
    let released = async {
        while shard.strong_count() > 0 {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(limit, released).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn streams_from_shards_leave_connections_for_other_requests() {
    let (a, _b) = two_gateways().await;
    let c = Gateway::start("c", &a.network);
    c.add_shard(2, new_store()).await;
    let open = |shard: usize| {
        let mut stream = TcpStream::connect(a.server.address()).unwrap();
        let limit = Duration::from_secs(10);
        stream.set_read_timeout(Some(limit)).unwrap();
        let head = format!("GET /api/v1/events?shard={shard} HTTP/1.0");
        write!(stream, "{head}\r\nauthorization: Bearer view\r\n\r\n").unwrap();
        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line).unwrap();
        line.contains(" 200 ").then_some(stream)
    };
    // The three owners would serve 16 each.
    let streams = Vec::from_iter((0..48).map_while(|number| open(number % 3)));
    assert_eq!(streams.len(), 32);
    assert_eq!(a.get("/api/v1/routes?shard=1").0, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn owner_that_stays_unreachable_raises_an_alarm() {
    #[derive(Debug)]
    struct CutOffFromShard1;

    impl ShardDialer for CutOffFromShard1 {
        fn dial<'a>(&'a self, _: usize, _: &'a str) -> BoxFuture<'a, Option<Channel>> {
            Box::pin(async { None })
        }

        fn is_unreachable(&self, shard: usize) -> bool {
            shard == 1
        }
    }

    let (network, start) = (ShardNetwork::new(3), Instant::now());
    network.set_dialer(Arc::new(CutOffFromShard1));
    let state = state();
    let status = watch::channel(cluster_status("a")).1;
    state.join_cluster("plant", "a", status, network);
    let unreachable_after = |seconds| {
        state.sample(start + Duration::from_secs(seconds));
        let alarms = state.monitor().alarms().into_iter();
        let alarms = alarms.filter(|alarm| alarm.code == "shard_unreachable");
        Vec::from_iter(alarms.map(|alarm| alarm.subject))
    };
    assert!(unreachable_after(0).is_empty() && unreachable_after(9).is_empty());
    assert_eq!(unreachable_after(10), ["shard 1"]);
    assert_eq!(state.readiness_checks()[0], ("cluster", None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn gateway_without_shards_is_ready_until_it_is_cut_off() {
    let ((a, b), start) = (two_gateways().await, Instant::now());
    b.state.remove_shard(1);
    let paths = ["/readyz", "/readyz?shard=0"];
    assert_eq!(paths.map(|path| a.get(path).0), [200, 200]);
    assert_eq!(paths.map(|path| b.get(path).0), [200, 503]);
    let sample = |seconds, problem: Option<&str>| {
        b.status.send_modify(|status| {
            status.problem = problem.map(str::to_owned);
            status.shards[1].is_local = problem == Some("another shard");
        });
        b.state.sample(start + Duration::from_secs(seconds));
        let alarms = b.state.monitor().alarms().into_iter();
        let codes = Vec::from_iter(alarms.map(|alarm| alarm.code));
        (b.get("/readyz").0, codes.join(" "))
    };
    // A leader election.
    assert_eq!(sample(0, Some("no leader")), (200, String::new()));
    assert_eq!(sample(6, Some("no leader")), (200, String::new()));
    assert_eq!(sample(10, None), (200, "shard_unowned".into()));
    assert_eq!(sample(11, Some("timeout")).0, 200);
    let alarm = "cluster_log_unavailable".into();
    assert_eq!(sample(21, Some("timeout")), (503, alarm));
    let reasons = json!(["the cluster log is unavailable: timeout"]);
    assert_eq!(b.get("/readyz").1["reasons"], reasons);
    for seconds in [22, 40] {
        assert_eq!(sample(seconds, Some("another shard")).0, 200);
    }
    b.status.send_modify(|status| status.has_joined = false);
    assert_eq!(b.get("/readyz").0, 503);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn gateway_is_not_ready_when_all_shards_are_lost() {
    let (a, _b) = two_gateways().await;
    for (shard, code) in [(0, 200), (1, 200), (2, 503)] {
        (a.status).send_modify(|status| {
            status.shards[shard].is_lost = true;
            status.shards[shard].problem = Some("its stream has lost records".into());
        });
        a.state.sample(Instant::now());
        assert_eq!(a.get("/readyz").0, code);
        let alarms = a.state.monitor().alarms();
        assert!(alarms.len() == shard + 1 && alarms[shard].code == "shard_lost");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn pause_without_a_shard_applies_to_all_and_fails_if_one_is_missing() {
    let (a, b) = two_gateways().await;
    assert_eq!(
        a.call("operate", "POST", "/api/v1/routes/up:resume", "").0,
        503
    );
    b.add_shard(2, new_store()).await;
    assert_eq!(
        a.call("operate", "POST", "/api/v1/routes/up:pause", "").0,
        200
    );
    for shard in 0..3 {
        let path = format!("/api/v1/routes/up?shard={shard}");
        assert_eq!(a.get(&path).1["state"], "paused");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn status_and_metrics_cover_the_local_shards() {
    let (_a, b) = two_gateways().await;
    b.add_shard(2, new_store()).await;
    for state in b.state.shards().iter().chain([&b.state]) {
        let listener = state.metrics().with_label("listener", "devices");
        listener.counter(&names::LISTENER_ACCEPTED).inc();
    }
    let (_, status) = b.get("/api/v1/status");
    let (routes, cluster) = (&status["routes"], &status["cluster"]);
    assert_eq!([&routes[0]["shard"], &routes[1]["shard"]], [1, 2]);
    assert_eq!([&cluster["role"], &cluster["active"]], ["active", "a"]);
    assert_eq!(cluster["gateways"][1]["shards"], json!([1]));
    assert_eq!(cluster["shards"][2]["owner"], Value::Null);
    assert_eq!(b.get("/api/v1/status?shard=0").1["routes"][0]["shard"], 0);

    let text = b.state.render_metrics().unwrap();
    for series in [
        r#"route_received_total{shard="1",route="up"} 0"#,
        r#"route_state{shard="2",route="up",state="paused"} 0"#,
        r#"listener_accepted_total{shard="2",listener="devices"} 1"#,
        r#"listener_accepted_total{listener="devices"} 1"#,
        r#"cluster_gateways{state="running"} 2"#,
        "cluster_shards_unowned 1",
        "cluster_log_available 1",
    ] {
        assert!(
            text.contains(&format!("\nweida_gateway_{series}")),
            "{series}"
        );
    }
    let mut types = Vec::from_iter(text.lines().filter(|line| line.starts_with("# TYPE")));
    types.sort_unstable();
    assert!(types.windows(2).all(|pair| pair[0] != pair[1]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn bans_reach_every_gateway_also_without_an_owner_of_shard_0() {
    let network = ShardNetwork::new(3);
    let [a, b] = ["a", "b"].map(|name| Gateway::start(name, &network));
    let stores = [new_store(), new_store()];
    a.add_shard(0, Arc::clone(&stores[0])).await;
    b.add_shard(1, Arc::clone(&stores[1])).await;
    // These are more than one announcement holds.
    for number in 0..100 {
        let clients = format!("user:{number}").parse().unwrap();
        a.state.bans().add(clients, None, None).await.unwrap();
    }
    // The tasks stand in for the members log.
    let mut tasks = tokio::task::JoinSet::new();
    for (index, from, to) in [(0, &a, &b), (1, &b, &a)] {
        let (sender, mut notes) = watch::channel(Value::Null);
        let (state, status) = (Arc::clone(&from.state), from.status.subscribe());
        tasks.spawn(crate::cluster::notes::exchange(
            state,
            "log".into(),
            status,
            sender,
        ));
        let status = to.status.clone();
        tasks.spawn(async move {
            loop {
                notes.changed().await.unwrap();
                let notes = notes.borrow().clone();
                status.send_if_modified(|status| {
                    std::mem::replace(&mut status.gateways[index].notes, notes.clone()) != notes
                });
            }
        });
    }
    for number in 0..100 {
        b.wait_for_ban(&number.to_string(), true).await;
    }
    let ban = r#"{"clients": "user:eve"}"#;
    assert_eq!(b.call("operate", "POST", "/api/v1/bans", ban).0, 200);
    assert!(a.is_banned("eve") && b.is_banned("eve"));

    a.state.remove_shard(0);
    (b.status).send_modify(|status| status.shards[0].owner = None);
    let path = "/api/v1/bans?clients=user:eve";
    assert_eq!(b.call("operate", "DELETE", path, "").0, 200);
    assert!(!a.is_banned("eve"));
    // The store of shard 0 still has the ban.
    let late = Gateway::start("c", &network);
    late.add_shard(0, Arc::clone(&stores[0])).await;
    assert!(late.is_banned("eve"));
    late.add_shard(1, Arc::clone(&stores[1])).await;
    assert!(!late.is_banned("eve") && late.is_banned("0"));

    // A gateway without a shard needs the confirmation of an owner.
    let ban = async |user: &str| a.state.bans().add(user.parse().unwrap(), None, None).await;
    ban("user:confirmed").await.unwrap();
    b.state.remove_shard(1);
    (a.status).send_modify(|status| status.gateways[1].shards.clear());
    let error = ban("user:unconfirmed").await.unwrap_err();
    assert!(error.to_string().contains("not saved yet"), "{error}");
    assert!(a.is_banned("unconfirmed"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn owner_checks_the_role_again() {
    let (a, _b) = two_gateways().await;
    for (role, expected) in [("view", b"HTTP/1.1 403"), ("operate", b"HTTP/1.1 200")] {
        let caller = json!({ "role": role, "principal": "x", "origin": { "Local": { "uid": 0 } } });
        let request =
            format!("POST /api/v1/routes/up:pause HTTP/1.1\r\nweida-caller: {caller}\r\n\r\n");
        let mut channel = a.network.connect(1, "admin").await;
        channel.write_all(request.as_bytes()).await.unwrap();
        let mut status = [0; 12];
        channel.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn disconnect_reaches_every_gateway() {
    let (a, b) = two_gateways().await;
    let _connections = [&a, &b].map(|gateway| {
        let (security, eve) = (gateway.state.bans().security(), Identity::user("eve"));
        let registration = security.register(&eve, ClientInfo::default(), |_| {});
        registration.unwrap()
    });
    let path = "/api/v1/sessions:disconnect?clients=user:eve";
    assert_eq!(a.call("operate", "POST", path, "").1["disconnected"], 2);
}

#[test]
fn standby_of_one_shard_is_not_ready() {
    let (state, (status, receiver)) = (state(), watch::channel(cluster_status("c")));
    state.join_cluster("plant", "c", receiver, ShardNetwork::new(1));
    open_components(&state.new_shard(0));
    state.set_started();
    assert!(!state.is_ready());
    status.send_modify(|status| status.shards[0].is_local = true);
    assert!(state.is_ready());
    let text = state.render_metrics().unwrap();
    assert!(text.contains(r#"route_received_total{route="up"}"#));
}
