//! One process of a gateway: real engines, and the real sink between a writer and its readers.

use std::sync::Arc;

use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use weida_core::Filter;
use weida_engine::adapter::memory::MemoryRouteStore;
use weida_engine::adapter::{RouteSpec, RouteStats};
use weida_engine::engine::{RouteEnds, RouteStore};
use weida_engine::{
    ComponentContext, Engine, RouteId, RouteTable, RouteTableError, SinkHandle, SourceHandle,
};

use super::super::resends::Resends;
use super::super::{PathSink, Reader, Readers};
use crate::routes::route::WeidaRoute;
use crate::routes::sink::Publishers;

/// The parts of a route that outlast a crash.
pub(super) struct Deployed {
    pub(super) spec: Arc<RouteSpec>,
    pub(super) store: Arc<MemoryRouteStore>,
}

/// One configuration of a running route.
#[derive(Debug, Clone)]
struct Running {
    spec: Arc<RouteSpec>,
    ends: RouteEnds,
    stats: Arc<RouteStats>,
}

impl RouteTable for Running {
    fn source(&self, _: &RouteId) -> Result<SourceHandle, RouteTableError> {
        Ok(self.ends.source())
    }

    fn sink(&self, _: &RouteId) -> Result<SinkHandle, RouteTableError> {
        self.ends.sink().ok_or(RouteTableError::SinkTaken)
    }

    fn stats(&self, _: &RouteId) -> Arc<RouteStats> {
        Arc::clone(&self.stats)
    }
}

impl Running {
    fn start(route: &Deployed, tasks: &mut JoinSet<()>) -> Self {
        let store = Arc::<MemoryRouteStore>::clone(&route.store) as Arc<dyn RouteStore>;
        let engine = Engine::new(route.spec.route.id.clone(), Some(store));
        let ends = engine.prepare(route.spec.settings.clone());
        ends.activate();
        tasks.spawn(engine.run(CancellationToken::new()));
        Self {
            spec: Arc::clone(&route.spec),
            ends,
            stats: Arc::default(),
        }
    }

    fn reload(&mut self) {
        self.ends = self.ends.engine().prepare(self.spec.settings.clone());
        self.ends.activate();
    }

    fn weida_route(&self) -> Arc<WeidaRoute> {
        let context = ComponentContext::new(Arc::new(self.clone()));
        WeidaRoute::new(&self.spec, &context).unwrap()
    }
}

/// Dropping this is a crash: its tasks are aborted before they can write to a store.
pub(super) struct Gateway {
    tasks: JoinSet<()>,
    /// Empty if the only "reader" is a direct route. Each has the lock that its sinks pass on.
    writers: Vec<(Running, Arc<Mutex<Resends>>)>,
    readers: Vec<Running>,
    published: watch::Sender<Arc<Readers>>,
}

impl Gateway {
    pub(super) fn start(writers: &[Deployed], readers: &[Deployed]) -> Self {
        let mut tasks = JoinSet::new();
        let mut start = |route| Running::start(route, &mut tasks);
        let writers = Vec::from_iter(writers.iter().map(|writer| (start(writer), Arc::default())));
        let readers = Vec::from_iter(readers.iter().map(start));
        let all = Vec::from_iter(readers.iter().map(reader_of_path));
        let published = watch::Sender::new(Arc::new(Readers::new(all)));
        let mut gateway = Self {
            tasks,
            writers,
            readers,
            published,
        };
        for writer in 0..gateway.writers.len() {
            gateway.start_path(writer);
        }
        gateway
    }

    fn start_path(&mut self, writer: usize) {
        let (writer, turn) = &self.writers[writer];
        let publishers = Publishers {
            has_readers: true,
            ..Publishers::default()
        };
        let sink = PathSink::new(
            writer.weida_route(),
            Arc::new(publishers),
            writer.ends.sink().unwrap(),
            self.published.subscribe(),
            None,
        );
        let turn = Arc::clone(turn);
        self.tasks
            .spawn(sink.run(turn, Arc::default(), CancellationToken::new()));
    }

    pub(super) fn source(&self, index: usize) -> SourceHandle {
        let writer = self.writers.get(index);
        writer
            .map_or(&self.readers[0], |(writer, _)| writer)
            .ends
            .source()
    }

    pub(super) fn sink(&self, reader: usize) -> SinkHandle {
        self.readers[reader].ends.sink().unwrap()
    }

    pub(super) fn reader(&self, reader: usize) -> &Engine {
        self.readers[reader].ends.engine()
    }

    pub(super) fn engines(&self) -> impl Iterator<Item = &Engine> {
        let routes = self
            .writers
            .iter()
            .map(|(writer, _)| writer)
            .chain(&self.readers);
        routes.map(|route| route.ends.engine())
    }

    pub(super) fn reload_writer(&mut self, index: usize) {
        if let Some((writer, _)) = self.writers.get_mut(index) {
            writer.reload();
            self.start_path(index);
        }
    }

    /// Closes a writer until its next reload.
    pub(super) fn disable_writer(&self, index: usize) {
        self.writers[index].0.ends.close();
    }

    pub(super) fn reload_reader(&mut self, reader: usize, spec: &Arc<RouteSpec>) {
        self.readers[reader].spec = Arc::clone(spec);
        self.readers[reader].reload();
        let mut all = self.published.borrow().to_vec();
        all[reader] = reader_of_path(&self.readers[reader]);
        self.published.send_replace(Arc::new(Readers::new(all)));
    }
}

fn reader_of_path(route: &Running) -> Arc<Reader> {
    let filters = route.spec.route.filters.iter();
    Arc::new(Reader {
        route: route.weida_route(),
        path: "/path".to_owned(),
        filters: Vec::from_iter(filters.map(|filter| filter.parse::<Filter>().unwrap())),
    })
}
