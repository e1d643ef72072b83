//! No spelling of a path or a host escapes a rule, or gains an exception. spec: pol-23

use crate::common::{key, names, table};

const RULES: [&str; 7] = [
    "name: health, only_if: [{path: /health}], last: true",
    "name: login, only_if: [{path: [/login, /sign-in/]}]",
    "name: reset, only_if: [{path: '/users/{id}/reset'}]",
    "name: admin, only_if: [{path: '/Admin/*'}]",
    "name: export, descriptors: [{key: path, value: /export}]",
    "name: shop, only_if: [{host: shop.example}]",
    "name: rest, except_if: [{path: ['/static/*', /caf%C3%A9]}]",
];

#[test]
fn respelling_evades_no_rule_and_gains_no_exemption() {
    // A domain with many rules finds them through an index.
    for filler in [0, 300] {
        let filler = (0..filler).map(|n| format!("name: f{n}, only_if: [{{path: /f{n}}}]"));
        let rules = RULES.map(String::from).into_iter().chain(filler);
        let rules = rules.map(|keys| format!("- {{{keys}, match: request, rate: 1r/s}}\n"));
        let table = table(&format!("limits:\n{}", String::from_iter(rules)));
        for (paths, expected) in [
            (
                "/login //login /%6cogin /Login /LOGIN/ /login;a=1 /login?a",
                "login rest",
            ),
            (
                "/static/../login /static/..;/login /static/..\\login",
                "login rest",
            ),
            ("/static%2F..%2Flogin;a /sign-in /Sign-In/", "login rest"),
            ("/logins /login/x /login.css /administer", "rest"),
            (
                "/users/7/reset /Users/7/Reset/ /users/a%2Fb/%72eset",
                "reset rest",
            ),
            ("/admin /admin/ /ADMIN/x /x/../admin/y", "admin rest"),
            ("/export /Export/ /./export", "export rest"),
            (
                "/static/a /static/a%20b /static/a%2Fb /static/.a /café /caf%c3%a9",
                "",
            ),
            (
                "/Static/a /static /%73tatic/a /a/../static/b /static/../a",
                "rest",
            ),
            ("/health /health?a", "health"),
            ("/Health /health/ /a/../health", "health rest"),
        ] {
            for path in paths.split(' ') {
                assert_eq!(names(&table, &[("path", path)]), expected, "{path}");
            }
        }
        let request = [("path", "/"), ("host", "Shop.Example.:443")];
        assert_eq!(names(&table, &request), "shop rest");
    }
}

#[test]
fn a_respelling_does_not_get_round_the_exception_of_a_rule_that_lifts_others() {
    let table = table(
        "limits:
- {name: staff, by: user, mode: unlimited, except_if: [{path: '/billing/*'}], replaces: [all]}
- {name: all, by: user, rate: 1r/s}",
    );
    for (path, expected) in [
        ("/a", "staff"),
        ("/billing/a", "all"),
        ("/Billing/a", "staff all"),
    ] {
        assert_eq!(
            names(&table, &[("user", "a"), ("path", path)]),
            expected,
            "{path}"
        );
    }
}

#[test]
fn keys_and_captures_use_the_normal_form_in_its_own_case() {
    let by_path = table("limits: [{name: r, by: path, rate: 1r/s}]");
    let of = |path| key(&by_path, &[("path", path)]).unwrap();
    for path in ["/1/../api", "//api", "/%61pi", "/api?a"] {
        assert_eq!(of(path), of("/api"), "{path}");
    }
    assert_ne!(of("/Api"), of("/api"));

    let by_project = table(
        "attributes: {project: {capture: {from: path, pattern: '/projects/{}/*'}}}
limits: [{name: r, by: project, rate: 1r/s}]",
    );
    let of = |path| key(&by_project, &[("path", path)]).unwrap();
    for path in [
        "/Projects/ab/",
        "/projects/%61b/x",
        "/projects/ab;1/",
        "/projects%2Fab/x",
        "/projects/ab",
    ] {
        assert_eq!(of(path), of("/projects/ab/x"), "{path}");
    }
    assert_ne!(of("/projects/Ab/x"), of("/projects/ab/x"));
    assert_ne!(of("/projects/a%2Fb/x"), of("/projects/a%2Fc/x"));
}
