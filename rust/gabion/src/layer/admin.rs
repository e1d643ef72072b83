//! A limiter's admin API as a `tower` service.
//!
//! A program that embeds a `Limiter` mounts this service in its own HTTP server, to give operators
//! the same pages and commands as gabiond. This file only holds the access settings.
//! `serve_checked` checks each request against them and routes it.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use gabion_admin::api::{Access, Exposure};
use gabion_support::files::{self, AdminToken};
use tower_service::Service;

use super::BoxFuture;
use crate::runtime::serve_checked;
use crate::{Error, Limiter};

/// Serves the admin API that gabiond has: probes, metrics, status, `explain`, resets, flags and
/// reloads. Anyone who reaches it can read. Writes need [`AdminService::token_file`] or
/// [`AdminService::loopback`]. A reader without the token sees credentials masked and, under a
/// public host name, keys by their ids only.
///
/// ```
/// let limiter = gabion::Limiter::per_key("100r/m")?;
/// let admin: axum::Router = axum::Router::new().nest_service("/admin", limiter.admin());
/// # Ok::<(), gabion::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct AdminService {
    limiter: Limiter,
    /// Who can connect. Without a token, it decides whether writes are allowed.
    exposure: Exposure,
    token: Option<Arc<AdminToken>>,
}

impl Limiter {
    /// The admin API of this limiter.
    pub fn admin(&self) -> AdminService {
        AdminService {
            limiter: self.clone(),
            exposure: Exposure::Network,
            token: None,
        }
    }
}

impl AdminService {
    /// Requires writes to send the first line of this file as a bearer token. It is read once.
    ///
    /// # Errors
    /// The file cannot be read, or holds no valid token.
    pub fn token_file(self, path: impl AsRef<std::path::Path>) -> Result<Self, Error> {
        let token = files::named(path.as_ref(), files::admin_token).map_err(Error::Token)?;
        let token = Some(Arc::new(token));
        Ok(Self { token, ..self })
    }

    /// Declares that the service listens on loopback only, so that writes need no token.
    #[must_use]
    pub fn loopback(self) -> Self {
        let exposure = Exposure::Loopback;
        Self { exposure, ..self }
    }
}

impl<B> Service<http::Request<B>> for AdminService {
    type Response = http::Response<String>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let (head, _) = request.into_parts();
        let access = Access {
            exposure: self.exposure,
            token: self.token.as_deref(),
            // A refusal names this as the way to set a token.
            setting: "AdminService::token_file",
        };
        let inner = Arc::clone(&self.limiter.0);
        let response = serve_checked(Arc::clone(&inner), &head, &access);
        Box::pin(async move {
            // Threads count their requests separately. Add those counts up before a page reads
            // them.
            inner.flush();
            Ok(response.await)
        })
    }
}
