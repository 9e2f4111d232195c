//! Tests that the gateway exits when an adapter's task panics, returns early or fails to start.

use tokio_util::sync::CancellationToken;
use weida_engine::adapter::{
    AnyAdapter, ComponentError, ComponentSpec, EndContext, GatewaySettings, Instance, InstanceCaps,
    SinkCaps, SourceCaps, Task,
};
use weida_engine::config::{BrokerConfig, Diagnostics, Empty};
use weida_engine::{Adapter, ComponentContext, WEIDA};
use weida_gateway::config::{self, ConfigInput};
use weida_gateway::process::ExitStatus;
use weida_testkit::TIMEOUT;

/// An adapter whose task fails in the way selected by the broker's name.
struct Failing;

impl Adapter for Failing {
    const PROTOCOL: &str = "failing";
    const TITLE: &str = "Failing";
    const SCHEMES: &[&str] = &["failing"];

    type Role = BrokerConfig;
    type Options = Empty;
    type Source = Empty;
    type Sink = Empty;
    type Component = ();

    fn check_instance(
        _: &mut Instance<Self>,
        _: &GatewaySettings,
        _: &mut Diagnostics,
    ) -> InstanceCaps {
        InstanceCaps::default()
    }

    fn source_caps(_: &mut Empty, _: &EndContext<'_, Self>, _: &mut Diagnostics) -> SourceCaps {
        SourceCaps::new(&WEIDA)
    }

    fn sink_caps(_: &mut Empty, _: &EndContext<'_, Self>, _: &mut Diagnostics) -> SinkCaps {
        SinkCaps::new(&WEIDA)
    }

    async fn build(
        spec: &ComponentSpec<Self>,
        _: ComponentContext,
    ) -> Result<((), Task), ComponentError> {
        let task = match &*spec.instance().name {
            "panics" => Task::new(async |_| panic!("as the test intends")),
            "returns" => Task::new(async |_| Ok(())),
            _ => Task::after(async { Err(ComponentError::new("the device is busy")) }),
        };
        Ok(((), task))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn task_that_ends_by_itself_ends_the_process() {
    for name in ["panics", "returns", "cannot-open"] {
        let folder = tempfile::tempdir().unwrap();
        let input = ConfigInput {
            file: folder.path().join("gateway.toml"),
            adapters: vec![AnyAdapter::new::<Failing>()],
            ..ConfigInput::default()
        };
        let text = format!(
            "admin.bind = '127.0.0.1:0'\nstore.min_free_disk = '0B'\n\
             [[broker]]\nname = '{name}'\nurl = 'failing://localhost'\n"
        );
        let (config, _) = config::load_text(&input, text).unwrap();
        let run = Box::pin(weida_gateway::start(config, CancellationToken::new(), drop));
        let report = tokio::time::timeout(TIMEOUT, run).await;
        assert_eq!(report.unwrap().exit, ExitStatus::Fatal, "{name}");
    }
}
