//! The web console and the JSON API (`/api/v1`) of a node.
//!
//! The console is a client of the node's gRPC API, which it calls within the process ([`Api`]). Every
//! action, row and JSON response is requested with the visitor's credentials, so the node's own rules
//! authorize it. Only the status pages share one sample of the cluster (`sampler`), which any visitor
//! with the role `monitor` may see.
//!
//! `gate` checks each request. `pages` builds each page from the components in `html`, which escape
//! all text. A script only refreshes pages, so every page also works without it.

mod action;
mod assets;
mod backend;
mod changes;
mod doctor;
mod error;
mod gate;
mod grpc;
mod history;
mod html;
mod json;
mod origin;
mod pages;
mod params;
mod paths;
mod sampler;
mod sessions;
mod visit;

use std::sync::Arc;

use axum::{Router, middleware};

use self::visit::Shared;
pub use self::{
    backend::{Access, Backend, Rejection, Settings, TokenHash},
    grpc::Api,
};

/// The console of one node.
#[derive(Debug)]
pub struct Console(Arc<Shared>);

impl Console {
    #[must_use]
    pub fn new(backend: Arc<dyn Backend>, settings: Settings) -> Self {
        Self(Arc::new(Shared::new(backend, settings)))
    }

    /// Returns the routes. Each request must carry the extensions that [`Backend::admit`] expects.
    pub fn router(&self) -> Router {
        let admit = middleware::from_fn_with_state(Arc::clone(&self.0), gate::admit);
        let check = middleware::from_fn_with_state(Arc::clone(&self.0), gate::check);
        let protected = pages::router().merge(json::router()).layer(admit);
        let public = pages::login::router(Arc::clone(&self.0)).merge(assets::router());
        protected.merge(public).layer(check)
    }

    /// Samples the cluster's status for the pages and their charts. Never returns.
    pub async fn sample(&self) {
        Box::pin(self.0.sampler.run(self.0.backend.own_api())).await;
    }
}
