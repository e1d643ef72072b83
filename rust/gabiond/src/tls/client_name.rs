//! The name that the certificates of gRPC clients must have, from `GRPC_CLIENT_TLS_SAN`.

use tokio_rustls::rustls::pki_types::{CertificateDer, DnsName, ServerName};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{self, CertificateError};
use x509_cert::der::Decode as _;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

/// A name that a client's certificate must have among its subject alternative names.
#[derive(Clone, Debug)]
pub(crate) enum ClientName {
    /// A host name or an IP address.
    Host(ServerName<'static>),
    /// A name such as `*.envoy-gateway-system`, which Envoy Gateway gives its proxies. As in
    /// envoyproxy/ratelimit, it is no pattern: the certificate must have this very name.
    Wildcard(String),
}

impl ClientName {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        match text.strip_prefix("*.") {
            Some(domain) => DnsName::try_from(domain)
                .ok()
                .map(|_| Self::Wildcard(text.to_owned())),
            None => ServerName::try_from(text.to_owned()).ok().map(Self::Host),
        }
    }

    /// Fails unless the certificate has this name.
    pub(super) fn verify(&self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        match self {
            Self::Host(name) => {
                rustls::client::verify_server_name(&ParsedCertificate::try_from(certificate)?, name)
            }
            Self::Wildcard(name) => match lists_dns_name(certificate, name) {
                Ok(true) => Ok(()),
                Ok(false) => Err(CertificateError::NotValidForName.into()),
                Err(_) => Err(CertificateError::BadEncoding.into()),
            },
        }
    }
}

fn lists_dns_name(der: &[u8], wanted: &str) -> Result<bool, x509_cert::der::Error> {
    let certificate = x509_cert::Certificate::from_der(der)?;
    let extension = certificate.tbs_certificate().get_extension()?;
    let Some((_is_critical, SubjectAltName(names))) = extension else {
        return Ok(false);
    };
    Ok(names.iter().any(|name| {
        matches!(name, GeneralName::DnsName(name) if name.as_str().eq_ignore_ascii_case(wanted))
    }))
}
