//! A gateway that was built without the feature `cluster`.

use crate::common::running::{BlockingGateway, MQTT};

#[test]
fn cluster_table_is_refused_with_the_name_of_the_feature() {
    let gateway = BlockingGateway::new(&format!("{MQTT}[cluster]\nbroker = 'nats'"));
    let output = gateway.command("check").output().unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success());
    assert!(errors.contains("with the feature `cluster`"), "{errors}");
}
