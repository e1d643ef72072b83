//! Server options that only the environment of envoyproxy/ratelimit can set.

use std::sync::OnceLock;
use std::time::Duration;

use tokio_rustls::rustls::pki_types::ServerName;

use crate::environment::{boolean, duration};
use crate::xds::Subscription;

static OPTIONS: OnceLock<Options> = OnceLock::new();

pub(crate) struct Options {
    pub(crate) xds: Option<Subscription>,
    /// The name that the certificates of gRPC clients must have.
    pub(super) client_name: Option<ServerName<'static>>,
    pub(super) age_grace: Option<Duration>,
    /// Whether a member without rules is unready.
    requires_rules: bool,
}

impl Options {
    /// Reads the environment, once. An error names the variable.
    pub(crate) fn init() -> Result<(), String> {
        if OPTIONS.get().is_none() {
            let _ = OPTIONS.set(Self::from_env()?);
        }
        Ok(())
    }

    /// Nothing is set unless [`Options::init`] has been called.
    pub(crate) fn get() -> &'static Self {
        static UNSET: Options = Options {
            xds: None,
            client_name: None,
            age_grace: None,
            requires_rules: false,
        };
        OPTIONS.get().unwrap_or(&UNSET)
    }

    /// Whether a member with this many rules has the configuration that readiness requires.
    pub(crate) fn is_configured(&self, rules: usize) -> bool {
        self.xds.as_ref().is_none_or(Subscription::is_ready) && (rules > 0 || !self.requires_rules)
    }

    fn from_env() -> Result<Self, String> {
        Ok(Self {
            xds: Subscription::from_env()?,
            client_name: crate::tls::name_in("GRPC_CLIENT_TLS_SAN")?,
            age_grace: duration("GRPC_MAX_CONNECTION_AGE_GRACE")?.filter(|grace| !grace.is_zero()),
            requires_rules: boolean("HEALTHY_WITH_AT_LEAST_ONE_CONFIG_LOADED")?.unwrap_or(false),
        })
    }
}
