//! The response bodies that the layer can wrap.
//!
//! Rust allows no blanket implementation beside those for other crates' types, so a marker type
//! keeps them apart. The compiler infers it.

use bytes::Bytes;
use http_body_util::combinators::{BoxBody, UnsyncBoxBody};
use http_body_util::{BodyExt as _, Either, Empty, Full, Limited, StreamBody};

/// The body of a wrapped service's responses. It is implemented for every type that has
/// `From<String>`, such as axum's, and for those of tonic, `http-body-util` and `tower-http`'s
/// tracing. Map any other body to one of these with `tower`'s `map_response`.
#[diagnostic::on_unimplemented(
    note = "map the response's body to one that has `From<String>`, such as `axum::body::Body`"
)]
pub trait ResponseBody<Marker> {
    /// The body of the layer's responses.
    type Output;
    /// The body of an allowed request's response.
    fn allowed(self) -> Self::Output;
    /// The body of a denial.
    fn denied(text: String) -> Self::Output;
}

/// Marks bodies that have `From<String>`.
#[derive(Clone, Debug)]
pub enum FromString {}

/// Marks the other bodies.
#[derive(Clone, Debug)]
pub enum Listed {}

macro_rules! body {
    ($marker:ident, [$($params:tt)*] $body:ty => $output:ty, $allowed:expr, $denied:expr) => {
        impl<$($params)*> ResponseBody<$marker> for $body {
            type Output = $output;

            fn allowed(self) -> $output {
                $allowed(self)
            }

            fn denied(text: String) -> $output {
                $denied(text)
            }
        }
    };
    ([$($params:tt)*] $body:ty, $denied:expr) => {
        body!(Listed, [$($params)*] $body => Self, std::convert::identity, $denied);
    };
    ([$($params:tt)*] $body:ty) => {
        body!(Listed, [$($params)*] $body => Either<Self, Full<Bytes>>, Either::Left, |text| {
            Either::Right(full(text))
        });
    };
}

fn full(text: String) -> Full<Bytes> {
    text.into()
}

body!(FromString, [B: From<String>] B => B, std::convert::identity, B::from);
body!([E: 'static] BoxBody<Bytes, E>, |text| full(text).map_err(|no| match no {}).boxed());
body!([E: 'static] UnsyncBoxBody<Bytes, E>, |text| {
    full(text).map_err(|no| match no {}).boxed_unsync()
});
body!([] Empty<Bytes>);
body!([S] StreamBody<S>);
body!([B] Limited<B>);
body!([L, R] Either<L, R>);
#[cfg(feature = "axum")]
body!([] hyper::body::Incoming);
#[cfg(feature = "tonic")]
body!([] tonic::body::Body, |text| Self::new(full(text)));
#[cfg(feature = "tower-http")]
body!([B, C, D, E, F] tower_http::trace::ResponseBody<B, C, D, E, F>);
#[cfg(feature = "tower-http")]
body!([B, C, D, E, F] tower_http_06::trace::ResponseBody<B, C, D, E, F>);
