//! TLS configuration of the HTTP server.

use std::io::{Error, Result};
use std::path::Path;
use std::sync::Arc;

use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// First byte of a TLS connection: the handshake record type.
pub(super) const HANDSHAKE: u8 = 0x16;

/// Builds a TLS acceptor from two PEM files: the certificate chain and the private key.
#[expect(deprecated, reason = "the alternative to ring is a C library that would have to be built")]
pub fn acceptor(certificate: &Path, key: &Path) -> Result<TlsAcceptor> {
    let file_error =
        |path: &Path, problem: &dyn std::fmt::Display| Error::other(format!("{}: {problem}", path.display()));
    let read = |path| distkv_support::text_file::read(path).map_err(|error| file_error(path, &error));
    let chain: std::result::Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read(certificate)?.as_bytes()).collect();
    let chain = chain.map_err(|error| file_error(certificate, &error))?;
    if chain.is_empty() {
        return Err(file_error(certificate, &"no certificate found in the PEM file"));
    }
    let private_key = PrivateKeyDer::from_pem_slice(read(key)?.as_bytes()).map_err(|error| file_error(key, &error))?;
    let mut config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, private_key))
        .map_err(|error| file_error(certificate, &error))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}
