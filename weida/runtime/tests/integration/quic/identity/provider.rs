//! Tests that the runtime uses its own rustls crypto provider and never the process-wide default.

use rustls::crypto::CryptoProvider;
use weida::{Runtime, TransferMeta, Trust};

use crate::common::{Server, test_config, with_timeout};

/// Performs one request between two runtimes.
async fn request_once() {
    let server = Server::start().await;
    let replier = server.listener.replier("/x").unwrap();
    let client = Runtime::new(test_config()).unwrap();
    let requester = client.requester(Trust::by_address());
    with_timeout(requester.connect(&server.url("/x")))
        .await
        .unwrap();
    let serve = async {
        let request = with_timeout(replier.accept()).await.unwrap();
        let reply = with_timeout(request.reply(TransferMeta::default()))
            .await
            .unwrap();
        reply.finish().unwrap();
    };
    let (reply, ()) = tokio::join!(with_timeout(requester.request(b"hello")), serve);
    assert_eq!(reply.unwrap().collect(16).await.unwrap(), b"");
}

#[tokio::test]
async fn default_crypto_provider_is_neither_used_nor_installed() {
    if !weida_testkit::in_own_process() {
        return;
    }
    request_once().await;
    assert!(
        CryptoProvider::get_default().is_none(),
        "the library installed a default provider"
    );
    let unusable = CryptoProvider {
        cipher_suites: Vec::new(),
        kx_groups: Vec::new(),
        ..weida_testkit::crypto_provider()
    };
    unusable.install_default().unwrap();
    let default =
        rustls::ClientConfig::builder_with_provider(CryptoProvider::get_default().unwrap().clone());
    assert!(
        default.with_safe_default_protocol_versions().is_err(),
        "the installed default is unusable"
    );
    request_once().await;
}
