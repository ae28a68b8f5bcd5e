//! The state that all requests share, and the context of one admitted request.

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::{
    backend::{Access, Backend, Settings},
    changes::Searcher,
    params::Params,
    sampler::Sampler,
    sessions::Sessions,
};

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) settings: Settings,
    pub(crate) sessions: Sessions,
    pub(crate) sampler: Sampler,
    pub(crate) searcher: Searcher,
    /// One run of the doctor at a time, because it connects to every source.
    pub(crate) doctor: Semaphore,
}

impl Shared {
    pub(crate) fn new(backend: Arc<dyn Backend>, settings: Settings) -> Self {
        Self {
            backend,
            sessions: Sessions::new(settings.port),
            settings,
            sampler: Sampler::default(),
            searcher: Searcher::default(),
            doctor: Semaphore::new(1),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Visit {
    pub(crate) shared: Arc<Shared>,
    pub(crate) access: Access,
    pub(crate) params: Params,
    /// The visitor has signed in with a token, and so can sign out.
    pub(crate) has_session: bool,
    /// `light`, `dark`, or empty for the system's theme.
    pub(crate) theme: &'static str,
}
