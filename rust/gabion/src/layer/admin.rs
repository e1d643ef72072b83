//! A limiter's admin API as a `tower` service, which a program mounts in its own HTTP server.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use gabion_admin::api::Access;
use gabion_support::files::{self, AdminToken};
use tower_service::Service;

use super::BoxFuture;
use crate::runtime::{generated_token, serve_checked};
use crate::{Error, Limiter};

/// Errors name this as the way to configure a token.
const SETTING: &str = "AdminService::token_file";

/// Serves the admin API that gabiond has: probes, metrics, status, `explain`, resets, flags and
/// reloads. Changes and the names of clients need the admin token.
///
/// Without [`AdminService::token_file`], the service generates a token at its first request, in the
/// file `admin-token` of the user's state directory. The `gabiond` commands of that user find the
/// token there.
///
/// ```
/// let limiter = gabion::Limiter::per_key("100r/m")?;
/// let admin: axum::Router = axum::Router::new().nest_service("/admin", limiter.admin());
/// # Ok::<(), gabion::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct AdminService {
    limiter: Limiter,
    /// Empty until the first request, so that a service with a token file generates no token.
    token: Arc<OnceLock<Option<AdminToken>>>,
}

impl Limiter {
    /// The admin API of this limiter.
    pub fn admin(&self) -> AdminService {
        AdminService {
            limiter: self.clone(),
            token: Arc::default(),
        }
    }
}

impl AdminService {
    /// Takes the admin token from the first line of this file, which is read once.
    ///
    /// # Errors
    /// The file cannot be read, or holds no valid token.
    pub fn token_file(self, path: impl AsRef<std::path::Path>) -> Result<Self, Error> {
        let token = files::named(path.as_ref(), files::admin_token).map_err(Error::Token)?;
        Ok(self.with_token(Some(token)))
    }

    /// Sets the admin token. With `None`, nobody can change anything.
    #[doc(hidden)]
    #[must_use]
    pub fn with_token(self, token: Option<AdminToken>) -> Self {
        let token = Arc::new(OnceLock::from(token));
        Self { token, ..self }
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
        let token = self.token.get_or_init(|| generated_token(SETTING));
        let access = Access {
            token: token.as_ref(),
            setting: SETTING,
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
