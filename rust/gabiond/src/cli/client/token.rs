//! Chooses the admin token that a command sends, and makes the link that opens the console with it.
//!
//! A token that the operator names goes to any member. The user's generated token opens every
//! member of that user, and nobody has asked for it to be sent. So it goes only over a connection
//! that ends on this machine, and only to a member that shows the token's id. The second test stops
//! it at a tunnel, such as `ssh -L`, whose local port leads to another machine.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Once;

use gabion_admin::api::routes::Route;
use gabion_admin::reply::TokenStatus;
use gabion_support::admin_token::{AdminToken, GeneratedFile};
use hyper::Method;
use serde_json::Value;

use super::{ClientError, Member, Target, escaped};

/// Where a connection ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Destination {
    ThisMachine,
    Elsewhere,
}

impl Destination {
    /// A connection to one of this machine's own addresses starts from that same address.
    pub(super) fn of(local: IpAddr, peer: IpAddr) -> Self {
        if peer.to_canonical().is_loopback() || peer == local {
            Self::ThisMachine
        } else {
            Self::Elsewhere
        }
    }
}

pub(super) enum Token {
    /// The first line of `--token-file`.
    Named(String),
    Generated(AdminToken),
}

impl Token {
    /// The text to send to a member there, if any.
    pub(super) fn for_member_at(&self, destination: Destination) -> Option<&str> {
        match (self, destination) {
            (Self::Generated(_), Destination::Elsewhere) => None,
            _ => Some(self.text()),
        }
    }

    fn text(&self) -> &str {
        match self {
            Self::Named(text) => text,
            Self::Generated(token) => token.secret(),
        }
    }
}

fn first_line(path: &Path) -> Result<Option<String>, ClientError> {
    let bytes = std::fs::read(path).map_err(|error| ClientError::Token {
        path: path.to_owned(),
        error,
    })?;
    let bytes = gabion_support::files::decode(&bytes);
    let text = String::from_utf8_lossy(&bytes);
    let line = text.trim().lines().next();
    Ok(line.map(|line| line.trim().to_owned()))
}

impl Member {
    /// The token of `--token-file`, or else the member's generated token if this user can read it.
    pub(super) fn token(&self) -> Result<Option<Token>, ClientError> {
        if let Some(path) = &self.token_file {
            return Ok(first_line(path)?.map(Token::Named));
        }
        // The member is asked first, because the library generates its token at its first request.
        let id = match self.token_status(None) {
            Ok(status) => status.generated_id,
            // The command's own request then reports what is wrong, if anything.
            Err(ClientError::Refused { .. }) => None,
            Err(error) => return Err(error),
        };
        Ok(id
            .and_then(|id| GeneratedFile::find(&id))
            .map(Token::Generated))
    }

    fn token_status(&self, token: Option<&Token>) -> Result<TokenStatus, ClientError> {
        let response = self.request_with(Method::GET, Route::Token.spec().path, None, token)?;
        let body = self.body_of(response)?;
        serde_json::from_str(&body).map_err(|_| self.refused(200, &body))
    }

    /// `gabiond console`: a link with a token that the member accepts.
    pub(in crate::cli) fn console(&self) -> Result<String, String> {
        let Target::Tcp(address) = &self.url.target else {
            return Err(
                "a browser cannot open a Unix socket. Serve the admin API on a TCP port, \
                        and name that port in --member"
                    .to_owned(),
            );
        };
        let token = self.token().map_err(|error| error.to_string())?;
        let status = self.token_status(token.as_ref());
        let status = status.map_err(|error| self.with_advice(&error))?;
        match token {
            Some(token) if status.accepted => {
                let scheme = if self.url.https { "https" } else { "http" };
                let api = format!("{scheme}://{address}{}", self.url.prefix);
                Ok(format!("{}\n", console_link(&api, token.text())))
            }
            Some(Token::Named(_)) => Err(format!(
                "{address}: the member does not accept the token of --token-file"
            )),
            _ => Err(format!(
                "{address}: the member's token is not in {}. Run this command as the member's user \
                 on the member's machine, or give --token-file",
                GeneratedFile::of_this_user().path().display()
            )),
        }
    }
}

/// The link to the console below the URL `api`. Browsers send no fragment, so no log gets the
/// token.
pub(in crate::cli) fn console_link(api: &str, token: &str) -> String {
    format!("{api}/ui/#token={}", escaped(token))
}

/// Says on standard error, once, why a page has ids in place of keys.
pub(super) fn explain_ids(page: &Value) {
    static SAID: Once = Once::new();
    if let Some(note) = page["note"].as_str() {
        SAID.call_once(|| {
            let advice = "give --token-file, or run the command as the member's user";
            crate::cli::print_error(&format!("{note}; {advice}"));
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_and_own_addresses_are_this_machine() {
        for (local, peer, destination) in [
            ("127.0.0.1", "127.0.0.2", Destination::ThisMachine),
            ("::1", "::1", Destination::ThisMachine),
            (
                "::ffff:127.0.0.1",
                "::ffff:127.0.0.2",
                Destination::ThisMachine,
            ),
            ("192.0.2.1", "192.0.2.1", Destination::ThisMachine),
            ("192.0.2.1", "192.0.2.2", Destination::Elsewhere),
            ("2001:db8::1", "2001:db8::2", Destination::Elsewhere),
        ] {
            let found = Destination::of(local.parse().unwrap(), peer.parse().unwrap());
            assert_eq!(found, destination, "{peer}");
        }
    }
}
