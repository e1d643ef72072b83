//! Writes the rule that `replay --suggest` has found as configuration for each adapter, ready to
//! paste. The rule is a dry run, so pasting it denies nothing.
//!
//! The rule's key was named after a log's fields. Adapters have other names for the same attribute,
//! and most need to be told which header holds it. A [`Key`] is the best guess of those names, and
//! the configuration has a comment wherever it should be checked.

use serde::Serialize;

use super::log::nginx_variable;
use super::policy::{OneRule, PRIVATE_PROXIES, scalar};

const ENFORCE: &str = "# This only counts. To deny requests, change dry_run to enforce.\n";
const CHECK_HEADERS: &str = "# Check the header names. Clients can forge what you do not set.\n";
const REAL_IP: &str = "\
# These make $remote_addr the forwarded address. List only your balancers.
set_real_ip_from 10.0.0.0/8;
set_real_ip_from 172.16.0.0/12;
set_real_ip_from 192.168.0.0/16;
set_real_ip_from 127.0.0.1;
real_ip_header X-Forwarded-For;
";
/// Follows a line about Envoy's connection manager, which is the "it".
const TRUSTED_HOPS: &str = "# Behind one balancer, it also needs xff_num_trusted_hops: 1.\n";
/// The prefixes of nginx variables that do not come from a header, separated by spaces.
const NGINX_VARIABLES: &str = "$arg $cookie_ $ssl_ $remote_user $request_uri $server_ $realip_";

/// Configuration that counts requests and denies none.
#[derive(Serialize)]
pub(super) struct DryRun {
    nginx: String,
    /// gabiond's file, for the descriptor of `envoy_route`.
    envoy: String,
    envoy_route: String,
    envoy_module: String,
    forward_auth: String,
}

/// One part of a rule's key.
struct Key {
    name: String,
    /// The header that has it, unless it is the client's address.
    header: Option<String>,
    nginx_variable: String,
}

impl Key {
    /// Translates one attribute of `--key`. The address, path, method and host have standard names,
    /// and anything else is taken for a header.
    fn new(key: &str, rule: &OneRule<'_>) -> Self {
        let variable = nginx_variable(key, rule.bindings).to_lowercase();
        let standard = match &*variable {
            "$remote_addr" => Some(("remote_address", None)),
            "$uri" => Some(("path", Some(":path"))),
            "$request_method" => Some(("method", Some(":method"))),
            "$host" => Some(("host", Some(":authority"))),
            _ => None,
        };
        if let Some((name, header)) = standard {
            return Self {
                name: name.to_owned(),
                header: header.map(str::to_owned),
                nginx_variable: variable,
            };
        }
        let name = key.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        // The names of headers in nginx's, Caddy's and Traefik's logs.
        let prefixes = ["$http_", "$request_headers_", "$request_x_", "$x_"];
        let prefix = prefixes.into_iter().find(|p| variable.starts_with(p));
        // The prefix is removed, except for an `x_` that belongs to the header's name:
        // `$http_x_user` and `$request_x_user` both give `x_user`.
        let header = match prefix {
            Some(prefix) => variable[prefix.trim_end_matches("x_").len()..].to_owned(),
            None => format!("x_{}", name.to_lowercase()),
        };
        // The variable is kept if nginx really has it, or if the log came with nginx's names.
        // Otherwise the guessed header is read.
        let is_own = NGINX_VARIABLES.split(' ').any(|p| variable.starts_with(p));
        let nginx_variable = if is_own || rule.has_nginx_names {
            variable
        } else {
            format!("$http_{header}")
        };
        Self {
            name,
            nginx_variable,
            header: Some(header.replace('_', "-")),
        }
    }

    /// The header, unless adapters supply this attribute by themselves.
    fn custom_header(&self) -> Option<&str> {
        self.header.as_deref().filter(|name| !name.starts_with(':'))
    }

    /// The route action that makes Envoy send this attribute to gabiond.
    fn envoy_action(&self) -> String {
        match &self.header {
            None => "{remote_address: {}}".to_owned(),
            Some(header) => format!(
                "{{request_headers: {{header_name: {}, descriptor_key: {}}}}}",
                scalar(header),
                scalar(&self.name)
            ),
        }
    }
}

/// Renders one rule for each adapter.
struct Advice<'r> {
    rule: &'r OneRule<'r>,
    keys: Vec<Key>,
    /// Whether the address was taken from `X-Forwarded-For`.
    is_behind_proxy: bool,
}

impl Advice<'_> {
    fn if_behind_proxy<'t>(&self, text: &'t str) -> &'t str {
        if self.is_behind_proxy { text } else { "" }
    }

    /// A YAML mapping from attributes to `source(header)`, after `before`. Empty without headers.
    fn headers(&self, before: &str, source: impl Fn(&str) -> String) -> String {
        let mut entries = Vec::new();
        for key in &self.keys {
            if let Some(header) = key.custom_header() {
                entries.push(format!("{}: {}", scalar(&key.name), source(header)));
            }
        }
        if entries.is_empty() {
            return String::new();
        }
        format!("{before}{{{}}} {CHECK_HEADERS}", entries.join(", "))
    }

    /// The rule as YAML, in which `address` names the client's address.
    fn limits(&self, address: &str) -> String {
        let names = self.keys.iter().map(|key| match key.header {
            None => address,
            Some(_) => &key.name,
        });
        let rule = self.rule.item(names);
        format!("limits:\n{rule}  {ENFORCE}  mode: dry_run\n")
    }

    fn nginx(&self) -> String {
        let keys = self
            .keys
            .iter()
            .map(|key| format!("{}:{}", key.name, key.nginx_variable));
        let keys = Vec::from_iter(keys).join(" ");
        format!(
            "{}gabion_limit_zone zone=gabion:16m;\n{}{ENFORCE}\
             gabion_limit_rule per_client {keys} {} domain=edge mode=dry_run;\n\
             gabion_limit per_client;\n",
            self.if_behind_proxy(REAL_IP),
            if keys.contains("$http_") {
                CHECK_HEADERS
            } else {
                ""
            },
            self.rule.nginx_options()
        )
    }

    fn envoy_route(&self) -> String {
        let actions = Vec::from_iter(self.keys.iter().map(Key::envoy_action));
        let has_header = self.keys.iter().any(|key| key.custom_header().is_some());
        format!(
            "# The filter needs domain: edge; the connection manager, use_remote_address: true.\n\
             {}{}rate_limits: [{{actions: [{}]}}]\n",
            self.if_behind_proxy(TRUSTED_HOPS),
            if has_header { CHECK_HEADERS } else { "" },
            actions.join(", ")
        )
    }

    fn envoy_module(&self) -> String {
        format!(
            "# The connection manager needs use_remote_address: true.\n{}{}{}",
            self.if_behind_proxy(TRUSTED_HOPS),
            self.headers("bind: ", |name| format!("{{header: {}}}", scalar(name))),
            self.limits("remote_address")
        )
    }

    fn forward_auth(&self) -> String {
        let limits = if self.is_behind_proxy {
            format!(
                "# The proxy must trust its balancer's X-Forwarded-For. List only your balancers.\n\
                 attributes:\n  client_ip: {{client_address: {{{PRIVATE_PROXIES}}}}}\n{}",
                self.limits("client_ip")
            )
        } else {
            self.limits("remote_address")
        };
        format!(
            "envoy_bind: 127.0.0.1:8081\nforward_auth_bind: 127.0.0.1:8082\n\
             forward_auth:\n  trusted_proxies: [127.0.0.1]\n{}{limits}",
            self.headers("  headers: ", scalar)
        )
    }
}

impl DryRun {
    pub(super) fn new(rule: &OneRule<'_>) -> Self {
        let mut keys = Vec::<Key>::new();
        for name in rule.keys {
            let key = Key::new(name, rule);
            // Two spellings, such as `ip` and `remote_addr`, can name the same attribute.
            if keys.iter().all(|known| known.name != key.name) {
                keys.push(key);
            }
        }
        let advice = Advice {
            rule,
            keys,
            is_behind_proxy: rule.is_behind_proxy(),
        };
        Self {
            nginx: advice.nginx(),
            envoy: advice.limits("remote_address"),
            envoy_route: advice.envoy_route(),
            envoy_module: advice.envoy_module(),
            forward_auth: advice.forward_auth(),
        }
    }

    /// Each text, after where it goes.
    pub(super) fn titled(&self) -> [(&str, &str); 5] {
        [
            ("nginx, in the http block", &self.nginx),
            ("Envoy with gabiond: gabiond.yaml", &self.envoy),
            ("Envoy with gabiond: on the route", &self.envoy_route),
            ("The Envoy module: the filter's value", &self.envoy_module),
            (
                "Traefik, Caddy or HAProxy: gabiond.yaml",
                &self.forward_auth,
            ),
        ]
    }
}
