//! Normalizes a request path for rules, so that a client cannot escape a limit by spelling the path
//! differently. The form depends on how the router behind the adapter reads paths.

use std::borrow::Cow;

use gabion_rule::normal_form;

/// Normalizes a path as nginx does, for a server whose router is unknown. See
/// [`normal_form::path`].
pub fn normalized(target: &[u8]) -> Cow<'_, [u8]> {
    normal_form::path(target).into()
}

/// Decodes percent-escapes, as Rust's routers do. An escaped `/`, `?` or `#` stays escaped, in
/// upper case, because routers do not split on it. So `/%61%2fb` becomes `/a%2Fb`.
pub(super) fn decoded(mut path: &[u8]) -> Cow<'_, [u8]> {
    if !path.contains(&b'%') {
        return path.into();
    }
    let mut out = Vec::with_capacity(path.len());
    let mut before = path;
    while let Some(byte) = normal_form::next_decoded(&mut path) {
        let spelling = &before[..before.len() - path.len()];
        match byte {
            b'/' | b'?' | b'#' => out.extend(spelling.iter().map(u8::to_ascii_uppercase)),
            byte => out.push(byte),
        }
        before = path;
    }
    out.into()
}
