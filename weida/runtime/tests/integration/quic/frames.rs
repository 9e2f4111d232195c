//! Tests of the exact bytes that the runtime sends.

use weida::{TransferMeta, Trust};

use crate::common::raw::{HELLO, RawClient, RawServer};
use crate::common::{Server, client, raw, with_timeout};

#[tokio::test]
async fn request_and_reply_carry_no_optional_keys() {
    let raw_server = RawServer::start("/abcde");
    let runtime = client();
    let requester = runtime.requester(Trust::by_address());
    let (connected, connection) = tokio::join!(
        with_timeout(requester.connect(&raw_server.url)),
        raw_server.accept_with_hello()
    );
    connected.unwrap();
    for _ in 0..2 {
        let requesting = requester.request(b"?");
        let request_frame = async {
            let (_reply, mut request) = with_timeout(connection.accept_bi()).await.unwrap();
            with_timeout(request.read_to_end(1024)).await.unwrap()
        };
        let (_dropped, request) = tokio::join!(with_timeout(requesting), request_frame);
        assert_eq!(request, b"\x57\x01\x09\xA1\x00\x66/abcde?");
    }

    let server = Server::start().await;
    let replier = server.listener.replier("/x").unwrap();
    let raw = RawClient::handshake(server.binding.local_addr()).await;
    for _ in 0..2 {
        let request_frame = b"\x57\x01\x05\xA1\x00\x62/x";
        let (_request, mut reply) = raw::send_bi(&raw.connection, request_frame).await;
        let serve = async {
            let request = with_timeout(replier.accept()).await.unwrap();
            let mut reply = with_timeout(request.reply(TransferMeta::default()))
                .await
                .unwrap();
            reply.write_all(b"!").await.unwrap();
            reply.finish().unwrap();
        };
        let (reply, ()) = tokio::join!(with_timeout(reply.read_to_end(1024)), serve);
        assert_eq!(reply.unwrap(), b"\x57\x01\x01\xA0!");
    }
}

#[tokio::test]
async fn each_path_has_its_own_connection_and_the_same_hello() {
    let server = RawServer::start("/one");
    let runtime = client();
    let peer = runtime.peer(Trust::by_address());
    let other = server.url.replace("/one", "/two");
    let mut connections = Vec::new();
    for url in [&server.url, &other] {
        let hello = async {
            let connection = server.accept().await;
            let mut hello_stream = with_timeout(connection.accept_uni()).await.unwrap();
            let hello = with_timeout(hello_stream.read_to_end(1024)).await.unwrap();
            raw::send_uni(&connection, HELLO).await;
            (connection, hello)
        };
        let (connected, (connection, hello)) = tokio::join!(with_timeout(peer.connect(url)), hello);
        connected.unwrap();
        assert_eq!(hello, HELLO, "the same for every connection");
        connections.push(connection);
    }
    assert_eq!(peer.peer_count(), 2);
}
