//! The interface to nginx, built on the `ngx` crate. This is the crate's only unsafe code.
//!
//! `Handle` wraps nginx's pointers for HTTP and stream, so handlers and directives are safe
//! code. A panic stops at the callback: the request is admitted, or the directive is refused. The
//! gossip thread uses nothing of nginx but atomics, its exit flags and its log.
//!
//! Where to start:
//!
//! - Loading a configuration: `tables` registers the module, `conf` applies directives, `resolve`
//!   merges levels, `build` completes the rules, and `shm` maps the zones.
//! - A request: `phase` has the handlers, `rules`, `limit_req` and `limit_conn` decide, `flight`
//!   suspends, `respond` rejects, and `outcome` charges after the response.
//! - A process: `process` has the hooks of the master and the workers, and `upkeep` a worker's
//!   timer.

mod admin;
mod background;
mod body;
mod body_room;
mod build;
mod conf;
mod context;
mod cycle;
mod delay;
mod event;
mod events;
mod flight;
mod guard;
mod handle;
mod headers;
mod leader;
mod limit_conn;
mod limit_req;
mod lint;
mod list_lag;
mod log;
mod lookups;
mod mapping;
mod masked_log;
mod migration;
mod order;
mod outcome;
mod parser;
mod pauses;
mod phase;
mod pool;
mod process;
mod rejections;
mod reloads;
mod request;
mod resolve;
mod respond;
mod rules;
mod shm;
mod state_file;
mod status;
#[cfg(ngx_stream)]
mod stream;
#[cfg(ngx_stream)]
mod stream_watch;
mod subject;
mod syslog;
mod tables;
mod text;
mod timeline;
mod uninherited;
mod unsettled;
mod upkeep;
mod vars;
mod warnings;

const INTERNAL_ERROR: &str = "gabion failed inside; requests are admitted. Please report this";

/// Runs `body`; a panic gives `otherwise`. Nothing of Rust may unwind into nginx.
fn caught<T>(otherwise: T, body: impl FnOnce() -> T) -> T {
    // Whatever a panic left half done is the request's or the configuration's, which end with it;
    // the zone's words are atomics.
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(body)).unwrap_or_else(|_| {
        log::say(log::ERROR, INTERNAL_ERROR, "internal_error");
        otherwise
    })
}

/// Panics if a test has set `GABION_PLANT` to this place, so that the test can check that the panic
/// is caught. Release builds never do.
fn planted(place: &str) {
    if cfg!(debug_assertions) && std::env::var("GABION_PLANT").as_deref() == Ok(place) {
        panic!("planted by a test");
    }
}

/// nginx's return codes as its functions return them.
mod code {
    use ngx::core::Status;
    use ngx::ffi::ngx_int_t;
    pub(super) const OK: ngx_int_t = Status::NGX_OK.0;
    pub(super) const ERROR: ngx_int_t = Status::NGX_ERROR.0;
    pub(super) const AGAIN: ngx_int_t = Status::NGX_AGAIN.0;
    pub(super) const DECLINED: ngx_int_t = Status::NGX_DECLINED.0;
    pub(super) const DONE: ngx_int_t = Status::NGX_DONE.0;
    /// Makes a phase finalize a request whose response was sent.
    pub(super) const SENT: ngx_int_t = 200;
    pub(super) const CLIENT_CLOSED_REQUEST: ngx_int_t = 499;
    pub(super) const INTERNAL_SERVER_ERROR: ngx_int_t = 500;
}
