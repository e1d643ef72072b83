//! The servers, clients and clock that the tests share.

pub(crate) mod backend;
pub(crate) mod clock;
pub(crate) mod http2;
pub(crate) mod peer;
pub(crate) mod server;
pub(crate) mod stalls;
