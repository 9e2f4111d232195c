//! Tests of the stored format of the MQTT tables.

mod props;
mod vectors;

use weida_bridge::SessionKey;
use weida_mqtt::broker::store::keys::StoredKey;

fn session() -> StoredKey {
    let ann = weida_bridge::Principal::user("ann");
    StoredKey::of(&SessionKey::new("fleet", ann, "sensor-7"))
}
