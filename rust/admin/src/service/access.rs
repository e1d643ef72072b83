//! Decides whether a request may reach the admin API at all.
//!
//! Every change and `/usage` need the admin token, wherever the request comes from. The other pages
//! are open to whoever can connect, and [`crate::reader`] keeps clients' names out of them. A web
//! page cannot make a browser send the token, so neither `Host` nor `Origin` needs a check.

use gabion_support::admin_token::AdminToken;

use super::error::ErrorCode;
use super::routes::{Method, Route};
use super::{Request, Response, TOKEN_HEADER};
use crate::reader::Reader;
use crate::reply::TokenStatus;

/// The `WWW-Authenticate` header of a 401 response.
pub(crate) const CHALLENGE: &str = "Bearer realm=\"gabiond\"";

/// The conditions of access.
#[derive(Clone, Copy, Debug)]
pub struct Access<'a> {
    /// The member's token. `None` lets nobody in, and means that the member has failed to get one.
    pub token: Option<&'a AdminToken>,
    /// The adapter's name for the setting of the token file.
    pub setting: &'a str,
}

impl Access<'_> {
    /// Says who has sent a request that may go on to its page.
    ///
    /// # Errors
    /// The response to send instead: a refusal, or the page `/token`, which is about access itself.
    pub fn admit(&self, request: &Request) -> Result<Reader, Response> {
        let has_token = self.has_token(request);
        if request.read_route() == Some(Route::Token) {
            return Err(Response::reply(TokenStatus {
                accepted: has_token,
                generated_id: self.token.and_then(AdminToken::id),
            }));
        }
        if has_token {
            return Ok(Reader::Trusted);
        }
        let is_read = ["GET", "HEAD", "OPTIONS"].contains(&&*request.method);
        let read_route = request.route(Method::Get);
        if is_read && !read_route.is_some_and(|route| route.spec().needs_token) {
            return Ok(Reader::Anonymous);
        }
        Err(self.refusal(request))
    }

    fn refusal(&self, request: &Request) -> Response {
        // A browser sends the token in `Gabion-Token` when a proxy's password takes up
        // `Authorization`. A 401 would make the browser forget that password.
        let status = match credentials(request, TOKEN_HEADER) {
            Some(_) => 403,
            None => 401,
        };
        let setting = self.setting;
        let Some(token) = self.token else {
            let error = format!(
                "this needs a token, and the member has none; its log says why. Set {setting} to \
                 a file that it can read"
            );
            return Response::coded(status, ErrorCode::NoTokenFile, error);
        };
        let file = match token.id() {
            Some(_) => "the file admin-token in the member's state directory".to_owned(),
            None => format!("the file that {setting} names"),
        };
        let error = format!(
            "the token is missing or wrong; send `Authorization: Bearer TOKEN` with the first line \
             of {file}"
        );
        Response::coded(status, ErrorCode::WrongToken, error)
    }

    fn has_token(&self, request: &Request) -> bool {
        let given = credentials(request, "bearer").or(credentials(request, TOKEN_HEADER));
        match (self.token, given) {
            (Some(token), Some(given)) => token.is(given.as_bytes()),
            _ => false,
        }
    }
}

/// What follows the scheme in a request's authorization, if it has that scheme.
///
/// `Request` stores a `Gabion-Token` header as an authorization with a scheme of that name.
fn credentials<'r>(request: &'r Request, scheme: &str) -> Option<&'r str> {
    let (own, token) = request.authorization.as_deref()?.split_once(' ')?;
    own.eq_ignore_ascii_case(scheme).then_some(token.trim())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::routes::ROUTES;

    /// Makes the tokens of the cases below long enough for a token file.
    const PADDING: &str = "0123456789";

    fn token() -> AdminToken {
        let scratch = gabion_testkit::Scratch::new();
        let path = scratch.file("token", &format!("{PADDING}secret"));
        gabion_support::files::admin_token(path.to_str().unwrap()).unwrap()
    }

    /// The reader of a request, or the status of its refusal. `line` has the method and the
    /// headers, separated by `|`.
    fn admit(token: Option<&AdminToken>, path: &str, line: &str) -> Result<Reader, u16> {
        let line = line.replace("secre", &format!("{PADDING}secre"));
        let parts: Vec<_> = line.split('|').collect();
        let request = Request::new(parts[0].as_bytes(), path.as_bytes(), b"", |name| {
            let value = parts.iter().find_map(|part| part.strip_prefix(name))?;
            Some(value.trim_start().as_bytes())
        });
        let access = Access { token, setting: "" };
        access.admit(&request).map_err(|refusal| refusal.status)
    }

    #[test]
    fn only_the_right_token_makes_a_reader_trusted() {
        let token = token();
        let trusted = Ok(Reader::Trusted);
        for (line, expected) in [
            ("GET", Ok(Reader::Anonymous)),
            ("GET|authorization Bearer secreu", Ok(Reader::Anonymous)),
            ("GET|authorization Bearer secret", trusted),
            ("POST", Err(401)),
            ("DELETE", Err(401)),
            ("POST|authorization Bearer secret", trusted),
            ("POST|authorization bearer  secret ", trusted),
            ("POST|authorization Bearer", Err(401)),
            ("POST|authorization Bearer ", Err(401)),
            ("POST|authorization Bearer secre", Err(401)),
            ("POST|authorization Bearer secreu", Err(401)),
            ("POST|authorization Basic secret", Err(401)),
            ("POST|gabion-token secret", trusted),
            ("POST|gabion-token secreu", Err(403)),
            ("POST|authorization Basic YTpi|gabion-token secret", trusted),
        ] {
            assert_eq!(admit(Some(&token), "/", line), expected, "{line}");
        }
    }

    #[test]
    fn a_member_without_a_token_lets_nobody_in() {
        for spec in ROUTES.iter().filter(|spec| spec.needs_token) {
            let method = format!("{:?}", spec.method).to_uppercase();
            for header in ["", "|authorization Bearer ", "|authorization Bearer secret"] {
                let line = format!("{method}{header}");
                assert_eq!(admit(None, spec.path, &line), Err(401), "{}", spec.path);
            }
        }
        assert_eq!(admit(None, "/keys", "GET"), Ok(Reader::Anonymous));
    }
}
