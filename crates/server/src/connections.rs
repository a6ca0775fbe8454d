//! Limits the open connections, so that clients cannot take the files that probes, peers and loads of models need.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderValue, header};
use axum::response::Response;
use axum::{Router, middleware};
use distkv_node::accounts::Accounts;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::error::ApiError;
use super::{access_log, messages};

/// Each has buffers that the budget for requests does not count.
const MAX_CONNECTIONS: usize = 16_384;
/// The most bytes of a request's header, and of what a connection buffers in each direction.
pub(super) const BUFFER_BYTES: usize = 128 << 10;
/// A connection beyond the limit is closed after this time, to make room for the next.
pub(super) const SPARE_TIME: Duration = Duration::from_secs(2);

pub(super) struct HttpConnections {
    limit: usize,
    regular: Arc<Semaphore>,
    spare: Arc<Semaphore>,
}

/// One connection's place.
pub(super) struct ConnectionPlace {
    _permit: OwnedSemaphorePermit,
    /// Set for a connection beyond this limit.
    pub exceeded: Option<usize>,
}

impl HttpConnections {
    /// Clients get half of the files that the process may open.
    pub fn of_process() -> Self {
        let files = getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize);
        let limit = (files / 2).min(MAX_CONNECTIONS);
        Self { limit, regular: Semaphore::new(limit).into(), spare: Semaphore::new(limit.div_ceil(4)).into() }
    }

    /// Waits until there is a place of either kind.
    pub async fn place(&self) -> ConnectionPlace {
        let (permit, exceeded) = tokio::select! {
            biased;
            permit = self.regular.clone().acquire_owned() => (permit, None),
            permit = self.spare.clone().acquire_owned() => (permit, Some(self.limit)),
        };
        ConnectionPlace { _permit: permit.expect("the semaphores are never closed"), exceeded }
    }
}

/// What a connection beyond the `limit` gets of `app`: only the routes of probes and peers.
pub(super) fn beyond(limit: usize, app: Router, accounts: Option<Arc<Accounts>>) -> Router {
    let paths = ["/health", "/ready", "/version", "/metrics", distkv_node::peer::channel::PATH];
    let refuse =
        async move || ApiError::overloaded(format!("overloaded: this node has its limit of {limit} connections"));
    let close = async |mut response: Response| {
        response.headers_mut().entry(header::CONNECTION).or_insert(HeaderValue::from_static("close"));
        response
    };
    let refusing = Router::new()
        .fallback(refuse)
        .layer(middleware::from_fn(messages::envelope))
        .layer(middleware::from_fn_with_state(accounts, access_log::log));
    let routes =
        paths.into_iter().fold(refusing, |routes, path| routes.route(path, axum::routing::any_service(app.clone())));
    routes.layer(middleware::map_response(close))
}
