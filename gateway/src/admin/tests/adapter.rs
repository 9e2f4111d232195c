//! A fake adapter without I/O, controlled by the test.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use schemars::JsonSchema;
use serde::Deserialize;
use weida_engine::access::auth::PrincipalKind;
use weida_engine::adapter::{
    Adapter, AnyAdapter, ClientSession, Component, ComponentContext, ComponentError, ComponentSpec,
    EndContext, GatewaySettings, Instance, InstanceCaps, Reloadable, Role, SinkCaps, SourceCaps,
    Task,
};
use weida_engine::config::{Bind, BrokerConfig, Diagnostics, Empty, ListenerConfig};
use weida_engine::{TopicSyntax, WEIDA};

pub(super) const SLASHES: TopicSyntax = TopicSyntax::new('/').single_level("+").multi_level("#");

pub(super) fn adapters() -> Vec<AnyAdapter> {
    vec![
        AnyAdapter::new::<FakeAdapter<ListenerConfig>>(),
        AnyAdapter::new::<FakeAdapter<BrokerConfig>>(),
    ]
}

/// State shared with the fake components: what they report, and the calls they received.
#[derive(Debug, Default)]
pub(super) struct FakeState {
    pub(super) store_fails: AtomicBool,
    /// The arguments of each call to `end_session`.
    pub(super) ended: Mutex<Vec<(u64, bool)>>,
}

struct FakeAdapter<R>(R);

#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(default)]
struct FakeSource {
    topics: Vec<String>,
    prefixes: Vec<String>,
}

struct FakeComponent {
    /// The listener's name, if this is a listener.
    listener: Option<Arc<str>>,
    fake: Arc<FakeState>,
}

impl<R: Role> Adapter for FakeAdapter<R> {
    const PROTOCOL: &'static str = "fake";
    const TITLE: &'static str = "Fake";
    const SCHEMES: &'static [&'static str] = &["fake"];

    type Role = R;
    type Options = Empty;
    type Source = FakeSource;
    type Sink = Empty;
    type Component = FakeComponent;

    fn check_instance(
        _: &mut Instance<Self>,
        _: &GatewaySettings,
        _: &mut Diagnostics,
    ) -> InstanceCaps {
        InstanceCaps {
            principals: vec![PrincipalKind::Anonymous],
            ..InstanceCaps::default()
        }
    }

    fn source_caps(
        source: &mut FakeSource,
        _: &EndContext<'_, Self>,
        _: &mut Diagnostics,
    ) -> SourceCaps {
        let mut caps = SourceCaps::new(&SLASHES);
        caps.topics.filters.clone_from(&source.topics);
        caps.topics.prefixes.clone_from(&source.prefixes);
        caps
    }

    fn sink_caps(_: &mut Empty, _: &EndContext<'_, Self>, _: &mut Diagnostics) -> SinkCaps {
        SinkCaps::new(&WEIDA)
    }

    async fn build(
        spec: &ComponentSpec<Self>,
        cx: ComponentContext,
    ) -> Result<(FakeComponent, Task), ComponentError> {
        let is_listener = R::KIND == ListenerConfig::KIND;
        let handle = FakeComponent {
            listener: is_listener.then(|| Arc::clone(&spec.instance().name)),
            fake: cx.shared(),
        };
        Ok((handle, Task::new(|_| std::future::pending())))
    }
}

impl<R: Role> Reloadable<FakeAdapter<R>> for FakeComponent {}

impl Component for FakeComponent {
    fn local_addresses(&self) -> Vec<(Arc<str>, Bind)> {
        let bound = |name| (name, Bind::Ip(([127, 0, 0, 1], 1883).into()));
        self.listener.iter().cloned().map(bound).collect()
    }

    fn sessions(&self) -> Vec<ClientSession> {
        let session = |listener: &Arc<str>| ClientSession {
            number: 7,
            listener: Some(listener.to_string()),
            client_id: "a/b".into(),
            principal: "anonymous".into(),
            connected: true,
            ..ClientSession::default()
        };
        self.listener.iter().map(session).collect()
    }

    fn subscriptions(&self, _number: u64) -> Vec<String> {
        vec!["plant/#".to_owned()]
    }

    fn end_session(&self, number: u64, purge: bool) -> bool {
        self.fake.ended.lock().unwrap().push((number, purge));
        true
    }

    fn is_persisting(&self) -> bool {
        !self.fake.store_fails.load(Ordering::Relaxed)
    }
}
