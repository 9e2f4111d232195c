//! Finds the brokers that run on this machine.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use crate::cli::draft::UrlArgument;

/// Timeout for connecting, and separately for reading the broker's greeting.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the brokers that respond on their protocol's default port on localhost.
pub(super) fn local_brokers() -> Vec<UrlArgument> {
    let adapters = crate::registry::adapters();
    let urls = adapters
        .iter()
        .filter_map(|adapter| UrlArgument::at(adapter, "localhost", None));
    urls.filter(|url| speaks_protocol(url, TIMEOUT)).collect()
}

/// Opens a TCP connection to the broker.
pub(super) fn connect(url: &UrlArgument) -> Option<TcpStream> {
    let connect = |address| TcpStream::connect_timeout(&address, TIMEOUT).ok();
    url.addresses().into_iter().find_map(connect)
}

/// Returns whether the server at `url` speaks the URL's protocol.
fn speaks_protocol(url: &UrlArgument, read_timeout: Duration) -> bool {
    let exchange = || {
        let greeting = url.setup.greeting?;
        let mut stream = connect(url)?;
        let mut response = vec![0; greeting.response.len()];
        stream.set_read_timeout(Some(read_timeout)).ok()?;
        stream.write_all(greeting.request).ok()?;
        stream.read_exact(&mut response).ok()?;
        Some(response == greeting.response)
    };
    exchange().unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn only_a_server_with_the_right_greeting_is_found() {
        for adapter in crate::registry::adapters() {
            let Some(greeting) = adapter.setup.and_then(|setup| setup.greeting) else {
                continue;
            };
            for (response, is_found) in [(greeting.response, true), (b"HTTP/1.1 400", false)] {
                let server = TcpListener::bind("127.0.0.1:0").unwrap();
                let port = server.local_addr().unwrap().port();
                let url = UrlArgument::at(&adapter, "127.0.0.1", Some(port)).unwrap();
                let served = std::thread::spawn(move || {
                    let (mut stream, _) = server.accept().unwrap();
                    stream.write_all(response).unwrap();
                    stream
                });
                assert_eq!(
                    speaks_protocol(&url, weida_testkit::TIMEOUT),
                    is_found,
                    "{url}"
                );
                served.join().unwrap();
            }
        }
    }
}
