//! Internal redirects and subrequests: each rule charges a request once, and subrequests never.

use crate::common::server::*;

fn config(locations: &str) -> String {
    format!(
        "gabion_limit_zone zone=z:1m; gabion_limit_rule a k:$server_port rate=1000r/w;
         gabion_limit_rule b b:$server_port rate=1000r/w;
         gabion_limit_rule tight t:$server_port rate=1r/w;
         server {{ listen 127.0.0.1:PORT; root DIR/html; gabion_limit a;
             location = /state {{ gabion off; gabion_status; }}
             location = /plain {{ try_files /x.txt =404; }} {locations} }}"
    )
}

/// Each path answers with its status and charges rule `a` once, and `b` if it redirects there.
fn charges_once(nginx: &Nginx, paths: &[(&str, u16)]) {
    let mut redirected = 0;
    for (charged, (path, status)) in (1u64..).zip(paths) {
        let headers = format!(
            "RateLimit-Name: a | X-RateLimit-Remaining: {}",
            1000 - charged
        );
        nginx.expect(path, "", &format!("{status} | {headers}"));
        assert_eq!(nginx.count("a", "passed"), charged, "{path}");
        redirected += u64::from(["/accel", "/index/", "/loop"].contains(path));
        assert_eq!(nginx.count("b", "passed"), redirected, "{path}");
    }
}

#[test]
fn redirects_and_subrequests_charge_once() {
    let http = config(
        "
        location = /added { add_before_body /plain; add_after_body /plain; addition_types *;
            try_files /x.txt =404; }
        location = /slice { slice 1; proxy_pass http://127.0.0.1:PORT/part;
            proxy_set_header Range $slice_range; }
        location = /part { gabion off; try_files /x.txt =404; }
        location = /accel { proxy_pass http://127.0.0.1:PORT/accel-origin; }
        location = /accel-origin { gabion off; add_header X-Accel-Redirect /behind;
            try_files /x.txt =404; }
        location = /behind { internal; gabion_limit b; try_files /x.txt =404; }
        location = /mirrors { mirror /copy; mirror /plain; try_files /x.txt =404; }
        location = /copy { internal; gabion_limit b; return 204; }
        location = /index/ { index x.html; }
        location = /index/x.html { gabion_limit b; try_files /x.txt =404; }
        location = /guarded { auth_request /guard; try_files /x.txt =404; }
        location = /guard { internal; gabion_limit b; try_files /x.txt =404; }
        location = /refused { auth_request /refuse; try_files /x.txt =404; }
        location = /refuse { internal; gabion_limit b; return 403; }
        location = /loop { recursive_error_pages on; error_page 404 = /loop2;
            try_files /none =404; }
        location = /loop2 { gabion_limit b; recursive_error_pages on;
            error_page 404 = @end; try_files /none =404; }
        location @end { gabion_limit b; try_files /x.txt =404; }
        location = /broken { rewrite ^ /broken last; }
        location = /included { ssi on; ssi_types *; try_files /ssi.txt =404; }
        location = /counted { gabion_limit b; try_files /x.txt =404; }
        location = /rewrite { rewrite ^ /plain last; }
        location = /named { try_files /none @named; }
        location @named { try_files /x.txt =404; }
        location = /page { error_page 404 = /plain; try_files /none =404; }
        location = /proxy { proxy_pass http://127.0.0.1:PORT/inner; }
        location = /inner { gabion_limit off; try_files /x.txt =404; }
        location /alias/ { alias DIR/html/; }",
    );
    let folder = Folder::new();
    std::fs::create_dir(folder.0.join("html/index")).expect("a folder");
    folder.write("html/index/x.html", "x\n");
    folder.write(
        "html/ssi.txt",
        &"<!--# include virtual=\"/counted\" -->".repeat(5),
    );
    let nginx = Nginx::start_in(folder, "1", &http);
    let paths = [
        ("/plain", 200),
        ("/rewrite", 200),
        ("/named", 200),
        ("/page", 200),
        ("/proxy", 200),
        ("/added", 200),
        ("/slice", 200),
        ("/accel", 200),
        ("/mirrors", 200),
        ("/index/", 200),
        ("/guarded", 200),
        ("/refused", 403),
        ("/loop", 200),
        ("/included", 200),
        ("/alias/x.txt", 200),
        ("/alias/none", 404),
    ];
    charges_once(&nginx, &paths);
    assert_eq!(nginx.get("/added").body, "x\nx\nx\n");
    assert_eq!(nginx.get("/included").body, "x\n".repeat(5));
    // A rewrite loop fails before any limit is evaluated.
    let before = nginx.count("a", "passed");
    assert_eq!(nginx.get("/broken").status, 500);
    assert_eq!(nginx.count("a", "passed"), before);
}

#[test]
fn the_error_page_of_a_rejection_evaluates_no_other_rule() {
    let http = config(
        "
        location = /page { gabion_limit tight; error_page 429 = /shown; try_files /x.txt =404; }
        location = /shown { gabion_limit b; try_files /x.txt =404; }
        location = /named { gabion_limit tight; error_page 429 = @other; try_files /x.txt =404; }
        location @other { gabion_limit b; add_header X-Said $gabion_status always;
            try_files /x.txt =404; }
        location = /away { gabion_limit tight; error_page 429 http://localhost/away; }",
    );
    let nginx = Nginx::start("1", &http);
    assert_eq!(nginx.get("/page").header("RateLimit-Name"), Some("tight"));
    let shown = nginx.get("/page");
    assert_eq!((shown.status, shown.body.as_str()), (200, "x\n"));
    assert_eq!(shown.header("RateLimit-Name"), Some("tight"));
    let named = nginx.get("/named");
    assert_eq!(named.header("X-Said"), Some("REJECTED"), "{named:?}");
    assert!(named.number("Retry-After") >= 1);
    assert_eq!(nginx.get("/away").status, 302);
    nginx.counts("tight").assert_fields("passed=1 rejected=3");
    assert_eq!(
        (nginx.count("a", "passed"), nginx.count("b", "passed")),
        (0, 0)
    );
}

#[test]
fn if_blocks_keep_the_rules_of_their_location() {
    let http = config(
        "
        location = /x.txt { gabion_limit b; if ($arg_x) { add_header X-In yes; }
            add_header X-Out yes; }
        location = /refused { gabion_limit b; if ($arg_x) { return 403; } try_files /x.txt =404; }
        location = /moved { gabion_limit b; if ($arg_x) { rewrite ^ /plain last; }
            try_files /x.txt =404; }",
    );
    let nginx = Nginx::start("1", &http);
    let inside = nginx.get("/x.txt?x=1");
    assert_eq!(inside.header("X-In"), Some("yes"));
    assert_eq!(inside.header("RateLimit-Name"), Some("b"));
    assert_eq!(nginx.get("/x.txt").header("X-Out"), Some("yes"));
    assert_eq!(nginx.count("b", "passed"), 2);
    assert_eq!(nginx.get("/refused?x=1").status, 403);
    assert_eq!(
        nginx.count("b", "passed"),
        2,
        "refused before limits are evaluated"
    );
    assert_eq!(nginx.get("/moved?x=1").header("RateLimit-Name"), Some("a"));
    assert_eq!(
        (nginx.count("a", "passed"), nginx.count("b", "passed")),
        (1, 2)
    );
}

#[test]
fn levels_nested_three_deep_inherit_and_replace_one_directive_at_a_time() {
    let http = "gabion_limit_zone zone=z:1m; gabion_limit_rule a k:$server_port rate=2r/w;
        gabion_limit_rule b b:$server_port rate=2r/w; gabion_limit a; gabion_reject_status 420;
        gabion_log_level info; gabion_headers retry_after;
        server { listen 127.0.0.1:PORT; root DIR/html; gabion_reject_status 503;
            location / { try_files /x.txt =404;
                location /deep/ { gabion_reject_body deep; try_files /x.txt =404;
                    location /deep/er { gabion_limit b; gabion_headers x;
                        try_files /x.txt =404; } } } }
        server { listen 127.0.0.1:PORT; server_name other; root DIR/html;
            location / { gabion_limit b; try_files /x.txt =404; } }";
    let nginx = Nginx::start("1", http);
    assert_eq!(nginx.statuses("/", 3), [200, 200, 503]);
    let deep = nginx.get("/deep/");
    assert_eq!((deep.status, deep.body.as_str()), (503, "deep"));
    assert!(deep.header("Retry-After").is_some());
    assert_eq!(nginx.statuses("/deep/er", 2), [200, 200]);
    let deeper = nginx.get("/deep/er");
    assert_eq!((deeper.status, deeper.body.as_str()), (503, "deep"));
    assert_eq!(deeper.header("Retry-After"), None);
    assert_eq!(deeper.header("X-RateLimit-Limit"), Some("2"));
    nginx.expect("/", "Host: other\r\n", "420");
}
