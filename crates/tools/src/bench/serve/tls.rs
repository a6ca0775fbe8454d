//! The TLS client for servers with an https:// URL.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use rustls_platform_verifier::BuilderVerifierExt;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// Trusts the certificates in the file `authorities`, or else the system's.
#[expect(deprecated, reason = "the other provider is a C library that would have to be built")]
pub fn connector(authorities: Option<&Path>) -> Result<TlsConnector> {
    let builder =
        ClientConfig::builder_with_provider(ring::default_provider().into()).with_safe_default_protocol_versions()?;
    let builder = match authorities {
        None => builder.with_platform_verifier()?,
        Some(file) => {
            builder.with_root_certificates(roots(file).with_context(|| format!("--tls-ca {}", file.display()))?)
        }
    };
    Ok(Arc::new(builder.with_no_client_auth()).into())
}

fn roots(file: &Path) -> Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(distkv_support::text_file::read(file)?.as_bytes()) {
        roots.add(certificate?)?;
    }
    ensure!(!roots.is_empty(), "the file contains no PEM certificate");
    Ok(roots)
}
