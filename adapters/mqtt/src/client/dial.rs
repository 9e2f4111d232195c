//! Opens the stream to a broker.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use weida_net::{BrokerUrl, Disconnect, ExpectedServer, Progress, Protocol};

use crate::config::client::Broker;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Transport for broker connections. Tests use in-memory streams.
pub(super) trait Dial: Send + Sync + 'static {
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    fn dial(
        &self,
        broker: &Broker,
        url: &BrokerUrl,
    ) -> impl Future<Output = Result<Self::Stream, Disconnect>> + Send;

    /// Returns the progress of a stream that [`dial`](Self::dial) has opened.
    fn progress(_stream: &Self::Stream) -> Progress {
        Progress::default()
    }

    /// See [`Connector::expected_server`](weida_net::Connector::expected_server).
    fn expected_server(_broker: &Broker) -> Option<ExpectedServer> {
        None
    }
}

/// TCP transport, with the TLS and WebSocket that the URL requires.
#[derive(Debug)]
pub(super) struct Tcp;

impl Dial for Tcp {
    type Stream = weida_net::Stream;

    async fn dial(&self, broker: &Broker, url: &BrokerUrl) -> Result<Self::Stream, Disconnect> {
        let timeout = broker.common.connect_timeout;
        let timeout = timeout.map_or(CONNECT_TIMEOUT, |time| time.get());
        let dial = weida_net::dial_broker(url, &broker.common, &[b"mqtt"]);
        weida_net::with_timeout(timeout, dial).await
    }

    fn progress(stream: &Self::Stream) -> Progress {
        stream.progress()
    }

    fn expected_server(broker: &Broker) -> Option<ExpectedServer> {
        ExpectedServer::of_broker(Protocol::Mqtt, &broker.common)
    }
}
