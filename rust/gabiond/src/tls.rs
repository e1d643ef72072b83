//! Loads a port's certificates, and reloads them when their files change.
//!
//! New files are used only if they all parse and the key matches; otherwise the error is logged and
//! the old certificates remain. Open connections are not affected by a reload.

pub(crate) mod client;
mod client_name;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use serde::Deserialize;
use thiserror::Error;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{self, RootCertStore, ServerConfig, SupportedProtocolVersion};
use x509_cert::der::Decode as _;

pub(crate) use self::client_name::ClientName;
use crate::limits::{
    CERTIFICATE_BYTES, CERTIFICATE_LOOK, CERTIFICATE_WARN, CERTIFICATE_WARN_EVERY,
};

/// The ALPN protocols of the gRPC port.
pub(crate) const GRPC: &[&[u8]] = &[b"h2"];
/// The ALPN protocols of the admin and JSON ports.
pub(crate) const HTTP: &[&[u8]] = &[b"http/1.1"];

const BOTH: &[&SupportedProtocolVersion] = &[&TLS13, &TLS12];
const ONLY_13: &[&SupportedProtocolVersion] = &[&TLS13];

/// The TLS settings of a port.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Tls {
    /// The certificate chain, in PEM.
    pub cert_file: PathBuf,
    /// Its private key, PEM.
    pub key_file: PathBuf,
    /// The CAs of client certificates, in PEM; `None` disables client authentication.
    pub client_ca_file: Option<PathBuf>,
    /// The oldest protocol that clients may use.
    #[serde(default)]
    pub min_version: TlsVersion,
}

/// A value of `min_version`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum TlsVersion {
    /// TLS 1.2.
    #[default]
    #[serde(rename = "1.2")]
    V1_2,
    /// TLS 1.3.
    #[serde(rename = "1.3")]
    V1_3,
}

/// The file that an error refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsFile {
    /// `cert_file`.
    Certificate,
    /// `key_file`.
    Key,
    /// `client_ca_file`.
    ClientAuthority,
}

impl TlsFile {
    /// The key that names this file in a TLS section.
    pub(crate) fn key(self) -> &'static str {
        match self {
            TlsFile::Certificate => "cert_file",
            TlsFile::Key => "key_file",
            TlsFile::ClientAuthority => "client_ca_file",
        }
    }
}

/// Why certificates could not be loaded. The message never quotes a file's content.
#[derive(Debug, Error)]
#[error("{path}: {why}")]
pub struct TlsError {
    /// The file.
    pub file: TlsFile,
    path: String,
    why: String,
}

/// A validated server configuration.
#[derive(Debug)]
struct Loaded {
    config: Arc<ServerConfig>,
    /// The earliest expiry among its certificates, in Unix seconds.
    expires_unix_s: Option<u64>,
}

/// The bytes of the three files. `authority` is `None` without a `client_ca_file`.
#[derive(Clone, PartialEq, Eq)]
struct Content {
    certificate: Vec<u8>,
    key: Vec<u8>,
    authority: Option<Vec<u8>>,
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Content(not shown: it holds a private key)")
    }
}

/// Checks that a port's certificate files are valid and that the key matches.
///
/// # Errors
/// [`TlsError`] names the file and what to do.
pub(crate) fn check(tls: &Tls) -> Result<(), TlsError> {
    build(tls, &read(tls)?, &[]).map(drop)
}

fn file_error(file: TlsFile, tls: &Tls, why: impl ToString) -> TlsError {
    let path = match file {
        TlsFile::Certificate => Some(&tls.cert_file),
        TlsFile::Key => Some(&tls.key_file),
        TlsFile::ClientAuthority => tls.client_ca_file.as_ref(),
    };
    TlsError {
        file,
        path: path.map_or(String::new(), |path| path.display().to_string()),
        why: why.to_string(),
    }
}

fn read_file(file: TlsFile, tls: &Tls, path: &Path) -> Result<Vec<u8>, TlsError> {
    gabion_support::files::read(path, CERTIFICATE_BYTES)
        .map_err(|error| file_error(file, tls, error))
}

fn read(tls: &Tls) -> Result<Content, TlsError> {
    Ok(Content {
        certificate: read_file(TlsFile::Certificate, tls, &tls.cert_file)?,
        key: read_file(TlsFile::Key, tls, &tls.key_file)?,
        authority: match &tls.client_ca_file {
            Some(path) => Some(read_file(TlsFile::ClientAuthority, tls, path)?),
            None => None,
        },
    })
}

#[allow(deprecated)] // it lacks post-quantum algorithms; the other provider needs aws-lc
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn build(tls: &Tls, content: &Content, protocols: &[&[u8]]) -> Result<Loaded, TlsError> {
    let chain = certificates(TlsFile::Certificate, tls, &content.certificate)?;
    let key = PrivateKeyDer::from_pem_slice(&content.key).map_err(|error| {
        let why = format!("no private key found ({error}); use an unencrypted PEM file");
        file_error(TlsFile::Key, tls, why)
    })?;
    let mut expires = chain.iter().filter_map(not_after_unix_s).min();
    let provider = provider();
    let versions = if tls.min_version == TlsVersion::V1_3 {
        ONLY_13
    } else {
        BOTH
    };
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(versions)
        .map_err(|error| file_error(TlsFile::Certificate, tls, error))?;
    let builder = match &content.authority {
        None => builder.with_no_client_auth(),
        Some(bytes) => {
            let authorities = certificates(TlsFile::ClientAuthority, tls, bytes)?;
            let ends = authorities.iter().filter_map(not_after_unix_s).min();
            expires = [expires, ends].into_iter().flatten().min();
            builder.with_client_cert_verifier(verifier(tls, authorities, provider)?)
        }
    };
    let mut config = builder.with_single_cert(chain, key).map_err(|error| {
        let why = match error {
            rustls::Error::InconsistentKeys(_) => format!(
                "it is not the key of the certificate in {}; renew both together",
                tls.cert_file.display()
            ),
            error => error.to_string(),
        };
        file_error(TlsFile::Key, tls, why)
    })?;
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    Ok(Loaded {
        config: Arc::new(config),
        expires_unix_s: expires,
    })
}

fn certificates(
    file: TlsFile,
    tls: &Tls,
    bytes: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes).collect();
    let why = match all {
        Ok(all) if !all.is_empty() => return Ok(all),
        Ok(_) => "no certificate found; use a PEM file".to_owned(),
        Err(error) => format!("it is not a PEM file: {error}"),
    };
    Err(file_error(file, tls, why))
}

fn verifier(
    tls: &Tls,
    authorities: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<dyn rustls::server::danger::ClientCertVerifier>, TlsError> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        let added = roots.add(authority);
        added.map_err(|error| file_error(TlsFile::ClientAuthority, tls, error))?;
    }
    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
        .build()
        .map_err(|error| file_error(TlsFile::ClientAuthority, tls, error))
}

/// A certificate's expiry, or `None` if it cannot be parsed.
fn not_after_unix_s(certificate: &CertificateDer<'_>) -> Option<u64> {
    let certificate = x509_cert::Certificate::from_der(certificate).ok()?;
    let end = certificate.tbs_certificate().validity().not_after;
    Some(end.to_unix_duration().as_secs())
}

/// The current certificates of one port.
#[derive(Debug)]
pub struct Source {
    /// The section of the configuration, for log lines.
    section: &'static str,
    tls: Tls,
    protocols: &'static [&'static [u8]],
    /// The files' content at start-up, with which the first poll compares them.
    started_with: Content,
    /// The name that client certificates must have.
    pub(crate) client_name: Option<ClientName>,
    current: ArcSwap<Loaded>,
    reloads: AtomicU64,
    refusals: AtomicU64,
}

impl Source {
    /// Loads the certificates of a section.
    ///
    /// # Errors
    /// As [`check`].
    pub fn start(
        section: &'static str,
        tls: Tls,
        protocols: &'static [&'static [u8]],
    ) -> Result<Source, TlsError> {
        let started_with = read(&tls)?;
        let loaded = build(&tls, &started_with, protocols)?;
        Ok(Source {
            section,
            tls,
            protocols,
            started_with,
            client_name: None,
            current: ArcSwap::from_pointee(loaded),
            reloads: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
        })
    }

    /// Checks the name in a client's certificate. The handshake has verified its chain.
    pub(crate) fn check_client(
        &self,
        session: &rustls::ServerConnection,
    ) -> Result<(), rustls::Error> {
        match (&self.client_name, session.peer_certificates()) {
            (Some(name), Some([leaf, ..])) => name.verify(leaf),
            _ => Ok(()),
        }
    }

    /// An acceptor with the current certificates.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(Arc::clone(&self.current.load().config))
    }

    /// The earliest expiry among the current certificates, in Unix seconds, if any can be parsed.
    pub fn expires_unix_s(&self) -> Option<u64> {
        self.current.load().expires_unix_s
    }

    /// How many times new certificates were loaded.
    pub fn reloads(&self) -> u64 {
        self.reloads.load(Ordering::Relaxed) // a statistic; synchronises nothing
    }

    /// How many times changed files were rejected.
    pub fn refusals(&self) -> u64 {
        self.refusals.load(Ordering::Relaxed)
    }

    /// Polls the files forever, reloading them when they change and warning before they expire.
    pub async fn watch(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(CERTIFICATE_LOOK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut seen = Ok(self.started_with.clone());
        let mut warned: Option<Instant> = None;
        loop {
            ticks.tick().await;
            // A read from a network file system can block, so keep it off the serving threads.
            let source = Arc::clone(&self);
            let read = tokio::task::spawn_blocking(move || source.reload_if_changed(seen)).await;
            seen = read.unwrap_or_else(|error| Err(error.to_string()));
            if warned.is_some_and(|at| at.elapsed() < CERTIFICATE_WARN_EVERY) {
                continue;
            }
            if self.warn_of_expiry() {
                warned = Some(Instant::now());
            }
        }
    }

    /// Reloads the files if their content differs from `seen`, and returns the content for the next
    /// poll. Comparing content detects renames, symlink swaps and writes in place alike.
    fn reload_if_changed(&self, seen: Result<Content, String>) -> Result<Content, String> {
        let found = read(&self.tls).map_err(|error| error.to_string());
        // Errors are compared too, so that a lasting one is logged only once.
        if found == seen {
            return found;
        }
        let built = match &found {
            Ok(content) => {
                build(&self.tls, content, self.protocols).map_err(|error| error.to_string())
            }
            Err(error) => Err(error.clone()),
        };
        match built {
            Ok(loaded) => {
                tracing::info!(
                    event = "certificates_reloaded",
                    "{}: reloaded; new connections get the new certificates",
                    self.section
                );
                self.current.store(Arc::new(loaded));
                self.reloads.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => {
                tracing::error!(
                    event = "certificate_reload_failed",
                    "{}: reload failed: {error}. The earlier certificates stay active",
                    self.section
                );
                self.refusals.fetch_add(1, Ordering::Relaxed);
            }
        }
        found
    }

    /// Logs if a certificate has expired or soon will, and returns whether it did.
    fn warn_of_expiry(&self) -> bool {
        let Some(end) = self.expires_unix_s() else {
            return false;
        };
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let now = now.map_or(0, |since| since.as_secs());
        let section = self.section;
        match end.checked_sub(now) {
            None => tracing::error!(
                event = "certificate_expired",
                "{section}: a certificate has expired, so clients reject it. Replace the files; \
                 no restart is needed"
            ),
            Some(left) if Duration::from_secs(left) < CERTIFICATE_WARN => tracing::warn!(
                event = "certificate_expiring",
                "{section}: a certificate expires in {} days and {} hours; renew it",
                left / 86_400,
                left % 86_400 / 3_600
            ),
            Some(_) => return false,
        }
        true
    }
}
