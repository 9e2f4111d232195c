//! Tests of the turns of large messages.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::Principal;
use crate::access::account::Accounts;

const KIB: usize = 1 << 10;
const LIMIT: usize = 1024 * KIB;

fn accounts() -> Arc<Accounts> {
    let accounts = Arc::<Accounts>::default();
    accounts.set_max_upload_bytes(LIMIT);
    accounts
}

fn upload(accounts: &Arc<Accounts>, login: &str, host: u8, bytes: usize) -> Upload {
    let account = accounts.get(&Principal::user(login));
    Upload::new(&account, [192, 0, 2, host].into(), bytes)
}

fn has_turn(upload: &mut Upload) -> bool {
    let cx = Context::from_waker(Waker::noop());
    upload.poll_turn(&cx).is_ready()
}

fn count_turns(uploads: &mut [Upload]) -> usize {
    uploads.iter_mut().map(has_turn).filter(|has| *has).count()
}

#[test]
fn every_message_gets_a_turn_within_the_limit() {
    for seed in 0..50 {
        let mut rng = StdRng::seed_from_u64(seed);
        let accounts = accounts();
        let logins = rng.random_range(1..40);
        let mut open = Vec::new();
        let mut arrivals = 300;
        while arrivals > 0 || !open.is_empty() {
            if arrivals > 0 && rng.random_bool(0.7) {
                arrivals -= 1;
                let login = rng.random_range(0..logins).to_string();
                let bytes = (16 * KIB) << rng.random_range(0..8);
                open.push(upload(&accounts, &login, rng.random_range(0..4), bytes));
            }
            let reading = Vec::from_iter((0..open.len()).filter(|at| has_turn(&mut open[*at])));
            assert_eq!(reading.is_empty(), open.is_empty(), "seed {seed}");
            let sizes = reading.iter().map(|at| open[*at].bytes());
            let (outsize, regular): (Vec<_>, Vec<_>) = sizes.partition(|bytes| *bytes > LIMIT / 8);
            assert!(outsize.len() <= 1, "seed {seed}");
            assert!(regular.iter().sum::<usize>() <= LIMIT, "seed {seed}");
            if open.is_empty() {
                continue;
            }
            if rng.random_bool(0.05) {
                // A client leaves, whether it has its turn or not.
                drop(open.swap_remove(rng.random_range(0..open.len())));
            } else if rng.random_bool(0.3) {
                drop(open.swap_remove(reading[rng.random_range(0..reading.len())]));
            }
        }
        let uploads = accounts.uploads.lock();
        for lane in [&uploads.regular, &uploads.outsize] {
            assert!(lane.reserved == 0 && lane.logins.is_empty() && lane.order.is_empty());
        }
    }
}

#[test]
fn one_login_leaves_a_quarter_to_the_others() {
    let accounts = accounts();
    let mut thief = Vec::from_iter((0..100).map(|_| upload(&accounts, "thief", 1, 64 * KIB)));
    assert_eq!(count_turns(&mut thief), 12);
    assert!(has_turn(&mut upload(&accounts, "camera", 2, LIMIT / 8)));
    assert!(has_turn(&mut upload(&accounts, "camera", 2, 4 * LIMIT)));
}

#[test]
fn another_address_of_a_login_does_not_wait_behind_a_crowd() {
    let accounts = accounts();
    let mut crowd = Vec::from_iter((0..100).map(|_| upload(&accounts, "fleet", 1, 64 * KIB)));
    let mut camera = upload(&accounts, "fleet", 2, 64 * KIB);
    assert!(!has_turn(&mut camera));
    crowd.drain(..2);
    assert!(has_turn(&mut camera));
}

#[test]
fn turns_follow_the_free_memory_down_to_one_message() {
    let accounts = accounts();
    accounts.set_free_memory(0);
    let logins = ["a", "b", "c", "d", "e", "f"];
    let mut uploads = logins.map(|login| upload(&accounts, login, 1, 100 * KIB));
    assert_eq!(count_turns(&mut uploads), 1);
    accounts.set_free_memory(800 * KIB);
    assert_eq!(count_turns(&mut uploads), 4);
}

#[tokio::test(start_paused = true)]
async fn minimum_rate_counts_neither_the_wait_nor_a_pause() {
    let accounts = accounts();
    let mut first = upload(&accounts, "a", 1, LIMIT);
    let mut second = upload(&accounts, "b", 2, LIMIT);
    assert!(has_turn(&mut first) && !has_turn(&mut second));
    let send = async |upload: &mut Upload, bytes_per_second| {
        for _ in 0..60 {
            tokio::time::advance(Duration::from_secs(1)).await;
            upload.record_progress(bytes_per_second, Instant::now());
        }
        upload.is_too_slow(Instant::now())
    };
    assert!(!send(&mut first, 2000).await);
    assert!(send(&mut first, 1000).await && first.is_wanted());
    first.record_pause(Instant::now());
    assert!(!first.is_too_slow(Instant::now()));
    drop(first);
    assert!(has_turn(&mut second));
    assert!(!second.is_too_slow(Instant::now()) && !second.is_wanted());
}
