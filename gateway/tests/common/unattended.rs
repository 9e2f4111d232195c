//! A TLS listener with its certificate, and the exit codes of commands.

use weida_testkit::TestCa;

use crate::common::running::BlockingGateway;

pub(crate) const TLS: &str = "[[listener]]\nname = 'secure'\nprotocol = 'mqtt'\nbind = '127.0.0.1:0'\n\
                   auth = ['anonymous']\nmqtt.group = 'secure'\n\
                   tls = { cert_file = 'tls.crt', key_file = 'tls.key' }\n";

pub(crate) fn write_certificate(gateway: &BlockingGateway, is_expired: bool) {
    let ca = TestCa::new().unwrap();
    let certificate = if is_expired {
        ca.expired_server("localhost").unwrap()
    } else {
        ca.server(&["localhost"]).unwrap()
    };
    gateway.write("tls.crt", &certificate.cert_pem);
    gateway.write("tls.key", &certificate.key_pem);
}

pub(crate) fn exit_code(gateway: &BlockingGateway, arguments: &str) -> Option<i32> {
    gateway.command(arguments).output().unwrap().status.code()
}
