//! HTTP and HTTPS client setup for talking to a server or to the Hub.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio_rustls::rustls::crypto::ring;
use ureq::config::ConfigBuilder;
use ureq::http::Uri;
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};
use ureq::typestate::AgentScope;
use ureq::{Proxy, ProxyProtocol};

/// Base URL of the OpenAI API of the server at `url`, which may be given with or without `/v1`.
pub fn api_base(url: &str) -> String {
    let bare = url.trim_end_matches('/');
    let bare = bare.strip_suffix("/v1").unwrap_or(bare);
    if bare.contains("://") { format!("{bare}/v1") } else { format!("http://{bare}/v1") }
}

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
    /// Builds an HTTP client for the server at `url`. `timeout` covers a whole request, including the response body.
    pub fn agent(&self, url: &str, timeout: Option<Duration>) -> anyhow::Result<ureq::Agent> {
        Ok(self.config(url)?.timeout_global(timeout).build().into())
    }

    /// The configuration of a client for the server at `url`, which returns responses of any status.
    #[expect(deprecated, reason = "the other provider is a C library that would have to be built")]
    pub fn config(&self, url: &str) -> anyhow::Result<ConfigBuilder<AgentScope>> {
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
        // The request reports an invalid URL.
        let proxy = api_base(url).parse::<Uri>().map_or(Ok(None), |uri| proxy(&uri))?;
        Ok(ureq::Agent::config_builder().http_status_as_error(false).tls_config(tls).proxy(proxy))
    }
}

/// The proxy for `uri`, chosen as curl and Python do. ureq would use any proxy variable for any scheme.
pub fn proxy(uri: &Uri) -> anyhow::Result<Option<Proxy>> {
    let Some((name, value)) = proxy_variable(uri, |name| std::env::var(name).ok()) else { return Ok(None) };
    // The value may contain a password.
    let proxy = Proxy::new(&value).with_context(|| format!("{name} is not the URL of a proxy"))?;
    if !matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https) {
        tracing::warn!("ignoring {name}: SOCKS proxies are not supported");
        return Ok(None);
    }
    Ok(Some(proxy))
}

/// The name and value of the variable that applies to `uri`.
fn proxy_variable(uri: &Uri, env: impl Fn(&str) -> Option<String>) -> Option<(String, String)> {
    let read = |name: &str| {
        [name.to_owned(), name.to_uppercase()].into_iter().find_map(|name| {
            let value = env(&name)?.trim().to_owned();
            (!value.is_empty()).then_some((name, value))
        })
    };
    let scheme = uri.scheme_str().unwrap_or("http");
    let host = uri.host()?.trim_matches(['[', ']', '.']).to_lowercase();
    let port = uri.port_u16().unwrap_or(if scheme == "https" { 443 } else { 80 });
    let exceptions = read("no_proxy").unwrap_or_default().1.to_lowercase();
    if exceptions.split([',', ' ']).any(|entry| is_exception(entry, &host, port)) {
        return None;
    }
    read(&format!("{scheme}_proxy")).or_else(|| read("all_proxy"))
}

/// Matches an entry of `no_proxy`: `*`, a domain with its subdomains, an address or a CIDR range, and an optional port.
fn is_exception(entry: &str, host: &str, port: u16) -> bool {
    let without_port = entry.strip_suffix(&format!(":{port}")).filter(|_| entry.parse::<IpAddr>().is_err());
    let name = without_port.unwrap_or(entry).trim_matches(['[', ']', '*', '.']);
    let Ok(address) = host.parse::<IpAddr>() else {
        let prefix = host.strip_suffix(name).filter(|_| !name.is_empty());
        return entry == "*" || prefix.is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'));
    };
    let (network, bits) = name.split_once('/').unwrap_or((name, "128"));
    let common_bits = match (address, network.parse::<IpAddr>()) {
        (address, Ok(network)) if address == network => 128,
        (IpAddr::V4(a), Ok(IpAddr::V4(b))) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        (IpAddr::V6(a), Ok(IpAddr::V6(b))) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => return entry == "*",
    };
    bits.parse().is_ok_and(|bits: u32| common_bits >= bits)
}

/// Advice to append to a connection error; empty unless the error is about a certificate.
pub fn hint(error: &ureq::Error) -> &'static str {
    match error.to_string().contains("certificate") {
        true => "; trust the certificate with --tls-ca, or skip verification with --insecure",
        false => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(url: &str, set: &[(&str, &str)]) -> Option<String> {
        let env = |name: &str| set.iter().find(|(n, _)| *n == name).map(|(_, value)| value.to_string());
        proxy_variable(&url.parse().unwrap(), env).map(|(name, _)| name)
    }

    #[test]
    fn the_scheme_selects_the_proxy_and_lower_case_wins() {
        let all = ["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"].map(|name| (name, "p"));
        for first in 0..all.len() {
            assert_eq!(chosen("https://hub", &all[first..]).as_deref(), Some(all[first].0));
        }
        assert_eq!(chosen("http://node", &all[..2]), None);
        assert_eq!(chosen("https://hub", &[("http_proxy", "p"), ("https_proxy", "")]), None);
        assert_eq!(chosen("http://node", &[("HTTP_PROXY", "p"), ("all_proxy", "p")]).unwrap(), "HTTP_PROXY");
    }

    #[test]
    fn no_proxy_lists_domains_addresses_and_ranges() {
        let is_direct = |url: &str, list: &str| chosen(url, &[("all_proxy", "p"), ("NO_PROXY", list)]).is_none();
        let list = "localhost, .Site.org,lab.net,,node:8000,10.1.0.0/16,127.0.0.1,::1,fd00::/8";
        for host in
            ["localhost:1", "site.org", "a.b.SITE.org", "a.lab.net", "node:8000", "10.1.9.9", "[::1]", "[fd12::1]"]
        {
            assert!(is_direct(&format!("http://{host}"), list), "{host}");
        }
        for host in ["website.org", "node:8001", "10.2.0.1", "127.0.0.2", "[::2]"] {
            assert!(!is_direct(&format!("http://{host}"), list) && is_direct(&format!("http://{host}"), "*"), "{host}");
        }
    }
}
