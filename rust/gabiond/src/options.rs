//! Server options that only the environment of envoyproxy/ratelimit can set.
//!
//! These have no counterpart in gabiond's configuration file: rules from an xDS server, a required
//! name in client certificates, a grace period for old connections, and whether readiness needs
//! rules. Variables that do have a counterpart are translated in `reference::process`.
//!
//! gabiond can replace that program, the *reference service*, in an existing deployment. xDS is the
//! protocol by which a management server pushes rules. The options are read once, at the start.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use gabion_rule::reference::SourceFile;

use crate::environment::{self, boolean, duration, parsed};
use crate::tls::ClientName;

/// The default of the reference service's `RUNTIME_ROOT`, below which its rules are.
pub(crate) const DEFAULT_ROOT: &str = "/srv/runtime_data/current";

/// The variable or directory, if any, that suggests rules meant for the reference service. A
/// gabiond without rules names it in its warning, since the operator may have expected those rules
/// to be read.
pub(crate) fn source_variable() -> Option<&'static str> {
    if environment::text("CONFIG_TYPE").is_some_and(|kind| kind == "GRPC_XDS_SOTW") {
        return Some("CONFIG_TYPE");
    }
    for name in [
        "RUNTIME_ROOT",
        "RUNTIME_SUBDIRECTORY",
        "RUNTIME_APPDIRECTORY",
    ] {
        if environment::text(name).is_some() {
            return Some(name);
        }
    }
    Path::new(DEFAULT_ROOT).is_dir().then_some(DEFAULT_ROOT)
}

/// The options of this process. The default is that of a gabiond that ignores these variables.
#[derive(Debug, Default)]
pub(crate) struct Options {
    /// Set if the rules come from an xDS server.
    pub(crate) xds: Option<XdsState>,
    /// The name that the certificates of gRPC clients must have.
    pub(crate) client_name: Option<ClientName>,
    /// How long calls may keep a connection open past its maximum age.
    pub(crate) age_grace: Option<Duration>,
    /// Whether a member without rules is unready.
    requires_rules: bool,
}

impl Options {
    /// Whether a member with this many rules has the configuration that readiness requires.
    pub(crate) fn is_configured(&self, rules: usize) -> bool {
        self.xds
            .as_ref()
            .is_none_or(|xds| xds.ready.load(Ordering::SeqCst))
            && (rules > 0 || !self.requires_rules)
    }

    /// An error names the variable.
    pub(crate) fn from_env() -> Result<Self, String> {
        Ok(Self {
            xds: XdsState::from_env()?,
            client_name: parsed("GRPC_CLIENT_TLS_SAN", "a host name", ClientName::parse)?,
            age_grace: duration("GRPC_MAX_CONNECTION_AGE_GRACE")?.filter(|grace| !grace.is_zero()),
            requires_rules: boolean("HEALTHY_WITH_AT_LEAST_ONE_CONFIG_LOADED")?.unwrap_or(false),
        })
    }
}

/// The resources of an xDS update, each as a file in the reference service's format.
pub(crate) type Files = Arc<Vec<SourceFile>>;

/// What the xDS client shares with configuration loading and readiness.
#[derive(Debug)]
pub(crate) struct XdsState {
    /// Empty until the first update.
    pub(crate) files: ArcSwapOption<Vec<SourceFile>>,
    /// Whether an update has been accepted, or none is required.
    pub(crate) ready: AtomicBool,
}

impl XdsState {
    fn from_env() -> Result<Option<Self>, String> {
        let is_xds = parsed("CONFIG_TYPE", "FILE or GRPC_XDS_SOTW", |word| match word {
            "FILE" => Some(false),
            "GRPC_XDS_SOTW" => Some(true),
            _ => None,
        })?;
        let ready = boolean("FORCE_START_WITHOUT_INITIAL_CONFIG")?
            .unwrap_or(false)
            .into();
        let files = ArcSwapOption::empty();
        Ok((is_xds == Some(true)).then_some(Self { files, ready }))
    }

    /// The resources to load.
    pub(crate) fn files(&self) -> Files {
        self.files.load_full().unwrap_or_default()
    }
}
