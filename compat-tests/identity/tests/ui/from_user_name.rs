//! An MQTT user name is not authenticated. A successful login makes it a principal.

use weida_core::PeerIdentity;
use weida_mqtt::codec::UserName;

fn forge(claim: UserName) -> PeerIdentity {
    claim.into()
}

fn main() {}
