//! Tests the connection to a broker, for `check --connect` and `init`.

use weida_engine::adapter::ComponentError;
use weida_net::{BrokerUrl, DisconnectKind};

use super::close_reason::CloseReason;
use super::dial::{Dial, Tcp};
use super::dialect::Dialect;
use super::handshake::{connect_packet, handshake};
use crate::codec::{ClientId, Connect, ReasonCode};
use crate::config::client::Broker;
use crate::state::NegotiatedParams;

/// Logs in at the first address that accepts, and returns the protocol version and what the broker
/// offers.
///
/// The connection has a random client ID, no session and no will, so it cannot disturb a gateway
/// that is running.
pub(crate) async fn probe(
    broker: &Broker,
) -> Result<(&'static str, NegotiatedParams), ComponentError> {
    let mut dialects = Dialect::candidates(broker, 0);
    dialects.retain(|dialect| dialect.is_plain());
    let client_id = ClientId::parse(&format!("weida-check-{:08x}", rand::random::<u32>()))?;
    let mut failure = None;
    'urls: for url in &broker.urls {
        for &dialect in &dialects {
            let request = Connect {
                will: None,
                ..connect_packet(broker, &client_id, dialect, false)
            };
            let close_reason = match Box::pin(log_in(broker, url, (request, dialect))).await {
                Ok(granted) => return Ok((dialect.name(), granted)),
                Err(close_reason) => close_reason,
            };
            failure = Some((close_reason.disconnect(), url));
            if close_reason.is_login_rejected() {
                break 'urls;
            }
            let may_be_version = close_reason.code == Some(ReasonCode::UnsupportedProtocolVersion)
                || close_reason.kind == DisconnectKind::Handshake;
            if !may_be_version {
                break;
            }
        }
    }
    let (failure, url) = failure.ok_or_else(|| ComponentError::new("the broker has no address"))?;
    let failure = failure.diagnose(url, Tcp::expected_server(broker)).await;
    Err(failure.probe_error(url))
}

async fn log_in(
    broker: &Broker,
    url: &BrokerUrl,
    request: (Connect, Dialect),
) -> Result<NegotiatedParams, CloseReason> {
    let stream = Tcp
        .dial(broker, url)
        .await
        .map_err(CloseReason::from_transport)?;
    let accepted = handshake(stream, broker, request, 0).await?;
    let granted = accepted.granted;
    accepted.disconnect().await;
    Ok(granted)
}
