mod fixture;
mod memory;

use std::fs;

use rcgen::{CertificateRevocationListParams, KeyIdMethod, RevokedCertParams, date_time_ymd};
use tokio::time::timeout;

use self::fixture::{Fixture, SERIAL, new_ca};
use super::*;

const YEAR: Duration = Duration::from_hours(365 * 24);

#[tokio::test(start_paused = true)]
async fn reload_rejects_only_the_clients_that_it_no_longer_trusts() {
    let mut fixture = Fixture::new();
    let thief = fixture.client(SERIAL, YEAR);
    let other = fixture.client(8, YEAR);
    let (stolen, _) = fixture.connect(&thief).await.unwrap();
    let (bystander, _) = fixture.connect(&other).await.unwrap();
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(2090, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: SERIAL.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let path = fixture.folder.path().join("ca.crl");
    fs::write(&path, list.signed_by(&fixture.ca).unwrap().pem().unwrap()).unwrap();
    fixture.config.client_crl_file = Some(path.into());
    let wait = CLOCK_CHECK_INTERVAL / 2;
    let (rejected, ()) = tokio::join!(timeout(wait, stolen.rejected()), async { fixture.reload() });
    assert_eq!(rejected, Ok(CertificateRejected::Revoked));
    assert!(fixture.connect(&thief).await.is_err());
    assert!(timeout(wait * 10, bystander.rejected()).await.is_err());

    fs::write(fixture.folder.path().join("ca.crt"), new_ca().pem()).unwrap();
    // The list of the old CA would make the new files unusable.
    fixture.config.client_crl_file = None;
    fixture.reload();
    let rejected = timeout(wait, bystander.rejected()).await;
    assert_eq!(rejected, Ok(CertificateRejected::Untrusted));
}
