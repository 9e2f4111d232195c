use weida_engine::access::account::Accounts;

use super::*;

const MIB: usize = 1 << 20;
const FREE: usize = 80 * MIB;

struct Gateway {
    accounts: Arc<Accounts>,
    logins: Arc<PeerLogins>,
}

impl Gateway {
    fn new() -> Self {
        let accounts = Arc::<Accounts>::default();
        accounts.set_free_memory(FREE);
        Self {
            accounts,
            logins: Arc::default(),
        }
    }

    fn connect(&self, login: &Principal, key: usize) -> Option<ConnectionMemory> {
        let key = Fingerprint::of_spki(&key.to_be_bytes());
        let account = self.accounts.get(login);
        self.logins
            .connect(account, Some(key), &Pressure::default())
    }

    fn stranger(&self, key: usize) -> Option<ConnectionMemory> {
        self.connect(&unnamed_keys(), key)
    }

    fn site(&self, key: usize) -> ConnectionMemory {
        let login = Principal::key("peer", &key.to_string());
        self.connect(&login, key).unwrap()
    }
}

/// Takes all the credit that a connection can get, and returns it.
fn take_credit(connection: &ConnectionMemory) -> usize {
    let mut credit = 0;
    while let room @ 1024.. = connection.credit_room() {
        credit += room / 2;
        connection.set_credit(credit);
    }
    credit
}

#[test]
fn windows_of_any_number_of_keys_leave_most_of_the_free_memory() {
    let gateway = Gateway::new();
    let strangers = Vec::from_iter((0..50).map(|key| gateway.stranger(key).unwrap()));
    let credits = Vec::from_iter(strangers.iter().map(take_credit));
    assert!(credits[0] > 12 * MIB && credits[1] > 2 * MIB, "{credits:?}");
    let sites = Vec::from_iter((50..100).map(|key| gateway.site(key)));
    let site_credits = Vec::from_iter(sites.iter().map(take_credit));
    assert!(site_credits[0] > 2 * MIB, "{site_credits:?}");
    assert!(credits.iter().chain(&site_credits).sum::<usize>() < FREE / 3);

    let device = gateway.accounts.get(&Principal::user("device"));
    gateway.accounts.set_free_memory(FREE);
    assert!((FREE / 2..FREE * 3 / 4).contains(&device.memory_room(Priority::Normal)));
    drop((strangers, sites));
    assert!(gateway.logins.by_principal.lock().is_empty());
    assert!(device.memory_room(Priority::Normal) >= FREE);
}

#[test]
fn key_that_holds_most_gives_way_and_equal_ones_do_not() {
    let gateway = Gateway::new();
    let fleet = Vec::from_iter((0..).map_while(|key| gateway.stranger(key)));
    assert!((700..1000).contains(&fleet.len()), "{}", fleet.len());
    assert!(fleet.iter().all(|peer| !peer.evicted().is_cancelled()));
    drop(gateway.site(5000));
    drop(fleet);

    let honest = gateway.stranger(1).unwrap();
    let thief = Vec::from_iter(std::iter::from_fn(|| gateway.stranger(0)));
    assert!(gateway.stranger(2).is_some());
    let evicted = thief.iter().filter(|peer| peer.evicted().is_cancelled());
    assert_eq!(evicted.count(), 1);
    assert!(!honest.evicted().is_cancelled());
}

#[test]
fn broadcast_is_charged_once_and_a_stalled_subscriber_gives_way() {
    let gateway = Gateway::new();
    let account = gateway.accounts.get(&unnamed_keys());
    let fleet = Vec::from_iter((0..200).map(|key| gateway.stranger(key).unwrap()));
    let idle = account.memory();
    let firmware = MessageSize::new(MIB, 100);
    let queue = |peer: &ConnectionMemory| peer.try_queue(0, &firmware).unwrap();
    let copies = Vec::from_iter(fleet.iter().map(queue));
    assert!((MIB..2 * MIB).contains(&(account.memory() - idle)));
    fleet.iter().for_each(|peer| peer.dequeue(firmware.bytes()));
    drop(copies);
    assert_eq!(account.memory(), idle);

    let stall = || fleet[0].try_queue(MIB, &MessageSize::new(MIB, 100));
    let _stalled = Vec::from_iter(std::iter::from_fn(stall));
    assert!(!fleet[0].evicted().is_cancelled());
    assert!(fleet[1].has_queue_room(0, 100));
    *fleet[0].login.last_eviction.lock() = None;
    assert!(!fleet[1].has_queue_room(MIB, MIB));
    assert!(fleet[0].evicted().is_cancelled());
}

#[test]
fn connection_that_pins_more_than_its_login_can_afford_is_closed() {
    let gateway = Gateway::new();
    let [honest, thief] = [0, 1].map(|key| gateway.stranger(key).unwrap());
    thief.set_overhead(FREE / 4);
    assert!(!thief.evicted().is_cancelled());
    thief.set_overhead(2 * FREE);
    honest.set_overhead(ESSENTIAL_BYTES);
    assert!(thief.evicted().is_cancelled() && !honest.evicted().is_cancelled());
}

#[test]
fn uploads_of_a_fleet_fit_the_free_memory_and_one_always_passes() {
    let gateway = Gateway::new();
    let sites = Vec::from_iter((0..200).map(|key| gateway.site(key)));
    let mut uploads = Vec::from_iter(sites.iter().map(PeerMemory::upload));
    let mut admitted = 0;
    while uploads[admitted].try_resize(MIB) {
        admitted += 1;
        gateway.accounts.set_free_memory(FREE);
    }
    assert!((FREE / 2..FREE).contains(&(admitted * MIB)), "{admitted}");

    let [mut earlier, mut first, mut later] = [(); 3].map(|()| sites[199].upload());
    assert!(first.try_resize_in_turn(MIB) && first.try_resize_in_turn(2 * MIB));
    assert!(earlier.try_resize_in_turn(MIB) && !later.try_resize_in_turn(MIB));
    assert!(!uploads[198].try_resize_in_turn(MIB));
    drop(first);
    assert!(uploads[198].try_resize_in_turn(MIB));
    drop((uploads, earlier, later));
    assert_eq!(gateway.logins.uploads.load(Relaxed), 0);
    assert!(!gateway.logins.is_turn_taken.load(Relaxed));
}
