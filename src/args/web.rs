//! HTTP and HTTPS client setup for subcommands that talk to a server.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio_rustls::rustls::crypto::ring;
use ureq::config::ConfigBuilder;
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};
use ureq::typestate::AgentScope;

/// TLS certificate verification options.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Trust {
    /// CA certificates (PEM) to trust for https:// URLs [default: the system's].
    #[arg(long, env = "DISTKV_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Skip TLS certificate verification.
    #[arg(long)]
    pub insecure: bool,
}

impl Trust {
    /// Builds an HTTP client. `timeout` covers a whole request, including the response body.
    pub fn agent(&self, timeout: Option<Duration>) -> anyhow::Result<ureq::Agent> {
        Ok(self.config()?.timeout_global(timeout).build().into())
    }

    /// The configuration of a client that returns responses of any status.
    #[expect(deprecated, reason = "the other provider is a C library that would have to be built")]
    pub fn config(&self) -> anyhow::Result<ConfigBuilder<AgentScope>> {
        let roots = match &self.tls_ca {
            None => RootCerts::PlatformVerifier,
            Some(file) => {
                let pem = std::fs::read(file).with_context(|| format!("cannot read --tls-ca {}", file.display()))?;
                let certificate = |item| match item {
                    Ok(PemItem::Certificate(certificate)) => Some(certificate),
                    _ => None,
                };
                let found: Vec<_> = parse_pem(&pem).filter_map(certificate).collect();
                ensure!(!found.is_empty(), "--tls-ca {} contains no PEM certificate", file.display());
                RootCerts::from(found)
            }
        };
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(Arc::new(ring::default_provider()))
            .root_certs(roots)
            .disable_verification(self.insecure)
            .build();
        Ok(ureq::Agent::config_builder().http_status_as_error(false).tls_config(tls))
    }
}

/// Advice to append to a connection error; empty unless the error is about a certificate.
pub fn hint(error: &ureq::Error) -> &'static str {
    match error.to_string().contains("certificate") {
        true => "; trust the certificate with --tls-ca, or skip verification with --insecure",
        false => "",
    }
}
