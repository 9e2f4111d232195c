//! The admin address over TLS: who shows a certificate needs no token. [gateway 4]

use std::path::Path;

use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use weida_bridge::config::ServerTlsConfig;
use weida_testkit::{TestCa, TestCert};

use super::*;

/// Asks over TLS, and says why not when there is no answer.
fn ask_secretly(
    address: SocketAddr,
    authority: &TestCa,
    own: Option<&TestCert>,
    request: &str,
) -> std::io::Result<(u16, String)> {
    ask_from(address, authority, own, request, "")
}

/// The same with more headers, as a browser sends them.
fn ask_from(
    address: SocketAddr,
    authority: &TestCa,
    own: Option<&TestCert>,
    request: &str,
    headers: &str,
) -> std::io::Result<(u16, String)> {
    let mut roots = RootCertStore::empty();
    let authority = CertificateDer::from(authority.der().to_vec());
    roots.add(authority).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = match own {
        None => config.with_no_client_auth(),
        Some(own) => {
            let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(own.key_der.clone()));
            let chain = vec![CertificateDer::from(own.cert_der.clone())];
            config.with_client_auth_cert(chain, key).unwrap()
        }
    };
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let session = ClientConnection::new(Arc::new(config), name).unwrap();
    let stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    let mut stream = StreamOwned::new(session, stream);
    let (line, body) = request.split_once('\n').unwrap_or((request, ""));
    let length = body.len();
    write!(
        stream,
        "{line} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n{headers}\r\n{body}"
    )?;
    let mut answer = Vec::new();
    // A server that closes without a goodbye has said everything all the same.
    let read = stream.read_to_end(&mut answer);
    let answer = String::from_utf8(answer).unwrap();
    let Some(code) = answer.split(' ').nth(1) else {
        let nothing = || std::io::ErrorKind::UnexpectedEof.into();
        return Err(read.err().unwrap_or_else(nothing));
    };
    let (_, body) = answer.split_once("\r\n\r\n").unwrap();
    Ok((code.parse().unwrap(), body.to_owned()))
}

fn tls(folder: &Path, server: &TestCert, clients: &TestCa) -> ServerTlsConfig {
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
fn gateway_4_who_has_a_client_certificate_needs_no_token() {
    let folder = tempfile::tempdir().unwrap();
    let (servers, clients, strangers) = (
        TestCa::new().unwrap(),
        TestCa::new().unwrap(),
        TestCa::new().unwrap(),
    );
    let server = servers.server(&["127.0.0.1"]).unwrap();
    let config = config::Admin {
        tls: Some(tls(folder.path(), &server, &clients)),
        client_role: Role::Operate,
        ..admin(None, false)
    };
    let state = state();
    let running = Admin::start(&config, Arc::clone(&state)).unwrap();
    let at = running.address();
    let ask = |own: Option<&TestCert>, request: &str| ask_secretly(at, &servers, own, request);
    let (ann, eve) = (
        clients.client("ann").unwrap(),
        strangers.client("ann").unwrap(),
    );
    // Probes are open, and nothing else is without a proof.
    assert_eq!(ask(None, "GET /livez").unwrap().0, 200);
    assert_eq!(ask(None, "GET /api/v1/status").unwrap().0, 401);
    assert_eq!(ask(Some(&ann), "GET /api/v1/status").unwrap().0, 200);
    let (code, body) = ask(Some(&ann), "POST /api/v1/routes/up:pause").unwrap();
    assert_eq!(code, 200, "{body}");
    // A browser shows the certificate for whatever page asks: only our own may change something.
    for (headers, wanted) in [
        ("origin: https://x\r\nsec-fetch-site: same-origin\r\n", 200),
        ("origin: https://evil.example\r\n", 403),
        ("sec-fetch-site: cross-site\r\n", 403),
        ("origin: null\r\n", 403),
    ] {
        let resume = "POST /api/v1/routes/up:resume";
        let answer = ask_from(at, &servers, Some(&ann), resume, headers);
        assert_eq!(answer.unwrap().0, wanted, "{headers}");
    }
    // It has a role like a token.
    let (code, body) = ask(Some(&ann), "POST /api/v1/drain\n{}").unwrap();
    assert_eq!(code, 403, "{body}");
    assert!(
        ask(Some(&eve), "GET /api/v1/status").is_err(),
        "a certificate from another CA must be rejected"
    );
    // In clear text nobody is heard.
    let mut clear = TcpStream::connect(at).unwrap();
    clear.write_all(b"GET /livez HTTP/1.1\r\n\r\n").unwrap();
    let mut answer = Vec::new();
    let _: std::io::Result<usize> = clear.read_to_end(&mut answer); // it may be reset
    assert!(!answer.starts_with(b"HTTP"));
    // Other files, from the next client on.
    let others = TestCa::new().unwrap();
    let server = others.server(&["127.0.0.1"]).unwrap();
    server.write_to(folder.path(), "server").unwrap();
    let certificates = running.access().certificates().unwrap();
    certificates
        .prepare_reload(config.tls.as_ref().unwrap())
        .unwrap()
        .commit();
    assert!(
        ask(Some(&ann), "GET /livez").is_err(),
        "the old certificate must no longer be served"
    );
    let renewed = ask_secretly(at, &others, Some(&ann), "GET /api/v1/status");
    assert_eq!(renewed.unwrap().0, 200);
}

/// A client that connects and says nothing does not keep others from their handshake.
#[test]
fn gateway_10_a_silent_client_holds_up_no_handshake() {
    let folder = tempfile::tempdir().unwrap();
    let (servers, clients) = (TestCa::new().unwrap(), TestCa::new().unwrap());
    let server = servers.server(&["127.0.0.1"]).unwrap();
    let config = config::Admin {
        tls: Some(tls(folder.path(), &server, &clients)),
        ..admin(None, false)
    };
    let running = Admin::start(&config, state()).unwrap();
    let _silent: Vec<_> = (0..8)
        .map(|_| TcpStream::connect(running.address()).unwrap())
        .collect();
    let answer = ask_secretly(running.address(), &servers, None, "GET /livez");
    assert_eq!(answer.unwrap().0, 200);
}
