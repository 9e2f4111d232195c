use crate::admin::tests::admin_config;
use crate::config::parse_tokens;

use super::*;

/// Another user on the Unix socket may read, and gets the role of a token it presents.
#[tokio::test(start_paused = true)]
async fn token_grants_its_role_on_the_unix_socket() {
    let access = AccessControl::new(&admin_config(Some("secret"), false), None);
    let authorize = |uid: u32, token: &str, required: Role| {
        let mut request = Request::new(Body::empty());
        let client = ClientInfo::new(Origin::Local { uid });
        request.extensions_mut().insert(ConnectInfo(client));
        if !token.is_empty() {
            let value = format!("Bearer {token}").parse().unwrap();
            request.headers_mut().insert(header::AUTHORIZATION, value);
        }
        let result = access.authorize(&request, required);
        result.map(|caller| caller.role)
    };
    let gateway_uid = access.uid;
    let other_uid = access.uid + 1;
    assert_eq!(authorize(gateway_uid, "", Role::Admin), Ok(Role::Admin));
    assert_eq!(
        authorize(gateway_uid, "stale", Role::Admin),
        Ok(Role::Admin)
    );
    assert_eq!(authorize(other_uid, "", Role::View), Ok(Role::View));
    assert!(authorize(other_uid, "", Role::Admin).is_err());
    assert_eq!(authorize(other_uid, "secret", Role::Admin), Ok(Role::Admin));
    assert_eq!(
        authorize(other_uid, "wrong", Role::View),
        Err(AccessDenied::WrongToken)
    );
}

/// Anonymous reads are allowed, but not through DNS rebinding.
#[tokio::test(start_paused = true)]
async fn anonymous_request_with_domain_host_is_rejected() {
    let access = AccessControl::new(&admin_config(None, false), None);
    let authorize = |host: &str| {
        let mut request = Request::new(Body::empty());
        let client = ClientInfo::new(Origin::Net("127.0.0.1:5".parse().unwrap()));
        request.extensions_mut().insert(ConnectInfo(client));
        let host = host.parse().unwrap();
        request.headers_mut().insert(header::HOST, host);
        let result = access.identify(&request);
        result.map(|caller| caller.role)
    };
    for host in [
        "127.0.0.1:9090",
        "127.0.0.1",
        "[::1]:9090",
        "localhost:9090",
        "gateway:9090",
    ] {
        assert_eq!(authorize(host), Ok(Role::View), "{host}");
    }
    for host in [
        "site.example:9090",
        "site.example",
        "127.0.0.1.site.example",
    ] {
        assert_eq!(authorize(host), Err(AccessDenied::DomainHost), "{host}");
    }
}

/// SHA-256 of `secret`.
const HEX: &str = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";

fn token_role(text: &str, presented: &str) -> Option<(usize, Role)> {
    let settings = AuthSettings {
        token: Some(Secret::new(text)),
        authenticate_probes: false,
        certificate_role: None,
    };
    let header = HeaderValue::from_str(&format!("Bearer {presented}")).unwrap();
    settings.role(&header)
}

#[test]
fn token_file_accepts_a_token_or_its_digest() {
    let digest = format!("sha256:{HEX}");
    for file in ["secret", &digest] {
        assert_eq!(token_role(file, "secret"), Some((1, Role::Admin)));
        for wrong in ["Secret", "", &digest] {
            assert_eq!(token_role(file, wrong), None, "{wrong}");
        }
    }
    // The output of `openssl rand -hex 32` is a valid token. The help for a short token
    // recommends it.
    assert_eq!(token_role(HEX, HEX), Some((1, Role::Admin)));
}

#[test]
fn token_file_assigns_a_role_per_line() {
    let other = HEXLOWER.encode(&Sha256::digest("other"));
    let file = format!("view:{HEX}\noperate:{other}\n");
    assert_eq!(token_role(&file, "secret"), Some((1, Role::View)));
    assert_eq!(token_role(&file, "other"), Some((2, Role::Operate)));
    assert_eq!(token_role(&file, HEX), None);
    let broken = Secret::new(format!("view:{HEX}\noperator:{other}\n"));
    assert_eq!(parse_tokens(&broken), Err(2));
    let spaced = format!("# viewers\n\nview:{HEX}\n");
    assert_eq!(token_role(&spaced, "secret"), Some((1, Role::View)));
    for (text, line) in [
        (format!("operator:{HEX}"), 1),
        ("# tokens of the ops team".to_owned(), 1),
        (format!("#view:{HEX}"), 1),
        (format!(" view:{HEX}"), 1),
        (format!("view:{HEX}  -"), 1),
        (format!("sha256:{HEX}  -"), 1),
        ("# empty\n".to_owned() + "\n#", 1),
        ("one\ntwo".to_owned(), 1),
    ] {
        assert_eq!(parse_tokens(&Secret::new(text)), Err(line));
    }
    assert!(Role::View < Role::Operate && Role::Operate < Role::Admin);
}
