//! Refuses an nginx whose structures differ from those that the module was compiled against.
//!
//! nginx checks only a module's version and signature, which patched builds share with upstream.
//! The build script records the name and the configure arguments of the nginx whose headers it
//! used, and [`crate::config::flavour`] compares them with the running build's name and arguments.

use std::fs;

use super::cycle::symbol;
use crate::config::flavour::{Flavour, configured, mismatch, of};

const BUILT_FOR: &str = env!("GABION_NGINX_BUILD");
const CONFIGURED: &str = env!("GABION_NGINX_CONFIGURE");

/// The nginx that the module was built for, such as `nginx/1.22.1`.
pub(super) fn built_for() -> &'static str {
    BUILT_FOR
}

/// The error message if this process's structures are not those that the module was built for.
pub(super) fn other_layout() -> Option<String> {
    let built = of(BUILT_FOR, CONFIGURED);
    let running = if !symbol(c"ngx_is_privileged_agent").is_null() {
        Flavour::OpenResty // only its patches export the symbol
    } else {
        // A binary that cannot be read is assumed to match, since nginx itself has
        // compared version and signature.
        let binary = fs::read("/proc/self/exe").ok()?;
        let version = BUILT_FOR.rsplit('/').next().unwrap_or_default();
        of(&format!("nginx/{version}"), &configured(&binary)?)
    };
    mismatch(built, BUILT_FOR, running)
}
