//! Client certificates that expire by the system clock.

#[expect(dead_code, reason = "the first tier uses the rest")]
#[path = "../../../src/server/tests/fixture.rs"]
mod fixture;

use std::io;
use std::time::Duration;

use tokio::time::timeout;
use weida_net::{CertificateRejected, ServerTls, TlsClient};

use self::fixture::{Fixture, SERIAL};

#[tokio::test]
async fn expired_certificate_ends_its_connection_and_cannot_resume() {
    let fixture = Fixture::new();
    let connector = fixture.client(SERIAL, Duration::from_secs(2));
    fixture.connect(&connector).await.unwrap();
    let (client, is_resumed) = fixture.connect(&connector).await.unwrap();
    assert!(is_resumed);
    let rejected = timeout(Duration::from_secs(20), client.rejected()).await;
    assert_eq!(rejected, Ok(CertificateRejected::Expired));
    let error = fixture.connect(&connector).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::PermissionDenied, "{error}");
}
