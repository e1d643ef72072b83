//! TLS for the commands that call an admin API.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use gabion_support::files;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

// Each of these options implies TLS.
#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub(super) struct TlsOptions {
    /// Trust these PEM certificate authorities instead of the system's.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Present this PEM client certificate.
    #[arg(long, value_name = "FILE", requires = "key_file")]
    cert_file: Option<PathBuf>,
    /// The client certificate's PEM key.
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    key_file: Option<PathBuf>,
    /// Expect this name in the server's certificate instead of the address's host.
    #[arg(long, value_name = "NAME")]
    server_name: Option<String>,
}

/// At least one item of a PEM file.
fn read<T: PemObject>(path: &Path) -> Result<Vec<T>, String> {
    let bytes = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let items: Result<Vec<T>, _> = T::pem_slice_iter(&files::decode(&bytes)).collect();
    let error = match items {
        Ok(items) if !items.is_empty() => return Ok(items),
        Ok(_) => pem::Error::NoItemsFound,
        Err(error) => error,
    };
    Err(format!("{}: {error}", path.display()))
}

impl TlsOptions {
    /// A connector, and the name to verify, for a server at `host`.
    pub(super) fn connector(
        &self,
        host: &str,
    ) -> Result<(TlsConnector, ServerName<'static>), Box<dyn std::error::Error>> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match &self.ca_file {
            Some(path) => read(path)?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        let provider = crate::tls::provider();
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        let config = match self.cert_file.as_ref().zip(self.key_file.as_ref()) {
            Some((cert, key)) => config.with_client_auth_cert(read(cert)?, read(key)?.remove(0))?,
            None => config.with_no_client_auth(),
        };
        let name = self.server_name.as_deref().unwrap_or(host).to_owned();
        Ok((Arc::new(config).into(), name.try_into()?))
    }
}
