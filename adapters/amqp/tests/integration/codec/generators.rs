//! Proptest strategies for AMQP values, performatives and messages.

use bytes::Bytes;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use weida_amqp::amqp10::codec::{
    Attach, Begin, DeliveryState, Detach, Disposition, ErrorBody, ExpiryPolicy, Flow, Message,
    MessageHeader, MessageProperties, Open, Performative, ReceiverSettleMode, Role, Section,
    SenderSettleMode, Source, Target, Transfer, Value,
};

fn text() -> impl Strategy<Value = Box<str>> {
    prop_oneof![".{0,12}", "[a-z]{250,260}"].prop_map(Into::into)
}

fn octets() -> impl Strategy<Value = Bytes> {
    prop_oneof![vec(any::<u8>(), 0..20), vec(any::<u8>(), 250..260)].prop_map(Into::into)
}

pub(crate) fn any_value() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::Boolean),
        any::<u8>().prop_map(Value::Ubyte),
        any::<u16>().prop_map(Value::Ushort),
        any::<u32>().prop_map(Value::Uint),
        any::<u64>().prop_map(Value::Ulong),
        any::<i8>().prop_map(Value::Byte),
        any::<i16>().prop_map(Value::Short),
        any::<i32>().prop_map(Value::Int),
        any::<i64>().prop_map(Value::Long),
        any::<f32>().prop_map(Value::Float),
        any::<f64>().prop_map(Value::Double),
        any::<char>().prop_map(Value::Char),
        any::<i64>().prop_map(Value::Timestamp),
        any::<[u8; 16]>().prop_map(Value::Uuid),
        octets().prop_map(Value::Binary),
        text().prop_map(Value::String),
        text().prop_map(Value::Symbol),
    ];
    leaf.prop_recursive(4, 24, 4, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Value::List),
            vec((inner.clone(), inner.clone()), 0..4).prop_map(Value::Map),
            (inner.clone(), inner).prop_map(|pair| Value::Described(Box::new(pair))),
        ]
    })
}

fn symbols() -> impl Strategy<Value = Vec<Box<str>>> {
    vec(text(), 0..3)
}

fn any_error() -> impl Strategy<Value = Option<ErrorBody>> {
    let error = (text(), option::of(text())).prop_map(|(condition, description)| ErrorBody {
        condition,
        description,
    });
    option::of(error)
}

fn any_expiry() -> impl Strategy<Value = ExpiryPolicy> {
    prop_oneof![
        Just(ExpiryPolicy::LinkDetach),
        Just(ExpiryPolicy::SessionEnd),
        Just(ExpiryPolicy::ConnectionClose),
        Just(ExpiryPolicy::Never),
    ]
}

fn any_role() -> impl Strategy<Value = Role> {
    prop_oneof![Just(Role::Sender), Just(Role::Receiver)]
}

fn any_state() -> impl Strategy<Value = DeliveryState> {
    prop_oneof![
        any::<(u32, u64)>()
            .prop_map(|(section, offset)| DeliveryState::Received { section, offset }),
        Just(DeliveryState::Accepted),
        any_error().prop_map(DeliveryState::Rejected),
        Just(DeliveryState::Released),
        any::<(bool, bool)>().prop_map(|(delivery_failed, undeliverable_here)| {
            DeliveryState::Modified {
                delivery_failed,
                undeliverable_here,
            }
        }),
    ]
}

fn any_source() -> impl Strategy<Value = Source> {
    let durability = (0u32..3, any_expiry(), any::<u32>(), any::<bool>());
    let more = (option::of(text()), any_value(), symbols(), symbols());
    (option::of(text()), durability, more).prop_map(|(address, durability, more)| Source {
        address,
        durable: durability.0,
        expiry: durability.1,
        timeout_secs: durability.2,
        dynamic: durability.3,
        distribution_mode: more.0,
        filter: more.1,
        outcomes: more.2,
        capabilities: more.3,
    })
}

fn any_target() -> impl Strategy<Value = Target> {
    let durability = (0u32..3, any_expiry(), any::<u32>(), any::<bool>());
    let node = (option::of(text()), durability, symbols()).prop_map(
        |(address, durability, capabilities)| Target::Node {
            address,
            durable: durability.0,
            expiry: durability.1,
            timeout_secs: durability.2,
            dynamic: durability.3,
            capabilities,
        },
    );
    prop_oneof![4 => node, 1 => Just(Target::Coordinator)]
}

fn any_attach() -> impl Strategy<Value = Attach> {
    let modes = (
        prop_oneof![
            Just(SenderSettleMode::Unsettled),
            Just(SenderSettleMode::Settled),
            Just(SenderSettleMode::Mixed)
        ],
        prop_oneof![
            Just(ReceiverSettleMode::First),
            Just(ReceiverSettleMode::Second)
        ],
    );
    let termini = (option::of(any_source()), option::of(any_target()));
    let more = (
        any::<bool>(),
        option::of(any::<u32>()),
        option::of(any::<u64>()),
    );
    let name = (text(), any::<u32>(), any_role());
    (name, modes, termini, more).prop_map(|(name, modes, termini, more)| Attach {
        snd_settle_mode: modes.0,
        rcv_settle_mode: modes.1,
        source: termini.0,
        target: termini.1,
        unsettled: more.0.then(|| Value::Map(Vec::new())),
        incomplete_unsettled: more.0,
        initial_delivery_count: more.1,
        max_message_size: more.2,
        ..Attach::new(&name.0, name.1, name.2)
    })
}

pub(crate) fn any_performative() -> impl Strategy<Value = Performative> {
    prop_oneof![
        (text(), option::of(text()), any::<(u32, u16, Option<u32>)>()).prop_map(
            |(container_id, hostname, (max_frame_size, channel_max, idle_timeout_millis))| {
                Performative::Open(Open {
                    container_id,
                    hostname,
                    max_frame_size,
                    channel_max,
                    idle_timeout_millis,
                    product: None,
                    is_refusal: false,
                })
            }
        ),
        any::<(Option<u16>, u32, u32, u32, u32)>().prop_map(|fields| {
            Performative::Begin(Begin {
                remote_channel: fields.0,
                next_outgoing_id: fields.1,
                incoming_window: fields.2,
                outgoing_window: fields.3,
                handle_max: fields.4,
            })
        }),
        any_attach().prop_map(|attach| Performative::Attach(Box::new(attach))),
        (
            any::<[u32; 4]>(),
            any::<[Option<u32>; 4]>(),
            any::<[bool; 2]>()
        )
            .prop_map(|(windows, link, flags)| {
                Performative::Flow(Flow {
                    next_incoming_id: Some(windows[0]),
                    incoming_window: windows[1],
                    next_outgoing_id: windows[2],
                    outgoing_window: windows[3],
                    handle: link[0],
                    delivery_count: link[1],
                    link_credit: link[2],
                    available: link[3],
                    drain: flags[0],
                    echo: flags[1],
                })
            }),
        (
            any_role(),
            any::<(u32, Option<u32>, bool)>(),
            option::of(any_state())
        )
            .prop_map(|(role, (first, last, settled), state)| {
                Performative::Disposition(Disposition {
                    role,
                    first,
                    last,
                    settled,
                    state,
                })
            }),
        (any::<(u32, bool)>(), any_error()).prop_map(|((handle, closed), error)| {
            Performative::Detach(Detach {
                handle,
                closed,
                error,
            })
        }),
        any_error().prop_map(Performative::End),
        any_error().prop_map(Performative::Close),
    ]
}

pub(crate) fn any_transfer() -> impl Strategy<Value = Transfer> {
    let tag = vec(any::<u8>(), 0..=32).prop_map(Bytes::from);
    let numbers = any::<(u32, Option<u32>, Option<u32>)>();
    (numbers, option::of(tag), any::<[bool; 4]>()).prop_map(|(numbers, delivery_tag, flags)| {
        Transfer {
            handle: numbers.0,
            delivery_id: numbers.1,
            delivery_tag,
            message_format: numbers.2,
            settled: flags[0].then_some(true),
            more: flags[1],
            resume: flags[2],
            aborted: flags[3],
        }
    })
}

pub(crate) fn any_message() -> impl Strategy<Value = Message> {
    let map = || {
        let pairs = vec((text().prop_map(Value::String), any_value()), 0..4);
        prop_oneof![Just(Value::Null), pairs.prop_map(Value::Map)]
    };
    let header =
        any::<(bool, Option<u8>, Option<u32>, bool, u32)>().prop_map(|fields| MessageHeader {
            durable: fields.0,
            priority: fields.1,
            ttl_millis: fields.2,
            first_acquirer: fields.3,
            delivery_count: fields.4,
        });
    let ids = (any_value(), any_value(), option::of(octets()));
    let names = [(); 6].map(|()| option::of(text()));
    let numbers = any::<(Option<i64>, Option<i64>, Option<u32>)>();
    let properties = (ids, names, numbers).prop_map(|(ids, names, numbers)| {
        let [
            to,
            subject,
            reply_to,
            content_type,
            content_encoding,
            group_id,
        ] = names;
        MessageProperties {
            message_id: ids.0,
            user_id: ids.2,
            to,
            subject,
            reply_to,
            correlation_id: ids.1,
            content_type,
            content_encoding,
            absolute_expiry_time: numbers.0,
            creation_time: numbers.1,
            reply_to_group_id: group_id.clone(),
            group_id,
            group_sequence: numbers.2,
        }
    });
    let body = vec(octets().prop_map(Section::Data), 0..3);
    (header, properties, [map(), map(), map(), map()], body).prop_map(
        |(header, properties, maps, body)| {
            let [delivery, message, application, footer] = maps;
            Message {
                header,
                delivery_annotations: delivery,
                message_annotations: message,
                properties,
                application_properties: application,
                body,
                footer,
            }
        },
    )
}
