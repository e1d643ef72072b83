//! Where a lookup's entries come from: a file that is watched, or a URL that is polled.
//!
//! These types only hold a lookup's settings, as the policy gives them, and `gabion-lists` does the
//! reading. A *copy* is one version of the source's content.

use std::path::PathBuf;

/// A file or a URL, and how to read it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Source {
    /// Where it is.
    pub location: Location,
    /// The name of the column with the values; `None` to detect it from the content.
    pub column: Option<String>,
    /// The name of the column with the keys; `None` to detect it from the content.
    pub key_column: Option<String>,
    /// The JSONPath of the entries in a JSON text; `None` for its root.
    pub entries: Option<String>,
    /// A copy with fewer keys is refused.
    pub min_keys: u64,
    /// A copy with more bytes is refused.
    pub max_bytes: u64,
    /// Where the last good copy is kept; `None` for the default.
    pub copy_dir: Option<PathBuf>,
}

/// The kinds of source.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Location {
    /// A file, which is watched.
    File(PathBuf),
    /// A URL, which is polled.
    Url(Remote),
}

/// The settings of a URL.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Remote {
    /// It starts with `http://` or `https://`, and names no user.
    pub url: String,
    /// The time between two polls.
    pub every_ns: u64,
    /// The longest that a download may take.
    pub timeout_ns: u64,
    /// A file whose first line is a bearer token.
    pub token_file: Option<PathBuf>,
    /// The certificates to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
}

impl Source {
    /// Members read a source at different moments, so a difference between their entries is
    /// reported only once it has lasted this many seconds, and also two polls.
    // spec: lkp-7
    pub const GRACE_S: u64 = 10;

    /// Its path, or its URL without the query, which can hold a signature.
    pub fn shown(&self) -> String {
        match &self.location {
            Location::File(path) => path.display().to_string(),
            Location::Url(Remote { url, .. }) => {
                url[..url.find(['?', '#']).unwrap_or(url.len())].to_owned()
            }
        }
    }

    /// The time between two polls; `None` for a file.
    pub fn every_ns(&self) -> Option<u64> {
        match &self.location {
            Location::File(_) => None,
            Location::Url(remote) => Some(remote.every_ns),
        }
    }
}
