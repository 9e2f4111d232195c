//! Tests of the admin API over TLS, where a client certificate replaces the token.

use std::path::Path;

use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use weida_engine::config::ServerTlsConfig;
use weida_testkit::{TestCa, TestCert};

use super::*;

/// Sends a request over TLS and returns the status and body.
fn tls_request(
    address: SocketAddr,
    authority: &TestCa,
    identity: Option<&TestCert>,
    request: &str,
) -> io::Result<(u16, String)> {
    tls_request_with_headers(address, authority, identity, request, "")
}

/// Like [`tls_request`], with extra headers.
fn tls_request_with_headers(
    address: SocketAddr,
    authority: &TestCa,
    identity: Option<&TestCert>,
    request: &str,
    headers: &str,
) -> io::Result<(u16, String)> {
    let mut roots = RootCertStore::empty();
    let authority = CertificateDer::from(authority.der().to_vec());
    roots.add(authority).unwrap();
    let provider = Arc::new(weida_testkit::crypto_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = match identity {
        None => config.with_no_client_auth(),
        Some(identity) => {
            let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(identity.key_der.clone()));
            let chain = vec![CertificateDer::from(identity.cert_der.clone())];
            config.with_client_auth_cert(chain, key).unwrap()
        }
    };
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let session = ClientConnection::new(Arc::new(config), name).unwrap();
    let stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut stream = StreamOwned::new(session, stream);
    let (line, body) = request.split_once('\n').unwrap_or((request, ""));
    let length = body.len();
    write!(
        stream,
        "{line} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-type: application/json\r\n\
         content-length: {length}\r\n{headers}\r\n{body}"
    )?;
    let mut response = Vec::new();
    // The response is complete even if the server closes without `close_notify`.
    let read = stream.read_to_end(&mut response);
    let response = String::from_utf8(response).unwrap();
    let Some(code) = response.split(' ').nth(1) else {
        let eof = || io::ErrorKind::UnexpectedEof.into();
        return Err(read.err().unwrap_or_else(eof));
    };
    let (_, body) = response.split_once("\r\n\r\n").unwrap();
    Ok((code.parse().unwrap(), body.to_owned()))
}

fn server_tls_config(folder: &Path, server: &TestCert, clients: &TestCa) -> ServerTlsConfig {
    let (cert_file, key_file) = server.write_to(folder, "server").unwrap();
    ServerTlsConfig {
        cert_file: cert_file.into(),
        key_file: key_file.into(),
        client_ca_file: Some(clients.write_to(folder).unwrap().into()),
        client_crl_file: None,
        client_auth: None,
    }
}

#[test]
fn client_certificate_replaces_the_token() {
    let folder = tempfile::tempdir().unwrap();
    let servers = TestCa::new().unwrap();
    let clients = TestCa::new().unwrap();
    let untrusted = TestCa::new().unwrap();
    let server = servers.server(&["127.0.0.1"]).unwrap();
    let config = config::AdminConfig {
        tls: Some(server_tls_config(folder.path(), &server, &clients)),
        client_role: Role::Operate,
        ..admin_config(None, false)
    };
    let state = state();
    let admin_server = AdminServer::start(&config, Arc::clone(&state)).unwrap();
    let address = admin_server.address();
    let send = |identity: Option<&TestCert>, request: &str| {
        tls_request(address, &servers, identity, request)
    };
    let ann = clients.client("ann").unwrap();
    let eve = untrusted.client("ann").unwrap();
    // Only the probes are available without a certificate.
    assert_eq!(send(None, "GET /livez").unwrap().0, 200);
    assert_eq!(send(None, "GET /api/v1/status").unwrap().0, 401);
    assert_eq!(send(Some(&ann), "GET /api/v1/status").unwrap().0, 200);
    let (code, body) = send(Some(&ann), "POST /api/v1/routes/up:pause").unwrap();
    assert_eq!(code, 200, "{body}");
    // A browser sends the certificate for any site, so only same-origin requests may change state.
    for (headers, expected) in [
        ("origin: https://x\r\nsec-fetch-site: same-origin\r\n", 200),
        ("origin: https://evil.example\r\n", 403),
        ("sec-fetch-site: cross-site\r\n", 403),
        ("origin: null\r\n", 403),
    ] {
        let resume = "POST /api/v1/routes/up:resume";
        let response = tls_request_with_headers(address, &servers, Some(&ann), resume, headers);
        assert_eq!(response.unwrap().0, expected, "{headers}");
    }
    // A certificate has a role, like a token.
    let (code, body) = send(Some(&ann), "POST /api/v1/drain\n{}").unwrap();
    assert_eq!(code, 403, "{body}");
    assert!(
        send(Some(&eve), "GET /api/v1/status").is_err(),
        "a certificate from another CA must be rejected"
    );
    // Plaintext requests get no response.
    let mut plaintext = TcpStream::connect(address).unwrap();
    plaintext.write_all(b"GET /livez HTTP/1.1\r\n\r\n").unwrap();
    let mut response = Vec::new();
    // The connection may be reset.
    let _: io::Result<usize> = plaintext.read_to_end(&mut response);
    assert!(!response.starts_with(b"HTTP"));
    // Reloaded certificates apply from the next connection.
    let new_ca = TestCa::new().unwrap();
    let server = new_ca.server(&["127.0.0.1"]).unwrap();
    server.write_to(folder.path(), "server").unwrap();
    let certificates = admin_server.access().certificates().unwrap();
    certificates
        .prepare_reload(config.tls.as_ref().unwrap())
        .unwrap()
        .commit();
    assert!(
        send(Some(&ann), "GET /livez").is_err(),
        "the old certificate must no longer be served"
    );
    let response_with_new_ca = tls_request(address, &new_ca, Some(&ann), "GET /api/v1/status");
    assert_eq!(response_with_new_ca.unwrap().0, 200);
}

#[test]
fn idle_client_does_not_block_other_handshakes() {
    let folder = tempfile::tempdir().unwrap();
    let servers = TestCa::new().unwrap();
    let clients = TestCa::new().unwrap();
    let server = servers.server(&["127.0.0.1"]).unwrap();
    let config = config::AdminConfig {
        tls: Some(server_tls_config(folder.path(), &server, &clients)),
        ..admin_config(None, false)
    };
    let admin_server = AdminServer::start(&config, state()).unwrap();
    let _silent: Vec<_> = (0..8)
        .map(|_| TcpStream::connect(admin_server.address()).unwrap())
        .collect();
    let response = tls_request(admin_server.address(), &servers, None, "GET /livez");
    assert_eq!(response.unwrap().0, 200);
}
