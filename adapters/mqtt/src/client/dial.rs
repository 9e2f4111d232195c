//! Opens the stream to a broker.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use weida_net::{BrokerUrl, Disconnect};

use super::config::Broker;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Transport for broker connections. Tests use in-memory streams.
pub(super) trait Dial: Send + Sync + 'static {
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    fn dial(
        &self,
        broker: &Broker,
        url: &BrokerUrl,
    ) -> impl Future<Output = Result<Self::Stream, Disconnect>> + Send;
}

/// TCP transport, with TLS for `mqtts` URLs.
#[derive(Debug)]
pub(super) struct Tcp;

impl Dial for Tcp {
    type Stream = weida_net::Stream;

    async fn dial(&self, broker: &Broker, url: &BrokerUrl) -> Result<Self::Stream, Disconnect> {
        let (tls, timeout) = (broker.common.tls.as_ref(), broker.common.connect_timeout);
        // ALPN is opt-in, because brokers that expect another protocol name would reject `mqtt`.
        let alpn: &[&[u8]] = if tls.is_some_and(|tls| tls.alpn) {
            &[b"mqtt"]
        } else {
            &[]
        };
        let timeout = timeout.map_or(CONNECT_TIMEOUT, |time| time.get());
        weida_net::with_timeout(timeout, weida_net::dial(url, tls, alpn)).await
    }
}
