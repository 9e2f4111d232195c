//! Reads redirects, and keeps a public server from leading a client into a private network.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use hyper::Uri;
use hyper::header::LOCATION;
use hyper::http::response::Parts;
use url::Url;

use super::parse_url;
use crate::tcp::resolve;
use crate::{BrokerUrl, Disconnect, DisconnectKind};

/// Marks a response whose server is known to have no public address.
#[derive(Debug, Clone, Copy)]
pub(super) struct FromPrivateAddress;

/// The target of a redirect (RFC 9110 §15.4).
#[derive(Debug)]
pub struct Redirect {
    /// The scheme, the host and the port.
    pub origin: BrokerUrl,
    /// The path and the query.
    pub target: Uri,
    /// Whether the server that sent the redirect may have a public address. A client that follows it
    /// then needs [`is_public_only`](super::HttpOptions::is_public_only).
    pub is_from_public: bool,
}

impl Redirect {
    /// Reads the response to a request for `target` at `origin`. Returns `None` unless it is a redirect
    /// to an HTTP URL without a login.
    #[must_use]
    pub fn read(response: &Parts, origin: &BrokerUrl, target: &Uri) -> Option<Self> {
        if !matches!(response.status.as_u16(), 301..=303 | 307 | 308) {
            return None;
        }
        let location = str::from_utf8(response.headers.get(LOCATION)?.as_bytes()).ok()?;
        let base = Url::parse(&format!("{origin}{target}")).ok()?;
        let mut url = base.join(location).ok()?;
        url.set_fragment(None);
        let (named, target) = parse_url(url.as_str()).ok()?;
        // The configuration may spell the same origin differently, as in upper case.
        let is_same_origin = url.origin() == base.origin();
        Some(Self {
            origin: if is_same_origin {
                origin.clone()
            } else {
                named
            },
            target: target.into(),
            is_from_public: response.extensions.get::<FromPrivateAddress>().is_none(),
        })
    }
}

/// Returns the public addresses of `url`. There is at least one.
pub(super) async fn resolve_public(url: &BrokerUrl) -> Result<Vec<SocketAddr>, Disconnect> {
    let mut addresses = resolve(&url.host, url.port).await?;
    addresses.retain(|address| is_public(address.ip()));
    if addresses.is_empty() {
        let reason = "a public server must not lead to a loopback, link-local or private address";
        return Err(Disconnect::new(DisconnectKind::Refused, reason));
    }
    Ok(addresses)
}

/// Returns whether an address is outside the ranges for one machine or one network (RFC 6890).
pub(super) fn is_public(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => match address.octets() {
            // "This network", multicast, reserved, carrier-grade NAT, protocols and benchmarks.
            [0 | 224.., ..] | [100, 64..=127, ..] | [192, 0, 0, _] | [198, 18 | 19, ..] => false,
            _ => !(address.is_loopback() || address.is_link_local() || address.is_private()),
        },
        IpAddr::V6(address) => match (address.segments(), address.octets()) {
            // NAT64 forwards to the IPv4 address in the last four bytes (RFC 6052).
            ([0x64, 0xff9b, 0, 0, 0, 0, ..], [.., a, b, c, d]) => {
                is_public(Ipv4Addr::new(a, b, c, d).into())
            }
            ([first, ..], _) => (0x2000..0x4000).contains(&first),
        },
    }
}

#[cfg(test)]
mod tests {
    use hyper::Response;

    use super::*;
    use crate::http::URLS;

    #[test]
    fn addresses_of_one_machine_or_network_are_not_public() {
        let private = "0.0.0.0 127.1.2.3 10.0.0.1 172.31.0.1 192.168.1.1 169.254.169.254 \
                       100.100.100.200 224.0.0.1 :: ::1 fe80::1 fd00:ec2::254 ::ffff:127.0.0.1 \
                       64:ff9b::a00:1";
        let public = "1.1.1.1 172.32.0.1 100.128.0.1 2606:4700::1 ::ffff:1.1.1.1 64:ff9b::101:101";
        for (addresses, expected) in [(private, false), (public, true)] {
            for text in addresses.split(' ') {
                assert_eq!(is_public(text.parse().unwrap()), expected, "{text}");
            }
        }
    }

    #[test]
    fn location_is_resolved_against_the_request() {
        let origin = URLS.parse("https://Api.example").unwrap();
        let target = Uri::from_static("/v1/old?key=1");
        for (location, expected) in [
            (
                "new?page=2#top",
                Some("https://Api.example:443/v1/new?page=2"),
            ),
            ("https://api.example:443", Some("https://Api.example:443/")),
            ("//cdn.example/a", Some("https://cdn.example:443/a")),
            ("http://0x7f.1:81/", Some("http://127.0.0.1:81/")),
            ("https://ann:secret@cdn.example/", None),
            ("file:///etc/passwd", None),
        ] {
            let response = Response::builder().status(302).header(LOCATION, location);
            let (head, ()) = response.body(()).unwrap().into_parts();
            let redirect = Redirect::read(&head, &origin, &target);
            let url = redirect.map(|found| format!("{}{}", found.origin, found.target));
            assert_eq!(url.as_deref(), expected, "{location}");
        }
    }
}
