//! Tests for removing a dialed address (a *slot*) from an endpoint.

use super::*;
use crate::{Runtime, RuntimeConfig, Trust};

/// Counts the calls of a connection hook.
#[derive(Debug, Default)]
struct CountingHook {
    installed: AtomicUsize,
    uninstalled: AtomicUsize,
}

impl ConnectionHook for CountingHook {
    fn install<'a>(&'a self, _: &'a ServedConnection, _: &'a str) -> InstallFuture<'a> {
        self.installed.fetch_add(1, Ordering::Relaxed);
        Box::pin(std::future::ready(Ok(())))
    }

    fn uninstall(&self, _: &Connection, _: &str, live: bool) {
        assert!(live);
        self.uninstalled.fetch_add(1, Ordering::Relaxed);
    }

    fn sends_filters(&self) -> bool {
        false
    }
}

/// `disconnect` is called after the dial has succeeded but before the slot is live.
#[tokio::test]
async fn slot_removed_during_a_reconnect_stays_removed() {
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let _bus = listener.bind_inproc("a-forgotten-slot").unwrap();
    let counts = Arc::new(CountingHook::default());
    let hook = Arc::clone(&counts) as Arc<dyn ConnectionHook>;
    let dialer = Dialer::new(&runtime.guard.pool, Trust::by_address().into(), Some(hook));
    let url = "weida+inproc://a-forgotten-slot/x";
    dialer.connect(url).await.unwrap();
    let set = &dialer.0;
    let slot = Arc::clone(&set.slots.read()[0]);
    let lease = set.pool.lease(&slot.target, None).await.unwrap();
    set.install(&lease).await.unwrap();
    assert!(dialer.disconnect(url));
    assert!(!set.set_live(&slot, lease));
    assert!(slot.live().is_none());
    let counted =
        [&counts.installed, &counts.uninstalled].map(|count| count.load(Ordering::Relaxed));
    assert_eq!(counted, [2, 2]);
}
