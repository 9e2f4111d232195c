//! Tests of the stored format of the MQTT tables.

mod props;
mod vectors;

use weida_engine::SessionKey;
use weida_mqtt::broker::store::keys::StoredKey;

fn session() -> StoredKey {
    let ann = weida_engine::Principal::user("ann");
    StoredKey::of(&SessionKey::new("fleet", ann, "sensor-7"))
}
