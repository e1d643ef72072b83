//! Keeps a request's [`Guard`] alive inside its response body, for the tower layer.
//!
//! The guard holds the request's concurrency slots, and frees them when it is dropped. Inside the
//! body, it keeps the slots taken while the body streams. It can also see a gRPC status in the
//! trailers, which rules that charge by status need.
//!
//! The layer must also build a body of the same type for the text of a denial. Any type with
//! `From<String>` can do that, and the others are listed at the end of this file. Rust rejects a
//! blanket implementation beside implementations for other crates' types, since they might come to
//! overlap. So the trait has a marker parameter, `FromString` or `Listed`, which the compiler
//! infers.

use std::any::Any;

use bytes::Bytes;
use http_body::Frame;
use http_body_util::combinators::{BoxBody, MapErr, MapFrame, UnsyncBoxBody};
use http_body_util::{BodyExt, Either, Empty, Full, Limited, StreamBody};

use crate::http_request::outcome_in_trailers;
use crate::limiter::Guard;

/// The body of a wrapped service's responses. It is implemented for every type that has
/// `From<String>`, such as axum's, and for those of tonic, `http-body-util` and `tower-http`'s
/// tracing. Map any other body to one of these with `tower`'s `map_response`.
///
/// A `From<String>` body other than axum's holds slots only until the response's head is sent.
/// Only axum's, tonic's and boxed bodies show the layer a gRPC status that comes in the trailers.
#[diagnostic::on_unimplemented(
    note = "map the response's body to one that has `From<String>`, such as `axum::body::Body`"
)]
pub trait ResponseBody<Marker> {
    /// The body of the layer's responses.
    type Output;
    /// The body of an allowed request's response. It takes the guard if it can keep it.
    fn allowed(self, guard: &mut Option<Guard>) -> Self::Output;
    /// The body of a denial.
    fn denied(text: String) -> Self::Output;
}

/// Marks bodies that have `From<String>`.
#[derive(Clone, Debug)]
pub enum FromString {}

/// Marks the bodies that this file lists one by one.
#[derive(Clone, Debug)]
pub enum Listed {}

/// A body that can be made to keep a guard.
pub trait Keeps {
    /// A body with the same frames and size hint.
    type Keeping;
    /// Keeps the guard until the result is dropped.
    ///
    /// The result cannot watch for trailers, so a request that has no status yet is given 200 now.
    fn keeping(self, guard: Option<Guard>) -> Self::Keeping;
}

impl<B: BodyExt> Keeps for B {
    type Keeping = MapErr<B, Box<dyn FnMut(B::Error) -> B::Error + Send + Sync>>;

    fn keeping(self, mut guard: Option<Guard>) -> Self::Keeping {
        if let Some(guard) = &mut guard {
            guard.respond(200); // this type shows no trailers
        }
        self.map_err(Box::new(holding(guard)))
    }
}

/// A function for `map_err` that changes nothing. The body that owns it thereby owns the guard.
fn holding<E>(guard: Option<Guard>) -> impl FnMut(E) -> E + Send + Sync + 'static {
    move |error| {
        // Naming the guard makes the closure capture it.
        let _held = &guard;
        error
    }
}

/// Keeps the guard of a gRPC call, and gives it the status in the trailers.
fn watching<B: BodyExt<Data = Bytes>>(
    body: B,
    mut guard: Guard,
) -> MapFrame<B, impl FnMut(Frame<Bytes>) -> Frame<Bytes> + Send + Sync> {
    body.map_frame(move |frame| {
        if let Some(trailers) = frame.trailers_ref() {
            let code = trailers.get("grpc-status").map(|code| code.as_bytes());
            guard.respond(outcome_in_trailers(code));
        }
        frame
    })
}

/// Implements [`ResponseBody`] for a type. The first form takes the output type and both
/// conversions. The second is for a boxed body, which `$erase` rebuilds as the same type. The third
/// is for any other body, whose output is `Either` the wrapped body or a denial's text.
macro_rules! body {
    ([$($params:tt)*] $body:ty => $output:ty, $allowed:expr, $denied:expr) => {
        impl<$($params)*> ResponseBody<Listed> for $body where Self: Keeps {
            type Output = $output;

            fn allowed(self, guard: &mut Option<Guard>) -> $output {
                $allowed(self, guard.take())
            }

            fn denied(text: String) -> $output {
                $denied(text)
            }
        }
    };
    ([$($params:tt)*] $body:ty, $erase:expr) => {
        body!([$($params)*] $body => Self, |body: Self, guard: Option<Guard>| match guard {
            None => body,
            Some(guard) if guard.awaits_status() => $erase(watching(body, guard)),
            guard => $erase(body.map_err(holding(guard))),
        }, |text| $erase(full(text).map_err(|no| match no {})));
    };
    ([$($params:tt)*] $body:ty) => {
        body!([$($params)*] $body => Either<<Self as Keeps>::Keeping, Full<Bytes>>,
            |body: Self, guard| Either::Left(body.keeping(guard)),
            |text| Either::Right(full(text)));
    };
}

fn full(text: String) -> Full<Bytes> {
    text.into()
}

impl<B: From<String> + Any> ResponseBody<FromString> for B {
    type Output = B;

    #[cfg_attr(not(feature = "axum"), allow(unused))] // no other such type is known to stream
    fn allowed(mut self, guard: &mut Option<Guard>) -> B {
        #[cfg(feature = "axum")]
        // axum's body has `From<String>`, so it cannot have an implementation of its own, and is
        // recognized at run time. Any other body leaves the guard with the caller.
        if let Some(body) = (&mut self as &mut dyn Any).downcast_mut::<axum::body::Body>() {
            use axum::body::Body;
            match guard.take() {
                None => {}
                Some(guard) if guard.awaits_status() => {
                    *body = Body::new(watching(std::mem::take(body), guard));
                }
                guard => *body = Body::new(std::mem::take(body).keeping(guard)),
            }
        }
        self
    }

    fn denied(text: String) -> B {
        B::from(text)
    }
}

body!([E: 'static] BoxBody<Bytes, E>, BoxBody::new);
body!([E: 'static] UnsyncBoxBody<Bytes, E>, UnsyncBoxBody::new);
body!([] Empty<Bytes>);
body!([S] StreamBody<S>);
body!([B] Limited<B>);
body!([L, R] Either<L, R>);
#[cfg(feature = "axum")]
body!([] hyper::body::Incoming);
#[cfg(feature = "tonic")]
body!([] tonic::body::Body => Self, |body: Self, guard: Option<Guard>| match guard {
    None => body,
    Some(guard) if guard.awaits_status() => Self::new(watching(body, guard)),
    guard => Self::new(body.keeping(guard)),
}, |text| Self::new(full(text)));
#[cfg(feature = "tower-http")]
body!([B, C, D, E, F] tower_http::trace::ResponseBody<B, C, D, E, F>);
