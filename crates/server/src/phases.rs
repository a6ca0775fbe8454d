//! The phases of the HTTP server: loading, serving and draining.

use std::future::Future;
use std::io;
use std::sync::Arc;

use distkv_node::LoadProgress;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use super::accept::{HttpListener, HttpRoutes};
use super::state::ServerState;
use super::{loading, peer_router, router};

/// An HTTP server that accepts connections in a task of the current runtime, until it is drained or dropped.
pub struct HttpServer {
    routes: watch::Sender<HttpRoutes>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
    runtime: Handle,
}

impl HttpServer {
    /// Starts a server that responds to every request with 503 and `progress`, until it is opened. `origins` are the
    /// additional CORS origins.
    pub fn loading(listener: HttpListener, progress: Arc<LoadProgress>, origins: Vec<String>) -> Self {
        let app = loading::router(progress, origins);
        Self::start(listener, HttpRoutes { plaintext: app.clone(), app, accounts: None })
    }

    fn start(listener: HttpListener, routes: HttpRoutes) -> Self {
        let (routes, current) = watch::channel(routes);
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(listener.serve(current, async { drop(stopped.await) }));
        Self { routes, stop, task, runtime: Handle::current() }
    }

    /// Serves the API from now on.
    pub fn open(&self, state: &Arc<ServerState>) {
        let _entered = self.runtime.enter();
        state.start();
        self.routes.send_replace(api(state));
    }

    /// Serves only the requests that other nodes forward from now on.
    pub fn open_to_peers(&self, state: &Arc<ServerState>) {
        let _entered = self.runtime.enter();
        state.start();
        let app = peer_router(state.clone(), "this port accepts only requests from other nodes");
        self.routes.send_replace(HttpRoutes { plaintext: app.clone(), app, accounts: None });
    }

    /// New generation requests get 503 while running ones finish, then the listener closes. Requests that outlast the
    /// drain limit fail with an error that tells their clients to retry.
    pub async fn drain(self, state: &Arc<ServerState>) -> io::Result<()> {
        let Self { stop, task, .. } = self;
        let listener = task.abort_handle();
        let close = async {
            drop(stop);
            task.await.map_err(io::Error::other)
        };
        state.finish_requests(state.drain_limit, close).await.unwrap_or_else(|| {
            listener.abort();
            Ok(())
        })
    }
}

fn api(state: &Arc<ServerState>) -> HttpRoutes {
    let plaintext = peer_router(state.clone(), "this server requires TLS; use https://");
    HttpRoutes { app: router(state.clone()), plaintext, accounts: Some(state.accounts.clone()) }
}

/// Serves the API of a node that is already loaded until `shutdown` resolves, then [drains](HttpServer::drain).
pub async fn serve(
    listener: impl Into<HttpListener>,
    state: Arc<ServerState>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    state.start();
    let server = HttpServer::start(listener.into(), api(&state));
    shutdown.await;
    server.drain(&state).await
}
