//! TLS configuration of the HTTP server.

use std::io::{Error, Result};
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use distkv_support::log::status_line;
use tokio::signal::unix::Signal;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;

/// First byte of a TLS connection: the handshake record type.
pub(super) const HANDSHAKE: u8 = 0x16;

/// Two PEM files, the certificate chain and the private key, as they were last read.
#[derive(Debug)]
pub struct TlsFiles {
    paths: [PathBuf; 2],
    current: RwLock<Arc<CertifiedKey>>,
}

#[expect(deprecated, reason = "the alternative to ring is a C library that would have to be built")]
fn provider() -> CryptoProvider {
    ring::default_provider()
}

fn read([certificate, key]: &[PathBuf; 2]) -> Result<Arc<CertifiedKey>> {
    let file_error =
        |path: &Path, problem: &dyn std::fmt::Display| Error::other(format!("{}: {problem}", path.display()));
    let read = |path| distkv_support::text_file::read(path).map_err(|error| file_error(path, &error));
    let chain: std::result::Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read(certificate)?.as_bytes()).collect();
    let chain = chain.map_err(|error| file_error(certificate, &error))?;
    if chain.is_empty() {
        return Err(file_error(certificate, &"no certificate found in the PEM file"));
    }
    let private_key = PrivateKeyDer::from_pem_slice(read(key)?.as_bytes()).map_err(|error| file_error(key, &error))?;
    CertifiedKey::from_der(chain, private_key, &provider())
        .map(Arc::new)
        .map_err(|error| file_error(certificate, &error))
}

impl TlsFiles {
    pub fn open(certificate: &Path, key: &Path) -> Result<Arc<Self>> {
        let paths = [certificate, key].map(PathBuf::from);
        Ok(Arc::new(Self { current: read(&paths)?.into(), paths }))
    }

    pub fn acceptor(self: Arc<Self>) -> Result<TlsAcceptor> {
        let builder = ServerConfig::builder_with_provider(provider().into()).with_safe_default_protocol_versions();
        let mut config = builder.map_err(Error::other)?.with_no_client_auth().with_cert_resolver(self);
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(TlsAcceptor::from(Arc::new(config)))
    }

    /// Reads the files again at each signal. Open connections keep their certificate.
    pub(super) async fn follow(self: Arc<Self>, mut hangups: Signal) {
        while hangups.recv().await.is_some() {
            let paths = self.paths.clone();
            match tokio::task::spawn_blocking(move || read(&paths)).await.map_err(Error::other).flatten() {
                Ok(key) => {
                    *self.current.write().unwrap_or_else(PoisonError::into_inner) = key;
                    status_line(format_args!("read the TLS certificate again"));
                }
                Err(error) => status_line(format_args!("the TLS certificate is unchanged: {error}")),
            }
        }
    }
}

impl ResolvesServerCert for TlsFiles {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current.read().unwrap_or_else(PoisonError::into_inner).clone())
    }
}
