//! Tests with an imitation of the message locks of Azure Service Bus, after Microsoft's
//! documentation.

use tokio::time::timeout;
use weida_engine::{MemoryRouteTable, Outcome, Pattern};
use weida_testkit::SteppedClock;

use crate::nodes::broker::{LOCK, locked_message, message};
use crate::nodes::harness::{Harness, source};

#[tokio::test]
async fn first_message_decides_whether_the_full_credit_is_granted() {
    let _clock = SteppedClock::start();
    for (is_locked, credit) in [(true, 0), (false, 127)] {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress("in", Outcome::Receipt);
        probe.hold();
        let (_harness, mut peer, link) =
            Harness::attach_source(route_table, source(Pattern::Push)).await;
        peer.event().await;
        assert_eq!(peer.machine.credit(link), 1);
        let first = if is_locked {
            locked_message()
        } else {
            message("a", "1")
        };
        peer.send(link, &first).await;
        let headers = probe.next().await.headers;
        assert!(!headers.iter().any(|(name, _)| name.contains("locked")));
        if is_locked {
            assert!(timeout(LOCK / 15, peer.event()).await.is_err());
        } else {
            drop(peer.event().await);
        }
        assert_eq!(peer.machine.credit(link), credit);
    }
}
