//! Accepts and serves HTTP connections over TCP, TLS or a Unix socket.

use std::future::Future;
use std::io;
use std::iter::from_fn;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::ConnectInfo;
use distkv_node::accounts::Accounts;
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use super::account::LocalClient;
use super::connections::{self, BUFFER_BYTES, ConnectionPlace, HttpConnections, SPARE_TIME};
use super::tls;

/// Time limit for receiving a complete request header, which also closes idle connections. Longer than the usual idle
/// timeout of load balancers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(75);
/// At shutdown, how long a newly connected client has to send its first request, so that it gets a 503 rather than a
/// closed connection. Short, because some launchers send SIGKILL one second after SIGTERM.
const FIRST_REQUEST_GRACE: Duration = Duration::from_millis(500);
/// Delay before retrying a failed `accept`, e.g. after running out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// What a listener serves. Replacing it also affects open connections.
#[derive(Clone)]
pub(super) struct HttpRoutes {
    pub app: Router,
    /// For clients of a TLS listener that do not use TLS.
    pub plaintext: Router,
    /// They count the refusals of connections beyond the limit. `None` until the API is open.
    pub accounts: Option<Arc<Accounts>>,
}

/// The server's listening socket.
pub enum HttpListener {
    Tcp(TcpListener),
    Tls(TcpListener, TlsAcceptor),
    Unix(UnixListener),
}

impl From<TcpListener> for HttpListener {
    fn from(listener: TcpListener) -> Self {
        Self::Tcp(listener)
    }
}

impl HttpListener {
    /// Binds a Unix socket at `path`, replacing a stale socket file that has no listener.
    pub async fn bind_unix(path: &Path) -> io::Result<Self> {
        // Connecting to a regular file is refused too, so check the type before deleting anything.
        let is_socket = std::fs::metadata(path).is_ok_and(|file| file.file_type().is_socket());
        if is_socket && UnixStream::connect(path).await.is_err_and(|e| e.kind() == io::ErrorKind::ConnectionRefused) {
            std::fs::remove_file(path)?;
        }
        UnixListener::bind(path).map(Self::Unix)
    }

    /// Enables TLS. A Unix socket is returned unchanged.
    pub fn with_tls(self, acceptor: TlsAcceptor) -> Self {
        match self {
            Self::Tcp(listener) | Self::Tls(listener, _) => Self::Tls(listener, acceptor),
            unix @ Self::Unix(_) => unix,
        }
    }

    /// The local address; `None` for a Unix socket.
    pub fn address(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(listener) | Self::Tls(listener, _) => listener.local_addr().ok(),
            Self::Unix(_) => None,
        }
    }

    /// Serves `routes` until `stop` resolves, then waits for the open connections to finish.
    pub(super) async fn serve(self, routes: watch::Receiver<HttpRoutes>, stop: impl Future<Output = ()>) {
        let (closing, closed) = watch::channel(false);
        let loopback = self.address().filter(|address| address.ip().to_canonical().is_loopback());
        let context = ConnectionContext { routes, closed, loopback, place: None };
        let connections = HttpConnections::of_process();
        let mut stop = pin!(stop);
        loop {
            let accepted = tokio::select! {
                accepted = self.accept(&context, &connections) => accepted,
                () = &mut stop => break,
            };
            if let Err(error) = accepted {
                tracing::debug!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
        if let Err(error) = self.close(&context) {
            tracing::debug!(%error, "cannot accept pending connections at shutdown");
        }
        drop(context);
        // Fails only if no connection is left to notify.
        let _ = closing.send(true);
        closing.closed().await;
    }

    async fn accept(&self, context: &ConnectionContext, connections: &HttpConnections) -> io::Result<()> {
        let placed = async || ConnectionContext { place: Some(connections.place().await.into()), ..context.clone() };
        match self {
            Self::Tcp(listener) => {
                let (socket, client) = listener.accept().await?;
                placed().await.spawn_tcp(socket, client, None);
            }
            Self::Tls(listener, acceptor) => {
                let (socket, client) = listener.accept().await?;
                placed().await.spawn_tcp(socket, client, Some(acceptor));
            }
            Self::Unix(listener) => {
                let (socket, _) = listener.accept().await?;
                placed().await.spawn_unix(socket);
            }
        }
        Ok(())
    }

    /// Closes the listener after accepting the connections in its backlog, which the kernel would otherwise reset.
    fn close(self, context: &ConnectionContext) -> io::Result<()> {
        // Use the non-blocking std listener: tokio may not have seen the readiness event yet.
        match self {
            Self::Tcp(listener) => context.accept_backlog(&listener.into_std()?, None),
            Self::Tls(listener, acceptor) => context.accept_backlog(&listener.into_std()?, Some(&acceptor)),
            Self::Unix(listener) => {
                let listener = listener.into_std()?;
                for (socket, _) in from_fn(|| listener.accept().ok()) {
                    socket.set_nonblocking(true)?;
                    context.spawn_unix(UnixStream::from_std(socket)?);
                }
                Ok(())
            }
        }
    }
}

/// Spawns a task for each accepted connection.
#[derive(Clone)]
struct ConnectionContext {
    routes: watch::Receiver<HttpRoutes>,
    closed: watch::Receiver<bool>,
    /// The listener's address, if only this host reaches it.
    loopback: Option<SocketAddr>,
    /// Of the one connection that this serves. The backlog at shutdown needs none.
    place: Option<Arc<ConnectionPlace>>,
}

impl ConnectionContext {
    fn exceeded(&self) -> Option<usize> {
        self.place.as_ref()?.exceeded
    }

    fn spawn(&self, connection: impl Future<Output = ()> + Send + 'static) {
        match &self.place {
            None => drop(tokio::spawn(connection)),
            Some(place) if place.exceeded.is_some() => drop(tokio::spawn(tokio::time::timeout(SPARE_TIME, connection))),
            Some(place) => {
                let replaced = place.replaced.clone();
                tokio::spawn(async move {
                    tokio::select! {
                        () = connection => {}
                        () = replaced.notified() => {}
                    }
                });
            }
        }
    }

    fn spawn_tcp(&self, socket: TcpStream, client: SocketAddr, tls: Option<&TlsAcceptor>) {
        // Streamed tokens are small writes that must not be delayed.
        if let Err(error) = socket.set_nodelay(true) {
            tracing::debug!(%error, "cannot set TCP_NODELAY");
        }
        match tls {
            None => self.spawn(serve_http(socket, Client::Tcp(client), self.clone(), |routes| &routes.app)),
            Some(acceptor) => self.spawn(handshake(socket, client, acceptor.clone(), self.clone())),
        }
    }

    fn accept_backlog(&self, listener: &std::net::TcpListener, tls: Option<&TlsAcceptor>) -> io::Result<()> {
        for (socket, client) in from_fn(|| listener.accept().ok()) {
            socket.set_nonblocking(true)?;
            self.spawn_tcp(TcpStream::from_std(socket)?, client, tls);
        }
        Ok(())
    }

    fn spawn_unix(&self, socket: UnixStream) {
        let client = Client::Unix(socket.peer_cred().ok().map(|credentials| credentials.uid()));
        self.spawn(serve_http(socket, client, self.clone(), |routes| &routes.app));
    }
}

enum Client {
    Tcp(SocketAddr),
    /// With its user ID.
    Unix(Option<u32>),
}

/// Detects TLS from the first byte, performs the handshake if needed, and serves the connection.
async fn handshake(socket: TcpStream, client: SocketAddr, acceptor: TlsAcceptor, mut context: ConnectionContext) {
    let result = tokio::time::timeout(HEADER_TIMEOUT, async {
        let mut first = [0];
        if socket.peek(&mut first).await? == 1 && first[0] != tls::HANDSHAKE {
            return Ok(Err(socket));
        }
        acceptor.accept(socket).await.map(Ok)
    });
    let grace_expired = async {
        drop(context.closed.wait_for(|closed| *closed).await);
        tokio::time::sleep(FIRST_REQUEST_GRACE).await;
    };
    let result = tokio::select! {
        result = result => result,
        () = grace_expired => return,
    };
    match result {
        Ok(Ok(Ok(socket))) => serve_http(socket, Client::Tcp(client), context, |routes| &routes.app).await,
        Ok(Ok(Err(socket))) => serve_http(socket, Client::Tcp(client), context, |routes| &routes.plaintext).await,
        Ok(Err(error)) => tracing::debug!(%error, "client TLS handshake failed"),
        Err(_) => tracing::debug!("client TLS handshake timed out"),
    }
}

async fn serve_http(
    socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    client: Client,
    context: ConnectionContext,
    select: fn(&HttpRoutes) -> &Router,
) {
    let exceeded = context.exceeded();
    let ConnectionContext { routes, mut closed, loopback, place } = context;
    let pass = place.as_ref().map(|place| place.pass.clone());
    let (client, local) = match client {
        Client::Tcp(client) => {
            (Some(client), loopback.map(|server| LocalClient::Tcp { client, server, uid: Default::default() }))
        }
        Client::Unix(uid) => (None, uid.map(|uid| LocalClient::Unix { uid })),
    };
    let mut builder = Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(BUFFER_BYTES);
    let (request_seen_tx, mut request_seen) = watch::channel(false);
    let app = service_fn(move |mut request: hyper::Request<Incoming>| {
        request_seen_tx.send_replace(true);
        if let Some(client) = client {
            request.extensions_mut().insert(ConnectInfo(client));
        }
        if let Some(local) = &local {
            request.extensions_mut().insert(local.clone());
        }
        if let Some(pass) = &pass {
            request.extensions_mut().insert(pass.clone());
        }
        let routes = routes.borrow();
        let app = select(&routes).clone();
        let app =
            if let Some(limit) = exceeded { connections::beyond(limit, app, routes.accounts.clone()) } else { app };
        TowerToHyperService::new(app).call(request)
    });
    let connection = builder.serve_connection(TokioIo::new(socket), app).with_upgrades();
    let mut connection = pin!(connection);
    let shutdown = async {
        drop(closed.wait_for(|closed| *closed).await);
        tokio::time::timeout(FIRST_REQUEST_GRACE, request_seen.wait_for(|request_seen| *request_seen)).await.is_ok()
    };
    let result = tokio::select! {
        // Poll the connection first, so that a request that has arrived is served even after the grace period.
        biased;
        result = connection.as_mut() => result,
        request_seen = shutdown => {
            if !request_seen {
                return;
            }
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "client connection closed with an error");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_stale_socket_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("notes.txt");
        let socket = folder.path().join("socket");
        std::fs::write(&file, "keep me").unwrap();
        assert!(HttpListener::bind_unix(&file).await.is_err());
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "keep me");

        let live = HttpListener::bind_unix(&socket).await.unwrap();
        assert!(HttpListener::bind_unix(&socket).await.is_err());
        drop(live);
        HttpListener::bind_unix(&socket).await.unwrap();
    }
}
