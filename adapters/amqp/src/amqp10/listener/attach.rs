//! Validates and authorizes a client's `attach`, and builds the response.

use std::sync::Arc;

use weida_engine::metrics::RefusedCause;

use super::shared::ListenerShared;
use crate::amqp10::codec::{
    Attach, Condition, DeliveryState, ErrorBody, ExpiryPolicy, Role, SenderSettleMode, Source,
    Target, Value,
};
use crate::amqp10::config::listener::strip_slash;
use crate::amqp10::routes::listener::{IncomingAddress, OutgoingAddress, SubjectFilter};
use crate::amqp10::state::LinkParams;
use crate::amqp10::{ClientIdentity, Permissions};
use crate::text::random_id;

/// The maximum length of a link name.
const MAX_NAME: usize = 1024;
const MAX_ADDRESS: usize = 512;
/// The credit of a reply or anonymous relay link, which belongs to no single route.
const DEFAULT_CREDIT: u32 = 128;
/// The numeric descriptor of the topic filter.
const TOPIC_FILTER_CODE: u64 = 0x0000_468C_0000_0001;
const TOPIC_FILTER_NAME: &str = "apache.org:legacy-amqp-topic-binding:string";

/// The rejection of an `attach`: the error for the client, and the cause for the metrics.
#[derive(Debug)]
pub(super) struct AttachRejection {
    pub(super) cause: RefusedCause,
    pub(super) error: ErrorBody,
}

impl AttachRejection {
    pub(super) fn new(cause: RefusedCause, condition: Condition, description: &str) -> Self {
        let error = ErrorBody::new(condition, description);
        Self { cause, error }
    }

    /// Creates the rejection for an `attach` that exceeds a limit.
    pub(super) fn over_limit(description: &str) -> Self {
        Self::new(
            RefusedCause::Limit,
            Condition::ResourceLimitExceeded,
            description,
        )
    }

    /// Creates the rejection for a request that the listener cannot fulfill.
    pub(super) fn unsupported(description: &str) -> Self {
        Self::new(
            RefusedCause::Unsupported,
            Condition::NotImplemented,
            description,
        )
    }

    /// Creates the rejection for an address that is unknown or must appear so.
    pub(super) fn no_address() -> Self {
        Self::new(
            RefusedCause::NotAuthorized,
            Condition::NotFound,
            "no such address",
        )
    }

    /// Creates the rejection for an attempt to resume a link that is not stored.
    pub(super) fn no_terminus() -> Self {
        let description = "cannot resume the link: no stored terminus exists";
        Self::new(RefusedCause::Unsupported, Condition::NotFound, description)
    }
}

/// The kind of link that an accepted `attach` creates.
pub(super) enum AuthorizedLink {
    /// The client sends to this address.
    Incoming(Arc<IncomingAddress>, LinkParams),
    /// The client sends replies to this address, which is a temporary queue or belongs to routes.
    IncomingReplies(Box<str>, LinkParams),
    /// The client sends through the anonymous relay. Each message has its address in `to`.
    Relay(LinkParams),
    /// The client receives replies to its requests from this temporary queue.
    OutgoingReplies(Box<str>, LinkParams),
    /// The client receives the messages of a route.
    Outgoing(ReceiverSpec, LinkParams),
}

/// The parameters of a link on which a client receives.
pub(super) struct ReceiverSpec {
    pub(super) outgoing: Arc<OutgoingAddress>,
    /// The subject filter, on a fan-out address.
    pub(super) topics: SubjectFilter,
    /// Whether the link gets every message of a queue-like address.
    pub(super) is_subscriber: bool,
    /// The lifetime of the terminus, if the link is durable.
    lifetime: Option<Lifetime>,
}

/// How many seconds a durable link outlives its connection. `None` means forever.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Lifetime(Option<u32>);

/// The permission that a link needs for as long as it is attached.
pub(super) enum LinkAccess {
    Send(Arc<IncomingAddress>),
    Receive(Arc<OutgoingAddress>),
    /// Any permission will do, because the link belongs to no single address.
    Any,
}

impl LinkAccess {
    pub(super) fn is_allowed(&self, permissions: &Permissions) -> bool {
        match self {
            Self::Send(incoming) => permissions.allows(&incoming.config.from.address, Role::Sender),
            Self::Receive(outgoing) => may_receive(permissions, outgoing),
            Self::Any => !permissions.is_empty(),
        }
    }
}

fn may_receive(permissions: &Permissions, outgoing: &OutgoingAddress) -> bool {
    if outgoing.is_queue() {
        permissions.allows_all(&outgoing.config.address, Role::Receiver)
    } else {
        permissions.allows(&outgoing.config.address, Role::Receiver)
    }
}

impl AuthorizedLink {
    pub(super) fn access(&self) -> LinkAccess {
        match self {
            Self::Incoming(address, _) => LinkAccess::Send(Arc::clone(address)),
            Self::Outgoing(spec, _) => LinkAccess::Receive(Arc::clone(&spec.outgoing)),
            Self::IncomingReplies(..) | Self::Relay(_) | Self::OutgoingReplies(..) => {
                LinkAccess::Any
            }
        }
    }

    /// Returns the address of the temporary queue that the link creates.
    pub(super) fn dynamic_address(&self) -> Option<&str> {
        match self {
            Self::IncomingReplies(address, params) => {
                matches!(params.target, Some(Target::Node { dynamic: true, .. })).then_some(address)
            }
            Self::OutgoingReplies(address, params) => {
                params.source.as_ref()?.dynamic.then_some(address)
            }
            Self::Incoming(..) | Self::Relay(_) | Self::Outgoing(..) => None,
        }
    }

    /// Returns the address and the lifetime in seconds, if the link is durable.
    pub(super) fn durable_address(&self) -> Option<(&str, Option<u32>)> {
        match self {
            Self::Outgoing(spec, _) => Some((&*spec.outgoing.config.address, spec.lifetime?.0)),
            Self::Incoming(..)
            | Self::IncomingReplies(..)
            | Self::Relay(_)
            | Self::OutgoingReplies(..) => None,
        }
    }
}

/// Decides whether to accept an `attach`, and as which kind of link.
pub(super) fn authorize_attach(
    shared: &ListenerShared,
    identity: &ClientIdentity,
    attach: &Attach,
) -> Result<AuthorizedLink, AttachRejection> {
    if attach.name.len() > MAX_NAME {
        return Err(AttachRejection::over_limit("link name is too long"));
    }
    let link = match attach.role {
        Role::Sender => authorize_sender(shared, identity, attach)?,
        Role::Receiver => authorize_receiver(shared, identity, attach)?,
    };
    // Otherwise a client without permissions could fill the buffers of relay and reply links.
    if identity.permissions.is_empty() {
        let cause = RefusedCause::NotAuthorized;
        let condition = Condition::UnauthorizedAccess;
        return Err(AttachRejection::new(
            cause,
            condition,
            "the client has no permissions",
        ));
    }
    Ok(link)
}

fn unsupported(description: &str) -> Result<AuthorizedLink, AttachRejection> {
    Err(AttachRejection::unsupported(description))
}

/// Returns an unguessable address for a temporary queue.
fn temporary_address() -> Box<str> {
    format!("reply/{}", random_id()).into()
}

/// Returns whether a receiver expects every message. JMS clients say so only by a capability.
pub(super) fn asks_for_topic(source: &Source) -> bool {
    has_capability(source, "topic") || has_capability(source, "temporary-topic")
}

fn has_capability(source: &Source, name: &str) -> bool {
    let mut capabilities = source.capabilities.iter();
    capabilities.any(|capability| **capability == *name)
}

/// Authorizes a link on which the client sends.
fn authorize_sender(
    shared: &ListenerShared,
    identity: &ClientIdentity,
    attach: &Attach,
) -> Result<AuthorizedLink, AttachRejection> {
    // Even an empty `unsettled` map requests resumption.
    let is_resuming = attach.unsettled.is_some();
    let requested_durability = attach.target.as_ref().map_or(0, durability);
    let target_address = attach.target.as_ref().and_then(Target::address);
    // A durable target needs no storage: the route's address outlives every link, and a
    // receiver that settles first has no unsettled deliveries.
    let is_durable = requested_durability > 0
        && shared.allows_durable_links(identity.principal().as_str())
        && target_address.is_some_and(|address| *address != *shared.requests.address());
    if is_resuming && !is_durable {
        return Err(AttachRejection::no_terminus());
    }
    let has_request_routes = shared.outgoing.iter().any(|outgoing| outgoing.is_request());
    let params = |target| LinkParams {
        source: attach.source.clone().map(non_durable),
        target: Some(target),
        max_message_bytes: shared.config.max_encoded_bytes(),
        credit: DEFAULT_CREDIT,
        snd_settle_mode: attach.snd_settle_mode,
    };
    let address = match &attach.target {
        Some(Target::Coordinator) => return unsupported("transactions are not supported"),
        Some(Target::Node { dynamic: true, .. }) => {
            let address = temporary_address();
            let mut target = Target::node(Some(&address));
            if let Target::Node { dynamic, .. } = &mut target {
                *dynamic = true;
            }
            return Ok(AuthorizedLink::IncomingReplies(address, params(target)));
        }
        // Replies may arrive here too, because many clients send everything over one
        // anonymous link.
        Some(Target::Node { address: None, .. })
            if shared.config.options.amqp.anonymous_relay || has_request_routes =>
        {
            return Ok(AuthorizedLink::Relay(params(Target::node(None))));
        }
        Some(Target::Node { address, .. }) => address.as_deref(),
        None => None,
    };
    let Some(address) = address else {
        return unsupported("anonymous relay is disabled; set a target address");
    };
    if (has_request_routes && *address == *shared.requests.address())
        || shared.temporary.find(address).is_some()
    {
        let params = params(Target::node(Some(address)));
        return Ok(AuthorizedLink::IncomingReplies(address.into(), params));
    }
    let found = shared.find_incoming(address).map(|(_, incoming)| incoming);
    let is_allowed = identity.permissions.allows(address, attach.role);
    let incoming = check_access(address, is_allowed, found)?;
    let mut target = Target::node(Some(address));
    if is_durable
        && let Target::Node {
            durable, expiry, ..
        } = &mut target
    {
        *durable = 1;
        *expiry = ExpiryPolicy::Never;
    }
    let params = LinkParams {
        credit: incoming.config.from.credit.as_u32(),
        ..params(target)
    };
    Ok(AuthorizedLink::Incoming(Arc::clone(incoming), params))
}

/// Authorizes a link on which the client receives.
fn authorize_receiver(
    shared: &ListenerShared,
    identity: &ClientIdentity,
    attach: &Attach,
) -> Result<AuthorizedLink, AttachRejection> {
    let is_resuming = attach.unsettled.is_some();
    let Some(source) = &attach.source else {
        return unsupported("a receiving link requires a source");
    };
    let params = |source| LinkParams {
        source: Some(source),
        target: attach.target.clone(),
        max_message_bytes: 0,
        credit: 0,
        snd_settle_mode: SenderSettleMode::Mixed,
    };
    let address = source.address.as_deref().unwrap_or_default();
    if source.dynamic || shared.temporary.find(address).is_some() {
        if is_resuming {
            return Err(AttachRejection::no_terminus());
        }
        topic_filter(&source.filter, false)?;
        if !source.dynamic && source.distribution_mode.as_deref() == Some("copy") {
            return unsupported("a temporary queue cannot be browsed");
        }
        let address = if source.dynamic {
            temporary_address()
        } else {
            address.into()
        };
        let source = Source {
            address: Some(address.clone()),
            dynamic: source.dynamic,
            ..Source::default()
        };
        return Ok(AuthorizedLink::OutgoingReplies(address, params(source)));
    }
    let mut candidates = shared.outgoing.iter();
    let found =
        candidates.find(|outgoing| strip_slash(&outgoing.config.address) == strip_slash(address));
    let is_allowed = found.is_some_and(|outgoing| may_receive(&identity.permissions, outgoing));
    let outgoing = check_access(address, is_allowed, found)?;
    let mode = distribution_mode(source, outgoing).map_err(AttachRejection::unsupported)?;
    // A queue-like address sends each message to the next free receiver, so it has no
    // filters.
    let topics = topic_filter(&source.filter, !outgoing.is_queue())?;
    let supports_durability =
        shared.allows_durable_links(identity.principal().as_str()) && outgoing.supports_durable();
    let lifetime = if supports_durability {
        requested_lifetime(source)
    } else {
        None
    };
    if is_resuming && lifetime.is_none() {
        return Err(AttachRejection::no_terminus());
    }
    let mut response = Source {
        distribution_mode: Some(mode.into()),
        outcomes: DeliveryState::OUTCOMES.map(Box::from).into(),
        filter: source.filter.clone(),
        ..non_durable(source.clone())
    };
    if let Some(Lifetime(secs)) = lifetime {
        // The unsettled state is durable too, and the expiry timer starts at detach.
        response.durable = 2;
        response.timeout_secs = secs.unwrap_or(0);
        response.expiry = secs.map_or(ExpiryPolicy::Never, |_| ExpiryPolicy::LinkDetach);
    }
    let spec = ReceiverSpec {
        outgoing: Arc::clone(outgoing),
        topics: SubjectFilter {
            requested: topics,
            subscriber: format!("{}, link {:.64}", identity.principal(), attach.name).into(),
            permissions: identity.permissions.clone(),
        },
        is_subscriber: outgoing.is_queue() && asks_for_topic(source),
        lifetime,
    };
    Ok(AuthorizedLink::Outgoing(spec, params(response)))
}

/// Returns the distribution mode for a source, or why the address cannot serve it.
fn distribution_mode(
    source: &Source,
    outgoing: &OutgoingAddress,
) -> Result<&'static str, &'static str> {
    let is_topic = asks_for_topic(source);
    let mode = if outgoing.is_queue() && !is_topic {
        "move"
    } else {
        "copy"
    };
    let requested = source.distribution_mode.as_deref();
    if is_topic && requested_lifetime(source).is_some() {
        Err("durable topic subscriptions are not supported; only a queue keeps messages")
    } else if is_topic && outgoing.is_request() {
        Err("each request goes to one receiver; receive from this address as a queue")
    } else if !outgoing.is_queue() && has_capability(source, "queue") {
        Err("every receiver gets each message; receive from this address as a topic")
    } else if requested.is_some_and(|requested| requested != mode) {
        Err("this address does not support browsing or the requested distribution-mode")
    } else {
        Ok(mode)
    }
}

/// Returns `found` if the address exists and the client may use it. An unknown address and a denied
/// one give the same error.
fn check_access<'a, T>(
    address: &str,
    is_allowed: bool,
    found: Option<&'a T>,
) -> Result<&'a T, AttachRejection> {
    match found {
        Some(found) if is_allowed && address.len() <= MAX_ADDRESS => Ok(found),
        _ => Err(AttachRejection::no_address()),
    }
}

/// Returns the subject pattern in a filter set, if the address `has_patterns`.
///
/// Any other filter refuses the link. Leaving it out of the response is not enough, because JMS
/// clients do not check that, and would consume the messages that they meant to leave.
fn topic_filter(
    requested: &Value,
    has_patterns: bool,
) -> Result<Option<Box<str>>, AttachRejection> {
    let Value::Map(pairs) = requested else {
        return Ok(None);
    };
    let pattern = |value: &Value| match value {
        Value::Described(described) => match &**described {
            (Value::Ulong(TOPIC_FILTER_CODE), Value::String(text)) => Some(text.clone()),
            (Value::Symbol(name), Value::String(text)) if **name == *TOPIC_FILTER_NAME => {
                Some(text.clone())
            }
            _ => None,
        },
        _ => None,
    };
    let mut topics = None;
    for (name, value) in pairs.iter().filter(|(_, value)| *value != Value::Null) {
        if has_patterns
            && topics.is_none()
            && let Some(text) = pattern(value)
        {
            topics = Some(text);
        } else {
            return Err(AttachRejection::unsupported(&format!(
                "the filter \"{:.64}\" is not supported; instead of a selector, use an address \
                 whose route has the condition in `when`",
                name.as_text().unwrap_or_default()
            )));
        }
    }
    Ok(topics)
}

/// Returns the durability that a target requests: 0 for none, 1 for its configuration, 2 for its
/// unsettled state too. [AMQP10 3.5.5]
fn durability(target: &Target) -> u32 {
    match target {
        Target::Node {
            durable, expiry, ..
        } => (*durable).max((*expiry == ExpiryPolicy::Never).into()),
        Target::Coordinator => 0,
    }
}

/// Returns the lifetime that a source requests, or `None` if it is not durable.
fn requested_lifetime(source: &Source) -> Option<Lifetime> {
    match source.expiry {
        ExpiryPolicy::Never => Some(Lifetime(None)),
        _ if source.durable > 0 && source.timeout_secs > 0 => {
            Some(Lifetime(Some(source.timeout_secs)))
        }
        _ => None,
    }
}

/// Returns the source without durability and filters, as the basis for the response.
fn non_durable(source: Source) -> Source {
    Source {
        durable: 0,
        expiry: ExpiryPolicy::LinkDetach,
        timeout_secs: 0,
        filter: Value::Null,
        ..source
    }
}
