//! Rules with `overdraft` also record the requests that are denied.

use crate::common::server::{Folder, Nginx};

#[test]
fn denied_requests_are_charged_only_to_rules_with_overdraft() {
    for zone in ["z", "other"] {
        let folder = Folder::new();
        let policy = "limits: [{name: file, domain: d, descriptors: [{key: host}], rate: 20r/w, \
                      overdraft: true}]";
        folder.write("policy.yaml", policy);
        let http = format!(
            "gabion_limit_zone zone=z:1m; gabion_limit_zone zone=other:1m;
             gabion_rules_file policy.yaml; gabion_limit_rule plain $host rate=20r/w overdraft=off;
             gabion_limit_rule tight $host rate=2r/w overdraft zone={zone};
             server {{ listen 127.0.0.1:PORT;
                 location /all {{ gabion_limit plain tight file; empty_gif; }}
                 location /plain {{ gabion_limit plain; empty_gif; }}
                 location /tight {{ gabion_limit tight; empty_gif; }}
                 location /file {{ gabion_limit file; empty_gif; }} }}"
        );
        let nginx = Nginx::start_in(folder, "1", &http);
        assert_eq!(nginx.statuses("/all", 5), [200, 200, 429, 429, 429]);
        nginx.reload(&http.replace("rate=2r/w", "rate=20r/w"));
        let left = |path| nginx.get(path).number("X-RateLimit-Remaining");
        assert_eq!(
            ["/plain", "/tight", "/file"].map(left),
            [17, 14, 14],
            "{zone}"
        );
    }
}
