//! The web console: one page at `ui/`, and the JSON that the page reads below that path.
//!
//! The files in `page/` are compiled in and joined into one HTML document, so the console needs no
//! build step and no further requests for assets. Its content security policy allows only that
//! script and style, by their hashes. The JSON is private to the page, and may change with it.

mod clients;
pub(crate) mod health;
mod label;
mod lists;
pub(crate) mod search;
pub(crate) mod shares;
pub(crate) mod state;
pub(crate) mod traffic;

use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use sha2::{Digest as _, Sha256};

use crate::service::Response;

pub(crate) use lists::BUSIEST_SHOWN;

/// The page's JavaScript modules. They are concatenated in this order, so each module comes after
/// the modules that it imports.
const MODULES: [&str; 21] = [
    include_str!("console/page/dom.js"),
    include_str!("console/page/route.js"),
    include_str!("console/page/table.js"),
    include_str!("console/page/api.js"),
    include_str!("console/page/actions.js"),
    include_str!("console/page/health.js"),
    include_str!("console/page/chart.js"),
    include_str!("console/page/traffic.js"),
    include_str!("console/page/members.js"),
    include_str!("console/page/rules.js"),
    include_str!("console/page/clients.js"),
    include_str!("console/page/keyname.js"),
    include_str!("console/page/keyrow.js"),
    include_str!("console/page/keys.js"),
    include_str!("console/page/search.js"),
    include_str!("console/page/history.js"),
    include_str!("console/page/key.js"),
    include_str!("console/page/whatif.js"),
    include_str!("console/page/flags.js"),
    include_str!("console/page/pages.js"),
    include_str!("console/page/main.js"),
];
const STYLE: &str = include_str!("console/page/style.css");

/// The page, and the content security policy that allows its script and style and nothing else.
struct Page {
    html: String,
    policy: String,
}

static PAGE: LazyLock<Page> = LazyLock::new(|| {
    // The modules are joined into one script with one scope, so their imports are dropped.
    let lines = MODULES.iter().flat_map(|module| module.lines());
    let script = Vec::from_iter(lines.filter(|line| !line.starts_with("import "))).join("\n");
    let inline = format!("<style>{STYLE}</style><script type=\"module\">{script}</script>");
    Page {
        html: include_str!("console/page/index.html").replace("<!-- style and script -->", &inline),
        policy: format!(
            "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; \
             connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; \
             frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
            hash(&script),
            hash(STYLE)
        ),
    }
});

fn hash(text: &str) -> String {
    BASE64_STANDARD.encode(Sha256::digest(text))
}

/// The security headers of every response below `ui/`.
pub(crate) fn headers() -> [(&'static str, &'static str); 3] {
    [
        ("Content-Security-Policy", &PAGE.policy),
        ("X-Frame-Options", "DENY"),
        ("Referrer-Policy", "same-origin"),
    ]
}

pub(crate) fn page() -> Response {
    Response {
        status: 200,
        content_type: "text/html; charset=utf-8",
        body: PAGE.html.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_small_and_holds_its_script_whole() {
        assert!(PAGE.html.len() < 150_000, "{}", PAGE.html.len());
        assert_eq!(PAGE.html.matches("</script").count(), 1);
        assert!(!PAGE.html.contains("<!--") && !PAGE.html.contains(" from \"./"));
    }
}
