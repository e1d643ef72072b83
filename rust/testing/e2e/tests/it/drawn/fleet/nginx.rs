//! nginx's configuration for a drawn site.

use std::fmt::Write as _;
use std::net::SocketAddr;

use gabion_testkit::nginx::TEMP_PATHS;

use super::{EXACT_TIMEOUTS_MS, Node};
use crate::drawn::ideal::Ideal;
use crate::drawn::ideal::requests::INTERCEPTED;
use crate::drawn::policy::SITE;
use crate::drawn::scenario::{Member, Stock};

pub(super) const WORKERS: usize = 2;

/// What nginx adds to the rules of the policy file: their keys and their costs.
fn bindings(ideal: &Ideal) -> String {
    let mut text = String::new();
    for rule in ideal.rules_at(Member::Nginx) {
        let key = match &*rule.domain {
            SITE => " user:$http_x_user",
            _ => "",
        };
        let mut cost = String::new();
        if rule.reserve && rule.estimate.is_none() {
            cost += " reserve=$http_x_hits";
        }
        if rule.cost.is_none() && rule.reserve {
            cost += " cost=$upstream_http_x_cost";
        } else if rule.cost.is_none() && rule.counts() && rule.concurrency.is_none() {
            cost += " cost=$http_x_hits";
        }
        if !key.is_empty() || !cost.is_empty() {
            writeln!(text, "gabion_limit_rule {}{key}{cost};", rule.name).unwrap();
        }
    }
    if ideal
        .rules_at(Member::Nginx)
        .any(|rule| rule.reserve && rule.cost.is_some())
    {
        text += "gabion_bind used $upstream_http_x_cost;\n";
    }
    if ideal.site.limit_conn.is_some() {
        text += "gabion_limit_conn_zone $http_x_user zone=conn:1m;\n";
    }
    for zone in 0..ideal.site.other_zones.unwrap_or(0) {
        writeln!(text, "gabion_limit_conn_zone $host zone=other{zone}:1m;").unwrap();
    }
    text
}

fn gabion_limit(ideal: &Ideal, limiters: &[String]) -> String {
    let policy = ideal.policy_at(Member::Nginx);
    let rules = limiters.iter().filter_map(|own| policy.limiter(own));
    let names = Vec::from_iter(rules.map(|rule| &*rule.name));
    match names.is_empty() {
        true => String::new(),
        false => format!("gabion_limit {};", names.join(" ")),
    }
}

fn directive(stock: Stock) -> &'static str {
    match stock {
        Stock::LimitReq => "limit_req zone=stock_req burst=100000 nodelay;",
        Stock::LimitConn => "limit_conn stock_conn 10000;",
        Stock::AuthRequest => "auth_request /subrequest;",
        Stock::Mirror => "mirror /subrequest;",
        Stock::Realip => "set_real_ip_from 127.0.0.1; real_ip_header X-Forwarded-For;",
        Stock::Gzip => "gzip on; gzip_types *; gzip_min_length 1;",
    }
}

fn server(node: &Node, ideal: &Ideal, backend: SocketAddr) -> String {
    let site = &ideal.site;
    let [server, first, target] =
        [&site.server, &site.first, &site.target].map(|own| gabion_limit(ideal, own));
    let stock = String::from_iter(site.stock.iter().map(|own| directive(*own)));
    let conn = site
        .limit_conn
        .map(|own| format!("gabion_limit_conn conn {own};"));
    let conn = conn.unwrap_or_default();
    // A location that checks a password keeps its limits, which would count the oracle's own calls.
    let admin = if site.admin_inherits {
        "auth_request off;"
    } else {
        "gabion off;"
    };
    let pass = format!("proxy_pass http://{backend};");
    let [unauthorized, failed] = INTERCEPTED;
    format!(
        "server {{
            listen {web} reuseport; root {root}; gabion_domain edge; {server} {conn} {stock}
            location ^~ /admin/ {{ {admin} gabion_admin token_file=token; }}
            location = /subrequest {{ return 204; }}
            location ~ /(plain|accel)$ {{ {first} {pass} }}
            location ~ /try_files$ {{ {first} try_files $uri /index.php; }}
            location ~ /named$ {{ {first} try_files $uri @app; }}
            location ~ /rewrite$ {{ rewrite ^(.*)/rewrite$ $1/plain last; }}
            location ~ /error_page$ {{
                {first} {pass}
                proxy_intercept_errors on; error_page {unauthorized} {failed} /error.gif;
            }}
            location = /index.php {{ {target} {pass} }}
            location = /stored {{ gabion off; proxy_pass http://{web}/storage; }}
            location = /closed {{ gabion_domain off; gabion_limit closed; empty_gif; }}
            location = /storage {{ gabion off; return 200; }}
            location @app {{ {target} {pass} }}
            location = /error.gif {{ {target} empty_gif; }}
        }}",
        web = node.web,
        root = node.dir.0.display(),
    )
}

pub(super) fn config(node: &Node, ideal: &Ideal, backend: SocketAddr) -> String {
    let peers = Vec::from_iter(node.peers.iter().map(ToString::to_string));
    let peers = match peers.is_empty() {
        true => String::new(),
        false => format!("gabion_peers {};", peers.join(" ")),
    };
    let [min, max] = EXACT_TIMEOUTS_MS;
    // Only root can choose the workers' user, and others get a warning.
    format!(
        "load_module {module}; daemon off; user root; worker_processes {WORKERS}; pid nginx.pid;
        error_log stderr notice; events {{}}
        http {{
            access_log off; {TEMP_PATHS} proxy_read_timeout 1h; gabion_log_level info;
            limit_req_zone $server_port zone=stock_req:1m rate=10000r/s;
            limit_conn_zone $server_port zone=stock_conn:1m;
            gabion_limit_zone zone=counters:{megabytes}m; gabion_rules_file policy.yaml;
            gabion_bind user $http_x_user; gabion_limit_conn_status 429;
            gabion_exact_timeout min={min}ms max={max}ms;
            gabion_gossip_bind {gossip}; {peers}
            gabion_auth_key_file {dir}/gossip.keys; gabion_state_file kept/state;
            gabion_limit_rule closed $server_port rate=1r/d mode=deny;
            {bindings}
            {server}
            server {{ listen {load}; location / {{ gabion_domain load; empty_gif; }} }}
        }}",
        module = node.programs.module.display(),
        megabytes = 4 + ideal.site.resizes.unwrap_or(0) % 2,
        load = node.load,
        gossip = node.gossip,
        dir = node.dir.0.display(),
        bindings = bindings(ideal),
        server = server(node, ideal, backend),
    )
}
