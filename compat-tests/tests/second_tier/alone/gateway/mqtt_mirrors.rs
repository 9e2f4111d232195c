//! Retained messages are restored across restarts, each of which waits for a link to reconnect.

use weida_testkit::gateway::base_config;
use weida_testkit::{Gateway, TIMEOUT, free_port};

use crate::common::mqtt_mirrors::{
    ALL_OF_LISTENER, LISTENER, PULL, WEIDA, converge, retain, route,
};

#[tokio::test(flavor = "multi_thread")]
async fn listeners_of_two_gateways_restore_each_other_in_turn() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut urls = Vec::new();
    let mut listeners = Vec::new();
    for folder in &folders {
        let listener = WEIDA.replace(":0'", &format!(":{}'", free_port()));
        let gateway = Gateway::run_in(folder.path().to_owned(), &base_config(&listener)).await;
        urls.push(format!("weida = '{}/in'", gateway.weida));
        listeners.push(listener);
    }
    let start = async |side: usize| {
        let tables = format!("[store]\nengine = 'memory'\n{}", listeners[side])
            + &route("in", PULL, LISTENER)
            + &route("out", ALL_OF_LISTENER, &urls[1 - side]);
        Gateway::run_in(folders[side].path().to_owned(), &base_config(&tables)).await
    };
    let mut gateways = [start(0).await, start(1).await];
    retain(gateways[0].mqtt_port, "a", "1").await;
    retain(gateways[1].mqtt_port, "b", "1").await;
    for side in [0, 1, 0] {
        gateways[side].process.stop(TIMEOUT).await.unwrap();
        gateways[side] = start(side).await;
        converge(gateways[side].mqtt_port, &[("a", "1"), ("b", "1")]).await;
    }
}
