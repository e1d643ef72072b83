//! Counts and logs the gRPC calls that get no verdict. Envoy admits their requests by default.
//!
//! Such a failure lets a request escape its limit without any error that the client sees, so each
//! one is counted for the metrics. Each kind also has its own throttled warning, which says what to
//! change. The gRPC server and the sockets record failures here.

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};

use gabion_support::throttle::Throttle;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Failure {
    /// The server reset the stream because the call violated HTTP/2.
    ProtocolError,
    /// The server refused the stream because the connection had too many open calls.
    Refused,
    /// The client reset the stream before the verdict.
    Cancelled,
    /// The server closed the connection for an HTTP/2 error. This is counted once for all the calls
    /// on the connection.
    ConnectionError,
    /// Answered with `INTERNAL`.
    Malformed,
    /// Answered with `UNIMPLEMENTED`.
    Unsupported,
    /// Answered with `OUT_OF_RANGE`.
    TooLarge,
}

const KINDS: usize = Failure::TooLarge as usize + 1;

impl Failure {
    fn event(self) -> &'static str {
        match self {
            Self::ProtocolError => "grpc_protocol_error",
            Self::Refused => "grpc_stream_refused",
            Self::Cancelled => "grpc_call_cancelled",
            Self::ConnectionError => "grpc_connection_error",
            Self::Malformed => "grpc_message_malformed",
            Self::Unsupported => "grpc_call_unsupported",
            Self::TooLarge => "grpc_message_too_large",
        }
    }

    fn advice(self) -> &'static str {
        match self {
            Self::ProtocolError => {
                "a gRPC stream was reset for an HTTP/2 protocol error, so its request was not \
                 counted. Check the client, and server.max_header_bytes"
            }
            Self::Refused => {
                "a gRPC stream was refused, so its request was not counted. Raise \
                 server.max_streams_per_connection, or lower max_concurrent_streams in Envoy's \
                 cluster"
            }
            Self::Cancelled => {
                "a gRPC call was cancelled before its verdict. Unless the client hung up, Envoy \
                 timed out and did not enforce the limit; raise the filter's timeout, or give \
                 gabiond more CPU"
            }
            Self::ConnectionError => {
                "a gRPC connection was closed for an HTTP/2 error, so its open calls got no \
                 verdict. Check that Envoy's cluster uses HTTP/2, with TLS only if gabiond does, \
                 and check initial_metadata and server.max_header_bytes"
            }
            Self::Malformed => {
                "a gRPC call has a malformed message, so its request was not counted. Check the \
                 client, and any proxy in between"
            }
            Self::Unsupported => {
                "a gRPC call uses an unknown method or compression, so its request was not \
                 counted. Use the v3 rate limit service, with gzip, deflate or no compression"
            }
            Self::TooLarge => {
                "a gRPC message was too large, so its request was not counted. Raise \
                 server.max_request_bytes"
            }
        }
    }
}

/// The failures of one port.
#[derive(Debug, Default)]
pub(crate) struct Failures([Counter; KINDS]);

#[derive(Debug, Default)]
struct Counter {
    count: AtomicU64,
    warning: Throttle,
}

impl Failures {
    pub(crate) fn count(&self, failure: Failure) -> u64 {
        self.0[failure as usize].count.load(Ordering::Relaxed)
    }

    /// Counts one failure and writes a throttled warning.
    #[cold]
    pub(crate) fn record(&self, failure: Failure, peer: &str, detail: &dyn Display) {
        let Counter { count, warning } = &self.0[failure as usize];
        if warning.pass(gabion_driver::monotonic_now()) {
            let total = self.count(failure) + 1;
            tracing::warn!(event = failure.event(), peer, %detail, total, "{}", failure.advice());
        }
        super::count(count);
    }
}
