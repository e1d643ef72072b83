//! The client through which subcommands call the admin API of a running member, such as gabiond or
//! nginx.
//!
//! `Member` holds the command-line options that say where the API is and how to authenticate. Each
//! request is blocking, opens its own HTTP/1 connection, and is bounded in time and size. A query
//! that names a key is sent in a header, because keys can be credentials and proxies log URLs.

mod query;
mod token;

use std::ffi::OsStr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use gabion_admin::api::routes::Route;
use gabion_admin::api::{
    ErrorCode, QUERY_HEADER, QUERY_IN_HEADER, TOKEN_HEADER, basic_authorization,
};
use gabion_admin::reply::Failure;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Bytes;
use hyper::header::HeaderValue;
use hyper::http::request::Builder;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::de::{Deserialize as _, DeserializeOwned};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};

use super::rule_list::{self, Listed};
use super::tls::TlsOptions;
use crate::application::Application;
pub(super) use query::Query;
pub(super) use token::console_link;
use token::{Destination, Token};

/// The timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(40);
/// The largest response body that is read.
const ANSWER_BYTES_MAX: usize = 256 << 20;

/// The address of a member's admin server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// `HOST:PORT`.
    Tcp(String),
    /// A socket in the file system.
    Unix(PathBuf),
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(path) = text.strip_prefix("unix:").filter(|path| !path.is_empty()) {
            return Ok(Target::Unix(PathBuf::from(path)));
        }
        let plain = text.strip_prefix("http://").unwrap_or(text);
        let plain = plain.trim_end_matches('/');
        let port = plain.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
        match port {
            Some(Ok(1..)) => Ok(Target::Tcp(plain.to_owned())),
            _ => Err("write HOST:PORT, such as 127.0.0.1:9090, or unix:PATH".to_owned()),
        }
    }
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Target::Tcp(address) => write!(f, "{address}"),
            Target::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// A [`Target`] with a scheme and the API's path prefix.
#[derive(Clone, Debug)]
struct Url {
    target: Target,
    https: bool,
    /// The path under which the API is served, such as `/gabion`; empty for the root.
    prefix: String,
    /// The `Authorization` header for its `USER:PASSWORD@`.
    login: Option<HeaderValue>,
}

impl FromStr for Url {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // A name starts with a letter, so `app:9090` is still a host and a port.
        if let Some(name) = text.strip_prefix("app:")
            && !name.starts_with(|first: char| first.is_ascii_digit())
        {
            return Application::named(name)?.admin_address()?.parse();
        }
        let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
        // A colon ends a socket's path, as in `unix:/run/nginx.sock:/gabion`.
        let (address, prefix) = match rest.strip_prefix("unix:") {
            Some(path) if path.contains(":/") => rest.rsplit_once(":/"),
            Some(_) => None,
            None => rest.split_once('/'),
        }
        .unwrap_or((rest, ""));
        let (login, address) = match address.rsplit_once('@') {
            Some((user, host)) if !address.starts_with("unix:") => (Some(login(user)?), host),
            _ => (None, address),
        };
        let port = match scheme {
            "" => "",
            "http" => ":80",
            "https" => ":443",
            _ => return Err("the scheme must be http or https".to_owned()),
        };
        // The colons of `[::1]` do not start a port.
        let has_port = address.contains(':') && !address.ends_with(']');
        let port = if has_port { "" } else { port };
        Ok(Self {
            target: format!("{address}{port}").parse()?,
            https: scheme == "https",
            prefix: format!("/{prefix}").trim_end_matches('/').to_owned(),
            login,
        })
    }
}

/// Parses `--member`. Unlike clap's own parser, it does not print a refused address that may have a
/// password.
#[derive(Clone)]
struct UrlParser;

impl clap::builder::TypedValueParser for UrlParser {
    type Value = Url;

    fn parse_ref(
        &self,
        command: &clap::Command,
        argument: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<Url, clap::Error> {
        let text = value.to_string_lossy();
        if !text.contains('@') {
            return Url::from_str.parse_ref(command, argument, value);
        }
        text.parse().map_err(|why| {
            let message =
                format!("invalid --member: {why}. Percent-encode a password, as in %2F for /\n");
            clap::Error::raw(clap::error::ErrorKind::ValueValidation, message)
        })
    }
}

/// The `Authorization` header for a percent-encoded `USER:PASSWORD`.
fn login(user_and_password: &str) -> Result<HeaderValue, String> {
    let header = basic_authorization(&Vec::from_iter(percent_decode_str(user_and_password)));
    let mut header = HeaderValue::try_from(header).map_err(|error| error.to_string())?;
    header.set_sensitive(true);
    Ok(header)
}

/// The member that a command connects to.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Connection options")]
pub struct Member {
    /// The member's admin API: HOST:PORT, unix:PATH, or a URL, such as the URL of nginx's
    /// gabion_admin location. A URL can have a percent-encoded USER:PASSWORD@ for a proxy. app:NAME
    /// is the gabiond that the Python or Node package runs for the Limiter of that name.
    #[arg(
        long = "member",
        value_name = "ADDRESS",
        env = "GABION_MEMBER",
        hide_env_values = true,
        value_parser = UrlParser,
        default_value = "127.0.0.1:9090"
    )]
    url: Url,
    /// The file with the admin token, which is needed to change anything and to see clients' names.
    /// By default, the command uses the token that a member on this machine has generated for your
    /// user.
    #[arg(long, value_name = "FILE", env = "GABION_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    tls: TlsOptions,
}

/// Why an admin request failed. Only after `NoAnswer` can it have taken effect.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The connection failed.
    #[error(
        "{target}: cannot connect: {error}. Is the member running, and is this its admin_bind?"
    )]
    Connect {
        /// The member's address.
        target: Target,
        /// The I/O error.
        error: std::io::Error,
    },
    /// No complete response arrived.
    #[error("{target}: no response: {what}. The request may or may not have taken effect")]
    NoAnswer {
        /// The member's address.
        target: Target,
        /// The cause.
        what: String,
    },
    /// The response is an error, or does not come from the admin API.
    #[error("{target}: {status}: {text}")]
    Refused {
        /// The member's address.
        target: Target,
        /// The HTTP status.
        status: u16,
        /// The error message.
        text: String,
    },
    /// The token file cannot be read, so no request was sent.
    #[error("{path}: the token cannot be read: {error}")]
    Token {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        error: std::io::Error,
    },
}

/// A TCP, Unix or TLS connection.
trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

impl Member {
    /// Sends `GET path` and returns the response body.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn get(&self, path: &str) -> Result<String, ClientError> {
        self.body_of(self.request(Method::GET, path, None)?)
    }

    /// Sends `POST path` and returns the response body.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn post(&self, path: &str) -> Result<String, ClientError> {
        self.body_of(self.request(Method::POST, path, None)?)
    }

    /// Sends `GET path` and parses the response as JSON.
    ///
    /// # Errors
    /// [`ClientError`], also when the body is not JSON.
    pub fn json(&self, path: &str) -> Result<Value, ClientError> {
        self.parsed(&self.get(path)?)
    }

    fn parsed(&self, body: &str) -> Result<Value, ClientError> {
        serde_json::from_str(body).map_err(|_| self.refused(200, body))
    }

    fn body_of(&self, response: Response<String>) -> Result<String, ClientError> {
        if response.status().is_success() {
            return Ok(response.into_body());
        }
        Err(self.refused(response.status().as_u16(), response.body()))
    }

    /// Sends a query, and keeps its keys out of the URL.
    ///
    /// A private query travels in the `Gabion-Query` header, and the URL only says so. A member
    /// refuses that URL without the header, so a proxy that drops the header cannot widen a
    /// command.
    // spec: ban-23
    fn ask(&self, method: Method, query: &Query) -> Result<Value, ClientError> {
        let response = if query.is_private() {
            let path = format!("{}?{QUERY_IN_HEADER}", query.path);
            self.request(method, &path, Some(&query.parameters))?
        } else {
            self.request(method, &query.url(), None)?
        };
        self.parsed(&self.body_of(response)?)
    }

    /// Reads a page. Returns it as `T`, and also as raw JSON, which keeps any fields that `T`
    /// lacks.
    pub(super) fn read_with_json<T: DeserializeOwned>(
        &self,
        query: Query,
    ) -> Result<(T, Value), String> {
        let json = self.ask(Method::GET, &query);
        let json = json.map_err(|error| self.with_advice(&error))?;
        token::explain_ids(&json);
        let reply = T::deserialize(&json).map_err(|error| self.malformed(&error))?;
        Ok((reply, json))
    }

    /// Reads a page.
    pub(super) fn read<T: DeserializeOwned>(&self, query: Query) -> Result<T, String> {
        let (reply, _) = self.read_with_json(query)?;
        Ok(reply)
    }

    /// Posts a command, and parses the response. `usage` replaces the API's advice on syntax.
    pub(super) fn command<T: DeserializeOwned>(
        &self,
        query: Query,
        usage: &str,
    ) -> Result<T, String> {
        let json = self.ask(Method::POST, &query).map_err(|error| {
            let message = self.with_advice(&error);
            match message.split_once("; write POST ") {
                Some((problem, _)) => format!("{problem}\n{usage}"),
                None => message,
            }
        })?;
        T::deserialize(&json).map_err(|error| self.malformed(&error))
    }

    /// The error's message, and what the user can type instead. The API's own advice is for HTTP
    /// clients, as in "GET /rules lists all".
    fn with_advice(&self, error: &ClientError) -> String {
        let ClientError::Refused { status, text, .. } = error else {
            return error.to_string();
        };
        if *status == 404 && self.url.prefix.ends_with("/ui") {
            return format!(
                "{error}\nThis is the console's URL. Give --member the URL without /ui/"
            );
        }
        // If the member did not know a rule or a key, list its rules to choose from.
        let is_about_rules = text.starts_with("no rule") || text.contains(" is not an entry;");
        if !is_about_rules {
            return error.to_string();
        }
        let page = self.ask(Method::GET, &Query::new(Route::Rules));
        let rules = Vec::<Listed>::deserialize(page.unwrap_or_default()).unwrap_or_default();
        if rules.is_empty() {
            return error.to_string();
        }
        let lines = rule_list::lines(rules.iter());
        format!("{error}\nThe rules are:\n{}", lines.join("\n"))
    }

    pub(super) fn malformed(&self, error: &serde_json::Error) -> String {
        format!(
            "{}: the response is not understood: {error}. Check that --member names an admin API, \
             and use the gabiond of that member's release",
            self.url.target
        )
    }

    fn no_answer(&self, what: &dyn std::fmt::Display) -> ClientError {
        ClientError::NoAnswer {
            target: self.url.target.clone(),
            what: what.to_string(),
        }
    }

    /// The error for an unsuccessful response: the API's own message, another server's plain text,
    /// or else a hint that the address is wrong.
    fn refused(&self, status: u16, body: &str) -> ClientError {
        let json: Value = serde_json::from_str(body).unwrap_or_default();
        let failure = Failure::deserialize(&json).ok();
        let hint = "this response is not from the admin API; --member must name gabiond's \
                    admin_bind, or a gabion_admin location that allows this client";
        // A 200 that is not JSON, a 404 and an HTML page all suggest some other web server.
        let is_plain = !matches!(status, 200 | 404) && !body.is_empty() && !body.starts_with('<');
        let other = if is_plain { body.trim_end() } else { hint };
        let code = failure.as_ref().and_then(|failure| failure.code.as_deref());
        let is_about_token = code == Some(ErrorCode::WrongToken.name());
        let option = match status {
            401 | 403 if is_about_token => {
                " (here: --token-file, or run the command as the member's user)"
            }
            401 if failure.is_none() => {
                " (here: --token-file, or USER:PASSWORD@ in --member for a proxy's password)"
            }
            _ => "",
        };
        ClientError::Refused {
            target: self.url.target.clone(),
            status,
            text: failure.map_or(other.to_owned(), |failure| failure.error) + option,
        }
    }

    fn request(
        &self,
        method: Method,
        path: &str,
        query_in_header: Option<&str>,
    ) -> Result<Response<String>, ClientError> {
        self.request_with(method, path, query_in_header, self.token()?.as_ref())
    }

    fn request_with(
        &self,
        method: Method,
        path: &str,
        query_in_header: Option<&str>,
        token: Option<&Token>,
    ) -> Result<Response<String>, ClientError> {
        let uri = format!("{}{path}", self.url.prefix);
        let mut request = Request::builder().method(method).uri(uri);
        if let Some(query) = query_in_header {
            request = request.header(QUERY_HEADER, query);
        }
        if let Some(login) = &self.url.login {
            request = request.header("authorization", login);
        }
        let request = request.header("host", self.host());
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| self.no_answer(&error))?;
        runtime.block_on(async {
            match tokio::time::timeout(TIMEOUT, self.send(request, token)).await {
                Ok(answer) => answer,
                Err(_) => Err(self.no_answer(&format!("timed out after {}s", TIMEOUT.as_secs()))),
            }
        })
    }

    fn host(&self) -> &str {
        match &self.url.target {
            Target::Tcp(address) => address,
            Target::Unix(_) => "localhost",
        }
    }

    /// Connects, over TLS if the URL or an option asks for it.
    async fn connect(&self) -> std::io::Result<(Box<dyn Stream>, Destination)> {
        let (stream, destination): (Box<dyn Stream>, _) = match &self.url.target {
            Target::Tcp(address) => {
                let stream = tokio::net::TcpStream::connect(address).await?;
                let destination =
                    Destination::of(stream.local_addr()?.ip(), stream.peer_addr()?.ip());
                (Box::new(stream), destination)
            }
            Target::Unix(socket) => {
                let stream = tokio::net::UnixStream::connect(socket).await?;
                (Box::new(stream), Destination::ThisMachine)
            }
        };
        if !self.url.https && self.tls == TlsOptions::default() {
            return Ok((stream, destination));
        }
        let host = self.host();
        let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
        let tls = self.tls.connector(name.trim_matches(['[', ']']));
        let (connector, name) = tls.map_err(tls_error)?;
        let stream = connector.connect(name, stream).await;
        Ok((Box::new(stream.map_err(tls_error)?), destination))
    }

    async fn send(
        &self,
        mut request: Builder,
        token: Option<&Token>,
    ) -> Result<Response<String>, ClientError> {
        let (stream, destination) = self.connect().await.map_err(|error| ClientError::Connect {
            target: self.url.target.clone(),
            error,
        })?;
        // Only the connection shows where a host name has led.
        request = match (
            token.and_then(|token| token.for_member_at(destination)),
            &self.url.login,
        ) {
            // The proxy's login occupies `Authorization`.
            (Some(token), Some(_)) => request.header(TOKEN_HEADER, token),
            (Some(token), None) => request.header("authorization", format!("Bearer {token}")),
            (None, _) => request,
        };
        let request = request.body(Empty::<Bytes>::new());
        let request = request.map_err(|error| self.no_answer(&error))?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|error| self.no_answer(&error))?;
        tokio::spawn(connection);
        let answer = sender.send_request(request).await;
        let answer = answer.map_err(|error| self.no_answer(&error))?;
        let (head, body) = answer.into_parts();
        let body = Limited::new(body, ANSWER_BYTES_MAX).collect();
        let body = body.await.map_err(|error| self.no_answer(&error))?;
        let text = String::from_utf8_lossy(&body.to_bytes()).into_owned();
        Ok(Response::from_parts(head, text))
    }
}

fn tls_error(why: impl std::fmt::Display) -> std::io::Error {
    std::io::Error::other(format!("TLS: {why}; see --ca-file and --server-name"))
}

/// Percent-encodes `text` for use as a query value.
pub fn escaped(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_in_all_their_forms() {
        let tcp = |text: &str| Ok(Target::Tcp(text.to_owned()));
        assert_eq!("127.0.0.1:9090".parse(), tcp("127.0.0.1:9090"));
        assert_eq!("http://localhost:80/".parse(), tcp("localhost:80"));
        assert_eq!("[::1]:9090".parse(), tcp("[::1]:9090"));
        let unix = Target::Unix(PathBuf::from("/run/g.sock"));
        assert_eq!("unix:/run/g.sock".parse(), Ok(unix.clone()));
        assert_eq!(unix.to_string().parse(), Ok(unix));
        for bad in [
            "",
            "host",
            "host:",
            "host:0",
            "host:70000",
            "unix:",
            "https://a",
        ] {
            assert!(bad.parse::<Target>().is_err(), "{bad}");
        }
    }

    #[test]
    fn urls_have_default_ports_and_prefixes() {
        for (text, parts) in [
            ("a:1/admin/", "a:1 false /admin"),
            ("http://a/b/c", "a:80 false /b/c"),
            ("http://u:p%40@a/b@c", "a:80 false /b@c"),
            ("unix:/run/s@1", "unix:/run/s@1 false "),
            ("https://[::1]/", "[::1]:443 true "),
            ("unix:/run/s", "unix:/run/s false "),
            ("unix:/run/s:/admin", "unix:/run/s false /admin"),
        ] {
            let url: Url = text.parse().unwrap();
            assert_eq!(
                format!("{} {} {}", url.target, url.https, url.prefix),
                parts
            );
        }
        assert!("ftp://a:1".parse::<Url>().is_err() && "a/b".parse::<Url>().is_err());
    }

    #[test]
    fn values_of_queries_are_escaped() {
        assert_eq!(escaped("a-b_c.~1"), "a-b_c.~1");
        assert_eq!(escaped("a b&c=ü"), "a%20b%26c%3D%C3%BC");
    }
}
