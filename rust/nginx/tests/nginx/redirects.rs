//! Policy state across internal redirects.

use crate::server::Nginx;

#[test]
fn exemptions_and_pending_charges_survive_a_redirect() {
    let policy = "limits:
- {name: all, domain: d, match: request, descriptors: [], rate: 9r/w,
   except_if: [{path: [/health, /login]}]}
- {name: user, domain: d, match: request, descriptors: [{key: http_user}], rate: 9r/w}
- {name: late, domain: d, match: request, descriptors: [], rate: 9r/w,
   only_if: [{path: [/login, /limited]}], charge: {after: response, status: ['200']}}";
    let http = "gabion_limit_zone zone=z:1m; gabion_rules_file policy.yaml;
        gabion_limit_rule app $remote_addr rate=2r/w;
        server { listen 127.0.0.1:PORT; root DIR/html; gabion_domain d;
            location = /state { gabion off; gabion_status; }
            location = /health { try_files /none /x.txt; }
            location = /login { try_files /none /limited; }
            location = /limited { gabion_limit app; empty_gif; } }";
    let folder = crate::server::Folder::new();
    folder.write("policy.yaml", policy);
    let nginx = Nginx::start_in(folder, "1", http);
    assert_eq!(nginx.statuses("/health", 10), [200; 10]);
    assert_eq!(nginx.count("user", "empty_key"), 10, "once a request");
    assert_eq!(nginx.get("/login").all("RateLimit-Name"), ["app"]);
    assert_eq!(nginx.statuses("/login", 2), [200, 429]);
    assert_eq!(nginx.count("late", "charged"), 2);
    assert_eq!(nginx.count("all", "passed"), 0);
}
