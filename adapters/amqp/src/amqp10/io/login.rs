//! What a client says of itself, and whether it proved it. [amqp 11]

use std::sync::Arc;

use bytes::Bytes;
use weida_bridge::config::AuthMethod;
use zeroize::Zeroizing;

use super::host::Host;
use crate::amqp10::Caller;

const EXTERNAL: &str = "EXTERNAL";
const PLAIN: &str = "PLAIN";
const ANONYMOUS: &str = "ANONYMOUS";

/// The ways to log in, in the order of the configuration. EXTERNAL is offered to those with a certificate only.
pub(super) fn mechanisms(auth: &[AuthMethod], certified: bool) -> Vec<Box<str>> {
    let names = auth.iter().filter_map(|method| match method {
        AuthMethod::ClientCert => certified.then_some(EXTERNAL),
        AuthMethod::Password => Some(PLAIN),
        AuthMethod::Anonymous => Some(ANONYMOUS),
        AuthMethod::Scram | AuthMethod::UnixPeer => None,
    });
    names.map(Box::from).collect()
}

/// Who it is, if it proved that. An unknown login and a wrong password are one answer.
pub(super) async fn check(
    host: Arc<Host>,
    certified: Option<Caller>,
    mechanism: Box<str>,
    response: Bytes,
) -> Option<Caller> {
    match &*mechanism {
        EXTERNAL => certified,
        ANONYMOUS => Some(Caller::anonymous()),
        PLAIN => {
            let (name, password) = credentials(&response)?;
            let proved = host.cx.logins.verify(name, &password).await;
            proved.then(|| Caller::user(name))
        }
        _ => None,
    }
}

/// `[authzid] NUL login NUL password`; nobody may act for somebody else.
fn credentials(response: &Bytes) -> Option<(&str, Zeroizing<Vec<u8>>)> {
    let mut parts = response.splitn(3, |byte| *byte == 0);
    let (acts_for, name) = (parts.next()?, parts.next()?);
    let password = parts.next()?;
    let name = std::str::from_utf8(name).ok()?;
    let itself = acts_for.is_empty() || acts_for == name.as_bytes();
    let usable = itself && !name.is_empty() && name.len() <= 255 && !password.contains(&0);
    usable.then(|| (name, Zeroizing::new(password.to_vec())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amqp_11_plain_is_a_login_and_a_password_and_nothing_else() {
        let read = |bytes: &'static [u8]| {
            let response = Bytes::from_static(bytes);
            credentials(&response).map(|(name, password)| (name.to_owned(), password.to_vec()))
        };
        let ann = Some(("ann".to_owned(), b"pw".to_vec()));
        assert_eq!(read(b"\0ann\0pw"), ann);
        assert_eq!(read(b"ann\0ann\0pw"), ann);
        for bad in [
            &b""[..],
            b"ann",
            b"\0ann",
            b"\0\0pw",
            b"root\0ann\0pw",
            b"\0\xff\0pw",
            b"\0a\0b\0c",
        ] {
            assert_eq!(read(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn amqp_11_external_is_offered_with_a_certificate_only() {
        let auth = [AuthMethod::ClientCert, AuthMethod::Password];
        let named = |certified| mechanisms(&auth, certified).join(" ");
        assert_eq!(named(true), "EXTERNAL PLAIN");
        assert_eq!(named(false), "PLAIN");
    }
}
