//! The table of the admin API's routes.
//!
//! Dispatch, access control, the index page and the commands all follow from this table, so they
//! cannot disagree. The index page is joined from the rows' help texts at compile time.

use Method::{Get, Post};

/// A route of the admin API. [`ROUTES`] describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Route {
    Index,
    Console,
    ConsoleState,
    ConsoleSearch,
    ConsoleShares,
    ConsoleTraffic,
    Health,
    Ready,
    Token,
    Metrics,
    Snapshot,
    Rules,
    Keys,
    Denied,
    Bans,
    Exemptions,
    History,
    Usage,
    Explain,
    Flags,
    Flag,
    SetFlag,
    Reset,
    Ban,
    Exempt,
    Grant,
    Correct,
    Reload,
}

/// The method of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// GET or HEAD.
    Get,
    /// POST.
    Post,
}

/// A row of [`ROUTES`].
#[derive(Debug)]
pub struct RouteSpec {
    /// Its name.
    pub route: Route,
    /// Its method.
    pub method: Method,
    /// Its path. One that ends in a slash, other than the root, is followed by a name.
    pub path: &'static str,
    /// Whether it needs the admin token.
    pub needs_token: bool,
    /// Whether the answer can mean a wait for the peers, or a scan of the table. nginx prepares
    /// such a page on another thread.
    pub is_slow: bool,
    /// Whether only an adapter with a runtime has it. Such an adapter serves the route itself, so
    /// `Route::find` and `INDEX` leave it out.
    pub needs_runtime: bool,
    /// Its lines on the index page.
    pub help: &'static str,
}

/// All routes, in the order of [`Route`].
#[rustfmt::skip]
pub const ROUTES: &[RouteSpec] = &[
    get(Route::Index, "/"),
    get(Route::Console, "/ui").help("GET  /ui/       the console, for a browser\n"),
    get(Route::ConsoleState, "/ui/state").slow(),
    get(Route::ConsoleSearch, "/ui/search").slow(),
    get(Route::ConsoleShares, "/ui/shares").slow(),
    get(Route::ConsoleTraffic, "/ui/traffic").slow(),
    get(Route::Health, "/healthz").help("GET  /healthz   200 while the process serves\n"),
    get(Route::Ready, "/readyz").help("GET  /readyz    200 while ready for traffic\n"),
    get(Route::Token, "/token").help("GET  /token     whether the request has the admin token\n"),
    get(Route::Metrics, "/metrics").help("GET  /metrics   counters for Prometheus\n"),
    get(Route::Snapshot, "/snapshot").help("GET  /snapshot  its state as JSON\n"),
    get(Route::Rules, "/rules").help(
        "GET  /rules     its rules with their counts as JSON; ?domain=D&rule=NAME for some of \
         them\n"),
    get(Route::Keys, "/keys").slow().help(
        "GET  /keys      the cluster's busiest and denied keys as JSON; ?rule=NAME, &domain=D, \
         &top=N\n\
         GET  /keys?scope=member    the same, with the busiest keys of this member only\n"),
    get(Route::Denied, "/denied").help(
        "GET  /denied    the keys that any member has denied lately; the same parameters\n"),
    get(Route::Bans, "/bans").help("GET  /bans      the banned keys; the same parameters\n"),
    get(Route::Exemptions, "/exemptions").help(
        "GET  /exemptions    the keys that are exempted by hand; the same parameters\n"),
    get(Route::History, "/history").slow().help(
        "GET  /history   the cluster's denials, delays and events of the last day; ?key=VALUE, \
         &rule=NAME, &domain=D, &top=N\n"),
    // It lists keys in full, and they can be credentials.
    get(Route::Usage, "/usage").with_token().help(
        "GET  /usage     used, limit and reset time; ?rule=NAME&entry=KEY=VALUE or ?lookup=NAME, \
         &period=previous, &format=csv\n"),
    get(Route::Explain, "/explain").help(
        "GET  /explain   what would happen to a request; \
         ?domain=D&descriptor=key=value,key=value&hits=N\n"),
    get(Route::Flags, "/flags").help(
        "GET  /flags     the declared flags as JSON; /flags/NAME for one\n"),
    get(Route::Flag, "/flags/"),
    post(Route::SetFlag, "/flags/").help(
        "POST /flags/NAME?value=on|off|25%|default    sets a flag\n"),
    post(Route::Reset, "/reset").help(
        "POST /reset?limiter=NAME    resets its counters; &domain=D, &entry=KEY=VALUE\n"),
    post(Route::Ban, "/ban").help(
        "POST /ban?limiter=NAME&entry=KEY=VALUE&for=1h    bans a key; for=0 lifts that\n\
         POST /ban?client=NETWORK&for=1h    bans an address or a network; &reason=TEXT\n"),
    post(Route::Exempt, "/exempt").help(
        "POST /exempt?limiter=NAME&entry=KEY=VALUE&for=1h    exempts a key; for=0 lifts that\n\
         POST /exempt?client=NETWORK&for=1h    exempts an address or a network; &reason=TEXT\n"),
    post(Route::Grant, "/grant").help(
        "POST /grant?rule=NAME&entry=KEY=VALUE&hits=N&id=ID&reason=TEXT    raises a key's limit \
         until its period ends\n"),
    post(Route::Correct, "/correct").help(
        "POST /correct?rule=NAME&entry=KEY=VALUE&hits=-N&id=ID&reason=TEXT    corrects a key's \
         usage; &period=previous\n"),
    post(Route::Reload, "/reload").of_runtime().help(
        "POST /reload    reloads the configuration and reports the result\n"),
];

const fn get(route: Route, path: &'static str) -> RouteSpec {
    RouteSpec {
        route,
        method: Get,
        path,
        needs_token: false,
        is_slow: false,
        needs_runtime: false,
        help: "",
    }
}

const fn post(route: Route, path: &'static str) -> RouteSpec {
    RouteSpec {
        method: Post,
        ..get(route, path).with_token()
    }
}

impl RouteSpec {
    const fn with_token(mut self) -> Self {
        self.needs_token = true;
        self
    }

    const fn slow(mut self) -> Self {
        self.is_slow = true;
        self
    }

    const fn of_runtime(mut self) -> Self {
        self.needs_runtime = true;
        self
    }

    const fn help(mut self, help: &'static str) -> Self {
        self.help = help;
        self
    }

    /// Whether a request's path belongs to this route. Slashes around `path` do not matter, so
    /// `/flags/` without a name matches the route `/flags`, and not the route `/flags/`.
    fn matches(&self, path: &str) -> bool {
        let own = self.path.trim_start_matches('/');
        let path = path.trim_matches('/');
        if own.ends_with('/') {
            path.starts_with(own)
        } else {
            path == own
        }
    }
}

impl Route {
    /// Its row of [`ROUTES`].
    pub fn spec(self) -> &'static RouteSpec {
        &ROUTES[self as usize]
    }

    /// The route with this method and path, among those that every adapter has.
    pub(crate) fn find(method: Method, path: &str) -> Option<Self> {
        let found = ROUTES
            .iter()
            .find(|spec| spec.method == method && !spec.needs_runtime && spec.matches(path))?;
        Some(found.route)
    }
}

/// Writes the help of the routes that every adapter has into `page`, as far as it fits. Returns the
/// length of the whole.
const fn write_index(page: &mut [u8]) -> usize {
    let mut length = 0;
    let mut row = 0;
    while row < ROUTES.len() {
        let help = ROUTES[row].help.as_bytes();
        let mut at = 0;
        while at < help.len() && !ROUTES[row].needs_runtime {
            if length < page.len() {
                page[length] = help[at];
            }
            length += 1;
            at += 1;
        }
        row += 1;
    }
    length
}

/// The first call, with an empty buffer, only measures the length of the array.
const INDEX_BYTES: [u8; write_index(&mut [])] = {
    let mut page = [0; write_index(&mut [])];
    write_index(&mut page);
    page
};

/// The list of routes.
pub const INDEX: &str = match str::from_utf8(&INDEX_BYTES) {
    Ok(page) => page,
    Err(_) => unreachable!(),
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_route_has_its_row_and_is_found_by_its_path() {
        for (at, spec) in ROUTES.iter().enumerate() {
            assert_eq!(spec.route as usize, at);
            assert!(
                spec.help
                    .lines()
                    .all(|line| line[5..].starts_with(spec.path))
            );
            let path = spec.path.replace("/flags/", "/flags/name");
            let expected = (!spec.needs_runtime).then_some(spec.route);
            assert_eq!(Route::find(spec.method, &path), expected);
            assert!(spec.needs_runtime || INDEX.contains(spec.help));
        }
        assert_eq!(Route::find(Get, "flags/"), Some(Route::Flags));
        assert_eq!(Route::find(Post, "/flags/"), None);
    }
}
