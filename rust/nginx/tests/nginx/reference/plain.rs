//! Rules that only count give the same responses and statistics as rules that continue in the code
//! for rare features.

use crate::common::server::Nginx;

fn start(option: &str) -> Nginx {
    let http = format!(
        "gabion_limit_zone zone=unused:1m; gabion_limit_zone zone=z:1m;
         gabion_storage_max_key_bytes 30; gabion_storage_max_descriptor_bytes 50;
         gabion_limit_rule fixed $arg_a rate=7r/w zone=z {option};
         gabion_limit_rule other $arg_b rate=9r/w zone=z fallback=none {option};
         gabion_limit_rule bucket $arg_b rate=1r/w burst=5 zone=z {option};
         gabion_limit_rule pair x:$arg_a y:$arg_b rate=2r/w zone=z {option};
         gabion_limit_rule unless $arg_a rate=4r/w zone=z except_if=$arg_c {option};
         gabion_limit_rule both y:$arg_b x:$arg_a rate=1r/w zone=z only_if=$arg_c {option};
         server {{ listen 127.0.0.1:PORT; add_header Verdict $gabion_status always;
             location = /state {{ gabion_status; }}
             location /0 {{ gabion_limit fixed; empty_gif; }}
             location /1 {{ gabion_limit bucket; empty_gif; }}
             location /2 {{ gabion_limit fixed other; empty_gif; }}
             location /3 {{ gabion_limit other bucket fixed; empty_gif; }}
             location /5 {{ gabion_limit pair; empty_gif; }}
             location /6 {{ gabion_limit unless; empty_gif; }}
             location /7 {{ gabion_limit both fixed pair; empty_gif; }}
             location /4 {{ gabion_limit fixed; try_files /missing /1?$args; }} }}"
    );
    Nginx::start("1", &http)
}

#[test]
fn a_cost_of_one_changes_nothing() {
    // A cost is such a feature.
    let servers = ["", "cost=1"].map(start);
    let mut seed = 1_usize;
    let mut statuses = std::collections::BTreeSet::new();
    let mut below = |n: usize| {
        seed = seed * 48_271 % 0x7fff_ffff;
        seed % n
    };
    for _ in 0..1_200 {
        let a = "a".repeat(below(34));
        let b = "b".repeat(below(34));
        let path = format!("/{}?a={a}&b={b}&c={}", below(8), below(2));
        let [plain, rare] = servers.each_ref().map(|nginx| {
            let response = nginx.get(&path);
            let names = ["Verdict", "RateLimit-Name", "X-RateLimit-Remaining"];
            (
                response.status,
                names.map(|name| response.header(name).map(str::to_owned)),
            )
        });
        assert_eq!(plain, rare, "{path}");
        statuses.insert(plain.0);
    }
    assert_eq!(Vec::from_iter(statuses), [200, 400, 429]);
    for rule in ["fixed", "other", "bucket", "pair", "unless", "both"] {
        for what in [
            "passed",
            "rejected",
            "exempted",
            "empty_key",
            "key_too_long",
        ] {
            let [plain, rare] = servers.each_ref().map(|nginx| nginx.count(rule, what));
            assert_eq!(plain, rare, "{rule} {what}");
        }
    }
}
