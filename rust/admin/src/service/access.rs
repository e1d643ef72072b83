//! Decides whether a request may reach the admin API at all.
//!
//! Most pages are open to whoever can connect. Writes and `/usage` need the admin token, unless no
//! token is set and only this host can connect. A web page in a local browser can connect too. So a
//! loopback listener always checks the `Host` header, and the `Origin` header of those requests is
//! checked if no token is set. [`crate::reader`] then decides how much of each key an admitted
//! request sees.

use std::net::IpAddr;

use gabion_support::files::AdminToken;

use super::error::ErrorCode;
use super::routes::Method;
use super::{Request, Response, TOKEN_HEADER};

/// The `WWW-Authenticate` header of a 401 response.
pub const CHALLENGE: &str = "Bearer realm=\"gabiond\"";

/// Who can connect to the API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exposure {
    /// Processes that may open a Unix socket.
    Socket,
    /// This host, including web pages in its browsers.
    Loopback,
    /// Other hosts.
    Network,
}

/// The conditions of access.
#[derive(Clone, Copy, Debug)]
pub struct Access<'a> {
    /// Who can connect.
    pub exposure: Exposure,
    /// The token for writes and for `/usage`, if one is set.
    pub token: Option<&'a AdminToken>,
    /// The adapter's name for the setting of the token file.
    pub setting: &'a str,
}

impl Access<'_> {
    /// The response to a request that is not allowed; `None` if the request may proceed.
    pub fn refusal(&self, request: &Request) -> Option<Response> {
        let host = request.host.as_deref();
        let setting = self.setting;
        // DNS rebinding lets a web page reach loopback, but under its own host name.
        if self.exposure == Exposure::Loopback && !host.is_none_or(is_local) {
            let error = "this server is on loopback and accepts only an IP address or `localhost`; \
                         set the Host header accordingly";
            return Some(Response::coded(421, ErrorCode::ForeignHost, error));
        }
        let is_read = ["GET", "HEAD", "OPTIONS"].contains(&&*request.method);
        let read_route = request.route(Method::Get);
        if is_read && !read_route.is_some_and(|route| route.spec().needs_token) {
            return None;
        }
        // A page of another origin cannot make a browser send the token, so the token suffices.
        if self.has_token(request) {
            return None;
        }
        // Browsers send an origin with every write; other clients send none.
        let origin = request.origin.as_deref();
        if self.token.is_none() && origin.is_some_and(|origin| !is_same_origin(origin, host)) {
            let error = format!(
                "a web page of another origin may not change anything here; behind a proxy that \
                 changes the Host header, set {setting}"
            );
            return Some(Response::coded(403, ErrorCode::CrossOrigin, error));
        }
        let error = match self.token {
            None if self.exposure != Exposure::Network => return None,
            None if is_read => format!("this page needs a token; set {setting}"),
            None => format!("a change at this address needs a token; set {setting}"),
            Some(_) => format!(
                "the token is missing or wrong; send `Authorization: Bearer TOKEN` with the first \
                 line of the file that {setting} names"
            ),
        };
        // A browser sends the token in `Gabion-Token` when a proxy's password takes up
        // `Authorization`. A 401 would make the browser forget that password.
        let status = match credentials(request, TOKEN_HEADER) {
            Some(_) => 403,
            None => 401,
        };
        let code = match self.token {
            Some(_) => ErrorCode::WrongToken,
            None => ErrorCode::NoTokenFile,
        };
        Some(Response::coded(status, code, error))
    }

    /// Whether a token is set, and the request carries it.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn has_token(&self, request: &Request) -> bool {
        let given = credentials(request, "bearer").or(credentials(request, TOKEN_HEADER));
        match (self.token, given) {
            (Some(token), Some(given)) => token.is(given.as_bytes()),
            _ => false,
        }
    }
}

/// Whether a `Host` header is an address, or a name that always means this host.
pub(crate) fn is_local(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => host.split(':').next(),
    };
    let name = name.unwrap_or_default().to_ascii_lowercase();
    ["", "localhost"].contains(&&*name)
        || name.ends_with(".localhost")
        || name.parse::<IpAddr>().is_ok()
}

fn is_same_origin(origin: &str, host: Option<&str>) -> bool {
    match (origin.split_once("://"), host) {
        (Some((_, authority)), Some(host)) => authority.eq_ignore_ascii_case(host),
        _ => false,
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
    use super::Exposure::{Loopback, Network, Socket};
    use super::*;

    /// Makes the tokens of the cases below long enough for a token file.
    const PADDING: &str = "0123456789";

    fn token(text: &str) -> AdminToken {
        let scratch = gabion_testkit::Scratch::new();
        let path = scratch.file("token", text);
        gabion_support::files::admin_token(path.to_str().unwrap()).unwrap()
    }

    /// The request of a case: its method and its headers, separated by `|`.
    fn request(line: &str) -> Request {
        let line = line.replace("secre", &format!("{PADDING}secre"));
        let parts: Vec<_> = line.split('|').collect();
        Request::new(parts[0].as_bytes(), b"/", b"", |name| {
            let value = parts.iter().find_map(|part| part.strip_prefix(name))?;
            Some(value.trim_start().as_bytes())
        })
    }

    #[test]
    fn requests_are_refused_by_token_host_and_origin() {
        let token = token(&format!("{PADDING}secret"));
        let (none, set) = (None, Some(&token));
        for (exposure, token, line, status) in [
            (Loopback, none, "POST", 200),
            (Socket, none, "POST", 200),
            (Loopback, set, "POST", 401),
            (Socket, set, "POST", 401),
            (Network, none, "POST", 401),
            (Network, none, "DELETE", 401),
            (Network, set, "GET", 200),
            (Network, set, "POST|authorization Bearer secret", 200),
            (Network, set, "POST|authorization bearer  secret ", 200),
            (Network, set, "POST|authorization Bearer", 401),
            (Network, set, "POST|authorization Bearer ", 401),
            (Network, set, "POST|authorization Bearer secre", 401),
            (Network, set, "POST|authorization Bearer secreu", 401),
            (Network, set, "POST|authorization Basic secret", 401),
            (Network, set, "POST|gabion-token secret", 200),
            (Network, set, "POST|gabion-token secreu", 403),
            (
                Network,
                set,
                "POST|authorization Basic YTpi|gabion-token secret",
                200,
            ),
            (Loopback, none, "GET|host 127.0.0.1:9090", 200),
            (Loopback, none, "GET|host [::1]:9090", 200),
            (Loopback, none, "GET|host LOCALHOST", 200),
            (Loopback, none, "GET|host a.example:9090", 421),
            (Loopback, none, "GET|host localhost.a.example", 421),
            (Loopback, none, "GET|host 127.0.0.1.example", 421),
            (Socket, none, "POST|host a:1|origin http://a:1", 200),
            (Socket, none, "POST|host a:1|origin http://b:1", 403),
            (Socket, none, "POST|host a:1|origin null", 403),
            (Socket, set, "POST|host a:1|origin http://b:1", 401),
            (
                Socket,
                set,
                "POST|origin b|authorization Bearer secret",
                200,
            ),
        ] {
            let request = request(line);
            let access = Access {
                exposure,
                token,
                setting: "",
            };
            let found = access.refusal(&request).map_or(200, |r| r.status);
            assert_eq!(found, status, "{exposure:?} {line}");
        }
    }
}
