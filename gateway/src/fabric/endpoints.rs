//! What is bound at the paths of the weida listeners.
//!
//! A path has one endpoint for as long as anybody holds it. That can be somebody who served a route that is gone, such as the connection of
//! a client that has sent nothing since; a route that needs the path then gets what is there.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use weida::{Publisher, Replier};

use super::WeidaSide;
use super::pump::PullEndpoint;

/// The endpoints of one configuration, by path: one for each weida listener.
#[derive(Default)]
pub(super) struct Endpoints {
    publishers: HashMap<String, Arc<[Arc<Publisher>]>>,
    pullers: HashMap<String, Vec<Arc<PullEndpoint>>>,
    repliers: HashMap<String, Vec<Arc<Replier>>>,
}

/// All that is bound at one weida listener, whoever holds it.
#[derive(Debug, Default)]
pub(super) struct Held {
    publishers: Known<Publisher>,
    pullers: Known<PullEndpoint>,
    repliers: Known<Replier>,
}

type Known<E> = Mutex<HashMap<String, Weak<E>>>;

impl Endpoints {
    /// Goes on with whatever is bound at the path.
    pub(super) fn keep(&mut self, before: &Self, path: &str) {
        if let Some(publishers) = before.publishers.get(path) {
            self.publishers
                .insert(path.to_owned(), Arc::clone(publishers));
        }
        if let Some(pullers) = before.pullers.get(path) {
            self.pullers.insert(path.to_owned(), pullers.clone());
        }
        if let Some(repliers) = before.repliers.get(path) {
            self.repliers.insert(path.to_owned(), repliers.clone());
        }
    }

    /// Paths at which something is published.
    pub(super) fn published(&self) -> impl Iterator<Item = &String> {
        self.publishers.keys()
    }

    /// The publishers of a path, which all routes to it share.
    pub(super) fn publishers(
        &mut self,
        path: &str,
        sides: &[WeidaSide],
        publish: impl Fn(&WeidaSide) -> Result<Publisher, weida::Error>,
    ) -> Result<Arc<[Arc<Publisher>]>, weida::Error> {
        if let Some(publishers) = self.publishers.get(path) {
            return Ok(Arc::clone(publishers));
        }
        let each = sides
            .iter()
            .map(|side| at(&side.held.publishers, path, || publish(side)));
        let publishers: Arc<[_]> = each.collect::<Result<_, _>>()?;
        self.publishers
            .insert(path.to_owned(), Arc::clone(&publishers));
        Ok(publishers)
    }

    /// The pullers of a path.
    pub(super) fn pullers(
        &mut self,
        path: &str,
        sides: &[WeidaSide],
    ) -> Result<Vec<Arc<PullEndpoint>>, weida::Error> {
        let each = sides.iter().map(|side| {
            at(&side.held.pullers, path, || {
                side.listener.puller(path).map(PullEndpoint::new)
            })
        });
        let pullers: Vec<_> = each.collect::<Result<_, _>>()?;
        self.pullers.insert(path.to_owned(), pullers.clone());
        Ok(pullers)
    }

    /// The repliers of a path.
    pub(super) fn repliers(
        &mut self,
        path: &str,
        sides: &[WeidaSide],
    ) -> Result<Vec<Arc<Replier>>, weida::Error> {
        let each = sides
            .iter()
            .map(|side| at(&side.held.repliers, path, || side.listener.replier(path)));
        let repliers: Vec<_> = each.collect::<Result<_, _>>()?;
        self.repliers.insert(path.to_owned(), repliers.clone());
        Ok(repliers)
    }
}

/// The endpoint at a path of one listener: the one that is there, or a new one.
fn at<E>(
    known: &Known<E>,
    path: &str,
    bind: impl FnOnce() -> Result<E, weida::Error>,
) -> Result<Arc<E>, weida::Error> {
    let mut known = known.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(endpoint) = known.get(path).and_then(Weak::upgrade) {
        return Ok(endpoint);
    }
    let endpoint = Arc::new(bind()?);
    known.retain(|_, it| it.strong_count() > 0);
    known.insert(path.to_owned(), Arc::downgrade(&endpoint));
    Ok(endpoint)
}
