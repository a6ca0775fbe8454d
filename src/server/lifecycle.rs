//! The phases of the HTTP server: loading, serving and draining.

use std::future::Future;
use std::io;
use std::sync::Arc;

use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use super::accept::{Listener, Routes};
use super::loading::{self, LoadProgress};
use super::state::ServerState;
use super::{peer_router, router};

/// An HTTP server that accepts connections in a task of the current runtime, until it is drained or dropped.
pub struct Server {
    routes: watch::Sender<Routes>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Server {
    /// Starts a server that responds to every request with 503 and `progress`, until it is opened. `origins` are the
    /// additional CORS origins.
    pub fn loading(listener: Listener, progress: Arc<LoadProgress>, origins: Vec<String>) -> Self {
        let app = loading::router(progress, origins);
        Self::start(listener, Routes { plaintext: app.clone(), app })
    }

    fn start(listener: Listener, routes: Routes) -> Self {
        let (routes, current) = watch::channel(routes);
        let (stop, stopped) = oneshot::channel();
        Self { routes, stop, task: tokio::spawn(listener.serve(current, async { drop(stopped.await) })) }
    }

    /// Serves the API from now on.
    pub fn open(&self, state: &Arc<ServerState>) {
        self.routes.send_replace(api(state));
    }

    /// Serves only the requests that other nodes forward from now on.
    pub fn open_to_peers(&self, state: &Arc<ServerState>) {
        let app = peer_router(state.clone(), "this port accepts only requests from other nodes");
        self.routes.send_replace(Routes { plaintext: app.clone(), app });
    }

    /// New generation requests get 503 while running ones finish, then the listener closes. Returns after the drain
    /// limit at the latest; requests still running are dropped with the runtime.
    pub async fn drain(self, state: &ServerState) -> io::Result<()> {
        let Self { stop, mut task, .. } = self;
        state.drain();
        let closed = async {
            state.idle().await;
            drop(stop);
            (&mut task).await.map_err(io::Error::other)
        };
        tokio::time::timeout(state.drain_limit, closed).await.unwrap_or_else(|_| {
            tracing::warn!(running = state.running(), "drain timed out; closing open connections");
            task.abort();
            Ok(())
        })
    }
}

fn api(state: &Arc<ServerState>) -> Routes {
    let plaintext = peer_router(state.clone(), "this server requires TLS; use https://");
    Routes { app: router(state.clone()), plaintext }
}

/// Serves the API of a node that is already loaded until `shutdown` resolves, then [drains](Server::drain).
pub async fn serve(
    listener: impl Into<Listener>,
    state: Arc<ServerState>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let server = Server::start(listener.into(), api(&state));
    shutdown.await;
    server.drain(&state).await
}
