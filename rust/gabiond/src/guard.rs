//! Holds what the admin API needs in order to authorise a request: how exposed its listener is, and
//! the token. The listener is fixed at the start, while a reload can replace the token.
//!
//! The admin port passes both to `gabion::admin` with each request, and that shared code decides
//! what the caller may do. The token is behind an `ArcSwapOption`, so that a request can read it
//! without a lock while the reload thread replaces it.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use gabion::admin::{Access, Exposure};

use crate::config::{AdminToken, Bind};

/// The conditions of access to the admin port.
#[derive(Debug)]
pub struct Guard {
    token: ArcSwapOption<AdminToken>,
    exposure: Exposure,
}

impl Guard {
    /// For a server at `bind` with this token.
    pub fn new(bind: Option<&Bind>, token: Option<AdminToken>) -> Self {
        let exposure = match bind {
            Some(Bind::Unix(_)) => Exposure::Socket,
            Some(Bind::Tcp(addr)) if addr.ip().is_loopback() => Exposure::Loopback,
            _ => Exposure::Network,
        };
        let token = ArcSwapOption::from_pointee(token);
        Self { token, exposure }
    }

    /// Replaces or removes the token.
    pub fn set_token(&self, token: Option<AdminToken>) {
        self.token.store(token.map(Arc::new));
    }

    /// Calls `check` with the current conditions.
    pub(crate) fn with_access<T>(&self, check: impl FnOnce(&Access<'_>) -> T) -> T {
        let token = self.token.load();
        check(&Access {
            exposure: self.exposure,
            token: token.as_deref(),
            setting: "admin_token_file",
        })
    }
}
