//! Verifies an HTTPS server's certificate against `ca_file` or the system's roots. spec: lkp-3

use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{WebPkiServerVerifier, verify_server_name};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    crypto,
};

use crate::files;

const CA_BYTES_MAX: u64 = 4 << 20;

/// Also accepts a server whose own certificate is in `ca_file`, as OpenSSL does. The library
/// refuses that if it is marked as a CA, which is the default of `openssl req -x509`.
#[derive(Debug)]
struct Verifier {
    standard: Arc<WebPkiServerVerifier>,
    /// The certificates in `ca_file`.
    named: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let result = self
            .standard
            .verify_server_cert(certificate, intermediates, name, ocsp, now);
        // rustls has no error variant for a server certificate that is marked as a CA, and reports
        // it as `Other`. It checks the dates first, so an expired certificate does not pass here.
        let is_marked_as_ca = matches!(
            result,
            Err(Error::InvalidCertificate(CertificateError::Other(_)))
        );
        if !is_marked_as_ca || !self.named.contains(certificate) {
            return result;
        }
        match verify_server_name(&ParsedCertificate::try_from(certificate)?, name) {
            Ok(()) => Ok(ServerCertVerified::assertion()),
            // Without `-addext`, OpenSSL writes only a common name, which rustls does not read.
            // Such a certificate is accepted for any name, since the operator has listed it.
            Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext {
                presented,
                ..
            })) if presented.is_empty() => Ok(ServerCertVerified::assertion()),
            Err(error) => Err(error),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}

fn verifier(
    ca_file: Option<&Path>,
    provider: Arc<crypto::CryptoProvider>,
) -> Result<Verifier, String> {
    let mut roots = RootCertStore::empty();
    let mut named = Vec::new();
    if let Some(path) = ca_file {
        let pem = files::read(path, CA_BYTES_MAX);
        let pem = pem.map_err(|error| format!("ca_file {}: {error}", path.display()))?;
        named.extend(CertificateDer::pem_slice_iter(&pem).flatten());
        roots.add_parsable_certificates(named.iter().cloned());
    } else {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    let standard = WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build();
    match (standard, ca_file) {
        (Ok(standard), _) => Ok(Verifier { standard, named }),
        (Err(_), Some(path)) => Err(format!("ca_file {} has no PEM certificate", path.display())),
        (Err(_), None) => Err("this system has no CA certificates; set ca_file".to_owned()),
    }
}

/// A TLS configuration that trusts `ca_file`, or else the system's roots. For a plain HTTP URL it
/// trusts nobody, so that no certificates need to exist.
pub(super) fn config(ca_file: Option<&Path>, is_https: bool) -> Result<ClientConfig, String> {
    #[allow(deprecated)] // it lacks post-quantum algorithms; the other provider needs aws-lc
    let provider = Arc::new(crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let builder = if is_https {
        let verifier = Arc::new(verifier(ca_file, provider)?);
        builder
            .dangerous()
            .with_custom_certificate_verifier(verifier)
    } else {
        builder.with_root_certificates(RootCertStore::empty())
    };
    Ok(builder.with_no_client_auth())
}

/// Says in plain words why a certificate is not trusted, where the library does not.
pub(super) fn explain(error: &Error) -> Option<&'static str> {
    use CertificateError::{BadSignature, Other, UnknownIssuer};
    match error {
        // rustls has no variant for this.
        Error::InvalidCertificate(Other(why)) if why.to_string().contains("CertVersion") => Some(
            "the server's certificate has X.509 version 1, which is not supported; make a new one \
             with openssl req -x509",
        ),
        Error::InvalidCertificate(UnknownIssuer | BadSignature | Other(_)) => Some(
            "the server's certificate is not trusted; name its CA in ca_file, or the certificate \
             itself if it is self-signed",
        ),
        _ => None,
    }
}
