//! Warnings about limits that nginx evaluates before their variables have a value.
//!
//! Limits run before the request's body is read, and long before the response.

use std::collections::{BTreeMap, BTreeSet};

use super::outline::Directive;
use super::{Definitions, flatten};
use crate::config::cost::{MEASURES, UPSTREAM, is_among};
use crate::config::words::variables;

/// The variables that describe a response, besides its [`MEASURES`].
const OF_RESPONSE: [&str; 3] = ["gzip_ratio", "request_completion", "status"];
const OF_UPSTREAM: [&str; 3] = ["proxy_host", "proxy_port", UPSTREAM];
const OF_BODY: [&str; 2] = ["request_body", "request_body_file"];
/// The variables that grow as the body arrives.
const WITH_BODY: [&str; 1] = ["request_length"];
/// In `stream`, the TLS handshake and the preread phase come after the limits.
const OF_HANDSHAKE: [&str; 1] = ["ssl_"];
/// The variables that a redirect replaces.
const OF_URI: [&str; 5] = ["arg_", "args", "document_uri", "query_string", "uri"];

/// How a cost depends on the URI. A cost is read after the response, but should see the URI that
/// the request had when it was admitted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UriUse {
    /// The template does not read the URI, or also needs a value that is known only later.
    None,
    /// The template reads the URI through maps. nginx caches a map's first result, so evaluating
    /// the template at admission is enough, unless a script replaces that result.
    Cached,
    /// The template reads the URI directly or through a `volatile` map, so its value must be copied
    /// at admission.
    Direct,
}

/// When a level evaluates a limit.
#[derive(Clone, Copy)]
pub(crate) struct Moment {
    pub(crate) is_stream: bool,
    /// Whether an upstream can have answered already, as in the target of `X-Accel-Redirect`.
    pub(crate) is_internal: bool,
}

/// The variables that each template depends on. Many locations share a template.
pub(crate) struct Inputs {
    /// For each variable that the configuration defines, the variables that nginx reads to compute
    /// it.
    definitions: Definitions,
    /// The variables of `map` and `geo`.
    mapped: BTreeSet<String>,
    /// The mapped variables that nginx evaluates at each use, rather than once.
    volatile: BTreeSet<String>,
    /// A cache for `problem`: all the variables that each template depends on, directly or not.
    known: BTreeMap<String, BTreeSet<String>>,
}

impl Inputs {
    pub(crate) fn new(outline: &[Directive]) -> Inputs {
        let mut mapped = BTreeSet::new();
        let mut volatile = BTreeSet::new();
        for map in flatten(outline) {
            if !matches!(&*map.words[0], "map" | "geo") {
                continue;
            }
            let name = map.words.last().and_then(|last| variables(last).pop());
            if map.has_flag("volatile") {
                volatile.extend(name.clone());
            }
            mapped.extend(name);
        }
        Inputs {
            definitions: Definitions::at_evaluation(outline),
            mapped,
            volatile,
            known: BTreeMap::new(),
        }
    }

    /// Whether a template names a variable of `map` or `geo`.
    ///
    /// `ffi::build` asks this of a rule's key, since a map is how a site exempts requests on
    /// purpose, by giving them an empty key.
    pub(crate) fn is_mapped(&self, template: &str) -> bool {
        variables(template)
            .iter()
            .any(|name| self.mapped.contains(name))
    }

    /// Whether a template names only variables of `set`, or of another directive that defines a
    /// variable and is no `map` or `geo`.
    ///
    /// Reading a variable of `set` early does not fix its value, as it would that of a map. The
    /// value may still change later.
    pub(crate) fn is_assigned(&self, template: &str) -> bool {
        let named = variables(template);
        let is_set = |name: &String| self.definitions.defines(name) && !self.mapped.contains(name);
        !named.is_empty() && named.iter().all(is_set)
    }

    /// How a template depends on the URI.
    pub(crate) fn use_of_uri(&self, template: &str) -> UriUse {
        let named = variables(template);
        let mut inputs = self.definitions.inputs(named.clone());
        // A map only passes its inputs on, so those decide.
        inputs.retain(|name| !self.mapped.contains(name));
        let admission = Moment {
            is_stream: false,
            is_internal: false,
        };
        // An input is late if its final value may not exist at admission. That includes a variable
        // of `set`, which a script may assign again at any time.
        let is_late = |name: &String| {
            self.definitions.defines(name) || awaited_event(name, admission).is_some()
        };
        let is_of_uri = |name: &String| is_among(name, &OF_URI);
        if !inputs.iter().any(is_of_uri) || inputs.iter().any(is_late) {
            UriUse::None
        } else if named
            .iter()
            .any(|name| is_of_uri(name) || self.volatile.contains(name))
        {
            UriUse::Direct
        } else {
            UriUse::Cached
        }
    }

    /// Whether a template depends on any of these variables.
    pub(crate) fn reads_any(&self, template: &str, names: &[String]) -> bool {
        let inputs = self.definitions.inputs(variables(template));
        names.iter().any(|name| inputs.contains(name))
    }

    /// Why a limit cannot use `template` yet.
    pub(crate) fn problem(&mut self, template: &str, at: Moment) -> Option<String> {
        let entry = self.known.entry(template.to_owned());
        let inputs = entry.or_insert_with(|| self.definitions.inputs(variables(template)));
        for variable in inputs.iter() {
            // A variable that the configuration defines is not nginx's own, whatever its name. Its
            // inputs are in the set too, and are checked in their turn.
            if self.definitions.defines(variable) {
                continue;
            }
            if let Some(when) = awaited_event(variable, at) {
                return Some(format!("reads ${variable} before {when}"));
            }
        }
        None
    }
}

/// What one of nginx's own variables still waits for at this moment, and the remedy.
fn awaited_event(variable: &str, at: Moment) -> Option<&'static str> {
    let is_of_response = is_among(variable, &MEASURES) || is_among(variable, &OF_RESPONSE);
    if is_of_response || (is_among(variable, &OF_UPSTREAM) && !at.is_internal) {
        Some(
            "there is a response; use what the request has, or for a cost add reserve= or estimate",
        )
    } else if is_among(variable, &OF_BODY) {
        Some("nginx reads the body; use a header, or for a cost $request_length with reserve=0")
    } else if is_among(variable, &WITH_BODY) {
        Some("nginx reads the body, so it counts only the header; for a cost add charge=response")
    } else if is_among(variable, &OF_HANDSHAKE) && at.is_stream {
        Some(
            "the TLS handshake; use the client's address, or limit in a server that this one \
             proxies to",
        )
    } else {
        None
    }
}
