//! The admin and status locations answer when the site's limits are used up.

use crate::common::server::{Folder, Nginx};

const SITE: &str = "gabion_limit_zone zone=z:1m; gabion_rules_file policy.yaml;
    gabion_limit_rule site $remote_addr rate=1r/w; gabion_limit_rule own $remote_addr rate=1r/w;
    gabion_limit_req_zone $remote_addr zone=paced:1m rate=1r/m;
    server { listen 127.0.0.1:PORT; LIMIT; gabion_limit_req_status 429;
        location / { empty_gif; }
        location /admin/ { gabion_admin; location /admin/app { empty_gif; } }
        location /branch/ { gabion_admin; limit_except POST { allow all; } }
        location = /state { gabion_status; if ($arg_a) { set $branch 1; } }
        location = /other { gabion_status; empty_gif; }
        location = /if { gabion_status; if ($arg_a) { proxy_pass http://127.0.0.1:PORT; } }
        location = /metrics { gabion_status prometheus; }
        location /guarded/ { gabion_admin; gabion_limit own; } }";

#[test]
fn they_apply_only_the_limits_that_they_name() {
    let policy = "limits: [{name: all, domain: d, match: request, descriptors: [], rate: 1r/w}]";
    for limit in [
        "gabion_limit site",
        "gabion_domain d",
        "gabion_limit_req zone=paced",
    ] {
        let folder = Folder::new();
        folder.write("policy.yaml", policy);
        let nginx = Nginx::start_in(folder, "1", &SITE.replace("LIMIT", limit));
        assert_eq!(nginx.statuses("/", 2), [200, 429], "{limit}");
        for path in [
            "/admin/metrics",
            "/branch/metrics",
            "/state",
            "/state?a=1",
            "/metrics",
        ] {
            assert_eq!(nginx.get(path).status, 200, "{path} under {limit}");
        }
        for path in ["/admin/app", "/other", "/if?a=1"] {
            assert_eq!(nginx.get(path).status, 429, "{path} under {limit}");
        }
        assert_eq!(nginx.statuses("/guarded/metrics", 2), [200, 429], "{limit}");
    }
}
