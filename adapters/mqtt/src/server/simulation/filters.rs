//! The delay of a SUBACK when several faults coincide.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::clients::{Connection, connect, subscribe};
use super::id_on;
use super::world::{Cluster, Fault, World};
use crate::codec::{Packet, PacketId};

#[tokio::test(start_paused = true)]
async fn suback_takes_less_than_2_s_if_the_filter_log_is_lost_during_a_read_and_a_partition() {
    let world = World::new(0, None);
    let _cluster = Box::pin(Cluster::start(&world, true)).await;
    let connect = connect(&id_on(1, "reader"), true);
    let mut reader = Connection::open(&world, 1, &connect).await.unwrap();
    world.state().fault = Some((Fault::Partition, 0));
    let mut longest = Duration::ZERO;
    for millis in 0..40 {
        sleep(Duration::from_secs(1)).await;
        let request = |id| subscribe(PacketId::new(id).unwrap(), &format!("{millis}/{id}"));
        // The first filter starts a read, and the second one waits for its end.
        reader.send(&request(1)).await;
        sleep(Duration::from_millis(millis)).await;
        world.log.wipe();
        let started = Instant::now();
        reader.send(&request(2)).await;
        for _ in 0..2 {
            assert!(matches!(reader.next().await, Some(Packet::Suback(_))));
        }
        longest = longest.max(started.elapsed());
    }
    assert!(longest < Duration::from_secs(2), "{longest:?}");
    // The partition alone causes 1.1 s.
    assert!(longest > Duration::from_millis(1500), "no read was hit");
}
