//! Holds the admin token, against which the admin port checks each request.
//!
//! The token is behind an `ArcSwapOption`, so that a request can read it without a lock while the
//! reload thread replaces it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwapOption;
use gabion::runtime::generated_token;
use gabion_admin::api::Access;

use crate::config::AdminToken;

const SETTING: &str = "admin_token_file";

/// The conditions of access to the admin port.
#[derive(Debug)]
pub struct Guard {
    token: ArcSwapOption<AdminToken>,
    /// Whether an admin port is open. Without one, a member needs no token and generates none.
    has_port: AtomicBool,
}

impl Guard {
    /// For a member with this configured token.
    pub fn new(configured: Option<AdminToken>) -> Self {
        Self {
            token: ArcSwapOption::from_pointee(configured),
            has_port: AtomicBool::new(false),
        }
    }

    /// Notes that the admin port is open, and generates a token unless one is configured.
    pub(crate) fn open(&self) {
        // Relaxed: the reload thread, which reads the flag, starts later.
        self.has_port.store(true, Ordering::Relaxed);
        if self.token.load().is_none() {
            self.set_token(None);
        }
    }

    /// Replaces the token with the configured token, or else with the generated token.
    pub(crate) fn set_token(&self, configured: Option<AdminToken>) {
        let token = match configured {
            None if self.has_port.load(Ordering::Relaxed) => generated_token(SETTING),
            configured => configured,
        };
        self.token.store(token.map(Arc::new));
    }

    /// Calls `check` with the current conditions.
    pub(crate) fn with_access<T>(&self, check: impl FnOnce(&Access<'_>) -> T) -> T {
        let token = self.token.load();
        check(&Access {
            token: token.as_deref(),
            setting: SETTING,
        })
    }
}
