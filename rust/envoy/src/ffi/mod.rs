//! The part of Envoy's dynamic module ABI that this module uses, with all the crate's unsafe code.

mod abi;
mod headers;
mod hooks;
mod host;

pub(crate) use headers::Headers;
pub(crate) use host::{HostFilter, HostStream, LastType, Metadata, Metric, Scheduler};
pub(crate) use host::{is_validating, knows_peer, log, on_exit};

// Envoy's distroless images have no libgcc_s, so the module brings its own unwinder.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[link(name = "gcc_eh", kind = "static", modifiers = "-bundle,+whole-archive")]
unsafe extern "C" {}
