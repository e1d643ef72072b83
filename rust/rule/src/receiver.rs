//! The webhook to which events are posted.
//!
//! A webhook's URL often holds a secret, so errors and `Debug` show at most its scheme, host and
//! port.

use std::fmt;
use std::path::PathBuf;

use crate::policy::lookup::url_problem;

/// A server that takes events.
#[derive(Clone, PartialEq, Eq)]
pub struct Receiver {
    /// It starts with `http://` or `https://`, and names no user.
    pub url: String,
    /// A file whose first line is a bearer token.
    pub token_file: Option<PathBuf>,
    /// The certificates to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
}

impl Receiver {
    /// A receiver without a token or certificates of its own.
    ///
    /// # Errors
    /// What is wrong with the URL, without repeating it.
    pub fn new(url: &str) -> Result<Receiver, &'static str> {
        match url_problem(url, "it must start with http:// or https:// and a host") {
            Some(problem) => Err(problem),
            None => Ok(Receiver {
                url: url.to_owned(),
                token_file: None,
                ca_file: None,
            }),
        }
    }

    /// The scheme, host and port. The rest of a webhook's URL is often its secret.
    pub fn origin(&self) -> &str {
        let start = self.url.find("://").map_or(0, |at| at + "://".len());
        match self.url[start..].find(['/', '?', '#']) {
            Some(length) => &self.url[..start + length],
            None => &self.url,
        }
    }
}

impl fmt::Debug for Receiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Receiver({})", self.origin())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::policy::{parse_limits, policy_to_yaml};

    #[test]
    fn a_receiver_is_read_and_printed_but_shown_only_by_its_origin() {
        let text = "limits: []\nevents: {url: 'https://a.test:8/hook/s?t=s', token_file: t}";
        let read = parse_limits("/etc/p.yaml", text).unwrap();
        let receiver = read.receiver.as_ref().unwrap();
        assert_eq!(receiver.token_file.as_deref(), Some(Path::new("/etc/t")));
        assert_eq!(format!("{receiver:?}"), "Receiver(https://a.test:8)");
        let again = parse_limits("p.yaml", &policy_to_yaml(&read).unwrap()).unwrap();
        assert_eq!(again.receiver.as_ref(), Some(receiver));
    }

    #[test]
    fn a_bad_url_is_refused_without_being_repeated() {
        for (section, why) in [
            ("{url: 'https://a:hunter2@a.test/'}", "token_file"),
            ("{url: a.test/hunter2}", "must start with http://"),
            ("{url: 'http://a.test/hunter2 x'}", "percent-encode"),
            ("{token_file: t}", "required"),
        ] {
            let errors = parse_limits("p.yaml", &format!("limits: []\nevents: {section}"));
            let error = errors.unwrap_err()[0].to_string();
            assert!(error.starts_with("p.yaml:2:"), "{error}");
            assert!(
                error.contains("events.url") && error.contains(why),
                "{error}"
            );
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
