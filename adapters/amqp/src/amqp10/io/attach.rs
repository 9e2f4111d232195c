//! Which links a client gets, and on what terms. [amqp 4]

use std::sync::Arc;

use rand::Rng;

use super::host::Host;
use crate::amqp10::Caller;
use crate::amqp10::codec::{
    Attach, Condition, ErrorBody, Expiry, ReceiverSettleMode, Role, SenderSettleMode, Source,
    Target, Value,
};
use crate::amqp10::config::bare;
use crate::amqp10::metrics::{Refusal, RefusedOp};
use crate::amqp10::state::Accepted;
use crate::bridge::{Inlet, Outflow};

/// Longest link name and address. [amqp 10]
const MAX_NAME: usize = 1024;
const MAX_ADDRESS: usize = 512;
/// Messages that may be unsettled on a link that is none of a route's own.
const CREDIT: u32 = 128;
/// The filter for subjects, as a number and as a name.
const TOPICS: u64 = 0x0000_468C_0000_0001;
const TOPICS_NAME: &str = "apache.org:legacy-amqp-topic-binding:string";
/// What we understand of a client that settles.
const OUTCOMES: [&str; 4] = [
    "amqp:accepted:list",
    "amqp:rejected:list",
    "amqp:released:list",
    "amqp:modified:list",
];

/// What a client is told instead, and why as the metrics say it.
#[derive(Debug)]
pub(super) struct No {
    pub(super) op: RefusedOp,
    pub(super) why: Refusal,
    pub(super) error: ErrorBody,
}

/// What a client asked for, and gets.
pub(super) enum Granted {
    /// Its messages go to this route.
    In(Arc<Inlet>, Accepted),
    /// It brings answers to requests of weida peers.
    Answers(Accepted),
    /// Its messages say themselves where they go.
    Relay(Accepted),
    /// It gets answers to its requests, at this address.
    Replies(Box<str>, Accepted),
    /// It gets the messages of a route.
    Out(Wish, Accepted),
}

/// What a client reads.
pub(super) struct Wish {
    pub(super) outlet: Arc<Outflow>,
    /// The subjects that it wants, where everybody gets copies.
    pub(super) topics: Option<Box<str>>,
    /// What it has not settled waits for it.
    life: Option<Life>,
}

/// How many seconds a link outlives its connection; nothing: for ever.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Life(Option<u32>);

impl Granted {
    /// The address of a link that outlives its connection, and for how many seconds.
    pub(super) fn keep(&self) -> Option<(&str, Option<u32>)> {
        match self {
            Self::Out(wish, _) => Some((&*wish.outlet.config.address, wish.life?.0)),
            Self::In(..) | Self::Answers(_) | Self::Relay(_) | Self::Replies(..) => None,
        }
    }
}

/// Looks at an attach and says what it gets.
pub(super) fn judge(host: &Host, caller: &Caller, attach: &Attach) -> Result<Granted, No> {
    let refuse = |op, why, condition, text: &str| -> Result<Granted, No> {
        let error = ErrorBody::new(condition, text);
        Err(No { op, why, error })
    };
    let op = match attach.role {
        Role::Sender => RefusedOp::Publish,
        Role::Receiver => RefusedOp::Subscribe,
    };
    let unsupported = |text| refuse(op, Refusal::Unsupported, Condition::NotImplemented, text);
    if attach.name.len() > MAX_NAME {
        let text = "link name is too long";
        return refuse(op, Refusal::Limit, Condition::ResourceLimitExceeded, text);
    }
    // Even an empty map asks for an earlier life of the link. [amqp 8]
    let goes_on = attach.unsettled.is_some();
    let no_terminus = || {
        let text = "cannot resume the link: no stored terminus exists";
        refuse(op, Refusal::Unsupported, Condition::NotFound, text)
    };
    match attach.role {
        Role::Sender => {
            let wanted = attach.target.as_ref().map_or(0, durability);
            let named = attach.target.as_ref().and_then(Target::address);
            // The address of a route outlives every link, and a receiver that settles first has no deliveries to remember.
            let lasts = wanted > 0
                && host.keeps(caller.principal.as_str())
                && named.is_some_and(|it| *it != *host.questions.address());
            if goes_on && !lasts {
                return no_terminus();
            }
            if wanted > u32::from(lasts) && host.config.options.amqp.strict_terminus {
                return unsupported(
                    "the requested terminus durability is not supported for senders",
                );
            }
            let asks = host.outlets.iter().any(|it| it.asks());
            let accepted = |target| Accepted {
                source: attach.source.clone().map(forgetful),
                target: Some(target),
                max_message_bytes: host.config.max_encoded_bytes(),
                credit: CREDIT,
                snd_settle_mode: attach.snd_settle_mode,
            };
            let address = match &attach.target {
                Some(Target::Coordinator) => return unsupported("transactions are not supported"),
                Some(Target::Node { dynamic: true, .. }) => {
                    return unsupported("dynamic targets are not supported");
                }
                // An answer may come there as well: many clients have one such link for all that they say.
                Some(Target::Node { address: None, .. })
                    if host.config.options.amqp.anonymous_relay || asks =>
                {
                    return Ok(Granted::Relay(accepted(Target::node(None))));
                }
                Some(Target::Node { address, .. }) => address.as_deref(),
                None => None,
            };
            let Some(address) = address else {
                return unsupported("anonymous relay is disabled; set a target address");
            };
            if asks && *address == *host.questions.address() {
                let accepted = accepted(Target::node(Some(address)));
                return Ok(Granted::Answers(accepted));
            }
            let mut inlets = host.inlets.iter();
            let found = inlets.find(|it| bare(&it.config.table.address) == bare(address));
            let found = found.filter(|_| address.len() <= MAX_ADDRESS);
            let inlet = allowed(host, caller, address, attach.role, found)?;
            let mut target = Target::node(Some(address));
            if lasts
                && let Target::Node {
                    durable, expiry, ..
                } = &mut target
            {
                (*durable, *expiry) = (1, Expiry::Never);
            }
            let accepted = Accepted {
                credit: inlet.config.table.credit.as_u32(),
                ..accepted(target)
            };
            Ok(Granted::In(Arc::clone(inlet), accepted))
        }
        Role::Receiver => {
            let Some(source) = &attach.source else {
                return unsupported("a receiving link requires a source");
            };
            if attach.rcv_settle_mode == ReceiverSettleMode::Second
                && host.config.options.amqp.strict_terminus
            {
                return unsupported("rcv-settle-mode second is not supported; use first");
            }
            let asks_for_state = source.durable > 0 || source.expiry == Expiry::Never;
            let refuses_state = asks_for_state && host.config.options.amqp.strict_terminus;
            let accepted = |source| Accepted {
                source: Some(source),
                target: attach.target.clone(),
                max_message_bytes: 0,
                credit: 0,
                snd_settle_mode: SenderSettleMode::Mixed,
            };
            if source.dynamic {
                if goes_on {
                    return no_terminus();
                }
                if refuses_state {
                    return unsupported("a dynamic source cannot be durable or outlive its link");
                }
                // Nobody else can guess it, and it goes with the link.
                let address: Box<str> =
                    format!("reply/{:032x}", rand::rng().random::<u128>()).into();
                let source = Source {
                    address: Some(address.clone()),
                    dynamic: true,
                    ..Source::default()
                };
                return Ok(Granted::Replies(address, accepted(source)));
            }
            let address = source.address.as_deref().unwrap_or_default();
            let mut outlets = host.outlets.iter();
            let found = outlets.find(|it| bare(&it.config.address) == bare(address));
            let found = found.filter(|_| address.len() <= MAX_ADDRESS);
            let outlet = allowed(host, caller, address, attach.role, found)?;
            let mode = if outlet.moves() { "move" } else { "copy" };
            if source
                .distribution_mode
                .as_deref()
                .is_some_and(|it| it != mode)
            {
                return unsupported(
                    "this address does not support the requested distribution-mode",
                );
            }
            // A message that goes to one client goes to the next free one, whatever it is about.
            let (topics, filter) = match outlet.moves() {
                true => (None, Value::Null),
                false => topic_filter(&source.filter),
            };
            if filter != source.filter && host.config.options.amqp.require_filters {
                return unsupported("a requested filter is not supported on this address");
            }
            let keeps = host.keeps(caller.principal.as_str()) && outlet.can_keep();
            let life = life(source).filter(|_| keeps);
            if goes_on && life.is_none() {
                return no_terminus();
            }
            if refuses_state && life.is_none() {
                return unsupported(
                    "durable sources are not available for this client and address",
                );
            }
            let mut answer = Source {
                distribution_mode: Some(mode.into()),
                outcomes: OUTCOMES.map(Box::from).into(),
                filter,
                ..forgetful(source.clone())
            };
            if let Some(Life(secs)) = life {
                // With its deliveries, from the moment that the link is gone.
                answer.durable = 2;
                answer.timeout_secs = secs.unwrap_or(0);
                answer.expiry = secs.map_or(Expiry::Never, |_| Expiry::LinkDetach);
            }
            let wish = Wish {
                outlet: Arc::clone(outlet),
                topics,
                life,
            };
            Ok(Granted::Out(wish, accepted(answer)))
        }
    }
}

/// The route, if it is there and the client may use it. Both refusals look alike unless the listener discloses them.
fn allowed<'a, T>(
    host: &Host,
    caller: &Caller,
    address: &str,
    role: Role,
    found: Option<&'a T>,
) -> Result<&'a T, No> {
    let may = host.grants.allow(caller, address, role);
    if let Some(found) = found.filter(|_| may) {
        return Ok(found);
    }
    let op = match role {
        Role::Sender => RefusedOp::Publish,
        Role::Receiver => RefusedOp::Subscribe,
    };
    let (condition, text) = match found {
        Some(_) if host.config.options.amqp.reveal_auth_errors => (
            Condition::UnauthorizedAccess,
            "access to this address is denied",
        ),
        _ => (Condition::NotFound, "no such address"),
    };
    Err(No {
        op,
        why: Refusal::NotAuthorized,
        error: ErrorBody::new(condition, text),
    })
}

/// The filter that we apply, a pattern of subjects, and the map that says so to the client. [amqp 4]
fn topic_filter(asked: &Value) -> (Option<Box<str>>, Value) {
    let Value::Map(pairs) = asked else {
        return (None, Value::Null);
    };
    let pattern = |value: &Value| match value {
        Value::Described(both) => match &**both {
            (Value::Ulong(TOPICS), Value::String(text)) => Some(text.clone()),
            (Value::Symbol(name), Value::String(text)) if **name == *TOPICS_NAME => {
                Some(text.clone())
            }
            _ => None,
        },
        _ => None,
    };
    let mut known = pairs
        .iter()
        .filter_map(|pair| Some((pattern(&pair.1)?, pair)));
    match known.next() {
        None => (None, Value::Null),
        Some((pattern, pair)) => (Some(pattern), Value::Map(vec![pair.clone()])),
    }
}

/// What of a target is to outlive its connection: 0 nothing, 1 its configuration, 2 its unsettled deliveries too. [AMQP10 3.5.5]
fn durability(target: &Target) -> u32 {
    match target {
        Target::Node {
            durable, expiry, ..
        } => (*durable).max((*expiry == Expiry::Never).into()),
        Target::Coordinator => 0,
    }
}

/// How long a link is to outlive its connection; `None` when it goes with it.
fn life(source: &Source) -> Option<Life> {
    match source.expiry {
        Expiry::Never => Some(Life(None)),
        _ if source.durable > 0 && source.timeout_secs > 0 => Some(Life(Some(source.timeout_secs))),
        _ => None,
    }
}

/// The source as it is answered: without what is not kept, and without filters that are not applied.
fn forgetful(source: Source) -> Source {
    Source {
        durable: 0,
        expiry: Expiry::LinkDetach,
        timeout_secs: 0,
        filter: Value::Null,
        ..source
    }
}
