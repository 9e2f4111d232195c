//! Runs the adapters on loopback sockets, with routes in memory and peers that write raw bytes.

mod batches;
mod destination;
mod fuzzing;
mod influx;
mod listener;
mod redirects;
mod server;

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::{
    Adapter, ComponentSpec, EndContext, EndScope, GatewaySettings, Instance, RouteEndSpec,
    RouteSpec, SinkCaps, SourceCaps,
};
use weida_engine::config::{Config, Diagnostics, Section, testing};
use weida_engine::{ComponentContext, Route, Template};

use crate::routes::topic::TOPICS;

/// Shorter than the timers that the tests skip, so that it cannot outlast a wrong one.
const TIMEOUT: Duration = Duration::from_secs(20);

fn parse<T: Config>(toml: &str) -> T {
    let mut out = Diagnostics::default();
    let value = testing::section(toml).parse(&mut out);
    assert!(!out.has_errors(), "{}", out.to_text(false));
    value.unwrap()
}

/// Returns the configuration of a component without routes, and the result of checking it.
fn check<A: Adapter>(toml: &str) -> (ComponentSpec<A>, Diagnostics) {
    let section = testing::section(toml);
    let mut out = Diagnostics::default();
    let mut reader = section.reader();
    let mut instance = Instance {
        name: "web".into(),
        common: reader.read(&mut out).unwrap(),
        options: reader.read(&mut out).unwrap(),
        section,
    };
    reader.finish(&mut out);
    let settings = GatewaySettings {
        drain_timeout: Duration::from_secs(1),
        ..GatewaySettings::default()
    };
    A::check_instance(&mut instance, &settings, &mut out);
    let spec = ComponentSpec {
        instances: vec![instance],
        sources: Vec::new(),
        sinks: Vec::new(),
        acl: Vec::new(),
        settings: Arc::new(settings),
    };
    (spec, out)
}

fn component<A: Adapter>(toml: &str) -> ComponentSpec<A> {
    let (spec, out) = check(toml);
    assert!(!out.has_errors(), "{}", out.to_text(false));
    spec
}

fn sink_caps<A: Adapter>(spec: &ComponentSpec<A>, to: &str) -> (SinkCaps, Diagnostics) {
    let cx = EndContext {
        instances: vec![spec.instance()],
        section: &testing::section(to),
        scope: EndScope {
            route: "r",
            is_request: false,
            source: None,
            listeners: &[],
            settings: &spec.settings,
        },
    };
    let mut out = Diagnostics::default();
    (A::sink_caps(&mut parse(to), &cx, &mut out), out)
}

/// Returns one end of a route with default settings.
fn route_end<T: Config>(
    name: &str,
    toml: &str,
    sink: SinkCaps,
    is_request: bool,
) -> RouteEndSpec<T> {
    let template = Template::parse(sink.template.as_deref().unwrap_or("{topic}"), sink.syntax);
    let route = Route {
        is_request,
        source_syntax: &TOPICS,
        ..Route::new(name.into(), template.unwrap())
    };
    let spec = RouteSpec::new(route, SourceCaps::new(&TOPICS), sink);
    RouteEndSpec {
        instance: "web".into(),
        config: parse(toml),
        section: Section::default(),
        route_section: Section::default(),
        spec: Arc::new(spec),
    }
}

/// Builds and runs a component. It stops when the returned tasks are dropped.
async fn start<A: Adapter>(
    spec: &ComponentSpec<A>,
    cx: ComponentContext,
) -> (A::Component, JoinSet<()>) {
    let (component, task) = A::build(spec, cx).await.unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { task.run(CancellationToken::new()).await.unwrap() });
    (component, tasks)
}
