//! Client addresses come from nginx's realip module and cannot be forged.

use crate::common::server::Nginx;

fn start(realip: &str) -> Nginx {
    let http = format!(
        "gabion_limit_zone zone=z:1m; gabion_limit_rule ip $binary_remote_addr rate=2r/w;
         server {{ listen 127.0.0.1:PORT; root DIR/html; {realip}
             location / {{ gabion_limit ip; gabion_log_level info; try_files /x.txt =404; }} }}"
    );
    Nginx::start("2", &http)
}

fn request(nginx: &Nginx, lines: &[&str]) -> u16 {
    let header: String = lines
        .iter()
        .map(|line| format!("X-Forwarded-For: {line}\r\n"))
        .collect();
    nginx.get_with("/", &header).status
}

#[test]
fn without_trusted_proxies_no_header_is_believed() {
    for realip in [
        "",
        "real_ip_header X-Forwarded-For; real_ip_recursive on;",
        "set_real_ip_from 192.0.2.0/24; real_ip_header X-Forwarded-For; real_ip_recursive on;",
    ] {
        let nginx = start(realip);
        let statuses = ["1.1.1.1", "2.2.2.2", "3.3.3.3"].map(|hop| request(&nginx, &[hop]));
        assert_eq!(statuses, [200, 200, 429], "{realip}");
    }
}

#[test]
fn hops_are_read_from_the_right_over_several_lines_and_address_families() {
    let nginx = start(
        "set_real_ip_from 127.0.0.1; set_real_ip_from 10.0.0.0/8; set_real_ip_from fd00::/8;
         real_ip_header X-Forwarded-For; real_ip_recursive on;",
    );
    // One client behind two trusted proxies, whatever hops it prepends.
    let forged: [&[&str]; 3] = [
        &["198.51.100.7, 10.0.0.1, fd00::2"],
        &["203.0.113.1", "198.51.100.7, 10.0.0.1", "10.0.0.9"],
        &["2001:db8::1, 127.0.0.1, 198.51.100.7", "fd00::3"],
    ];
    assert_eq!(forged.map(|lines| request(&nginx, lines)), [200, 200, 429]);
    // Entries before the client's address are ignored, even malformed ones.
    assert_eq!(request(&nginx, &["nonsense, 198.51.100.7"]), 429);
    let other = ["198.51.100.8", "198.51.100.8:4711", "::ffff:198.51.100.8"];
    assert_eq!(other.map(|hop| request(&nginx, &[hop])), [200, 200, 200]);
    assert_eq!(
        request(&nginx, &["198.51.100.8"]),
        429,
        "with its port or not; mapped is another"
    );
    // Three spellings of one IPv6 address are one client; the port is ignored.
    let six = [
        "2001:db8::7",
        "[2001:db8::7]:443",
        "2001:DB8:0:0::7",
        "2001:db8:0:1::7",
    ];
    assert_eq!(six.map(|hop| request(&nginx, &[hop])), [200, 200, 429, 200]);
}

#[test]
fn without_recursion_the_last_hop_is_the_client() {
    let nginx = start("set_real_ip_from 127.0.0.1; real_ip_header X-Forwarded-For;");
    let hops = [
        "1.1.1.1, 10.0.0.1",
        "2.2.2.2, 10.0.0.1",
        "3.3.3.3, 10.0.0.1",
        "10.0.0.2",
    ];
    assert_eq!(
        hops.map(|hop| request(&nginx, &[hop])),
        [200, 200, 429, 200]
    );
}

#[test]
fn an_ipv6_client_and_a_unix_socket_have_counters_of_their_own() {
    let http = "gabion_limit_zone zone=z:1m; gabion_limit_rule ip $binary_remote_addr rate=2r/w;
         server { listen 127.0.0.1:PORT; listen unix:DIR/socket; root DIR/html;
             location / { gabion_limit ip; gabion_log_level info; try_files /x.txt =404; } }";
    let nginx = Nginx::start("2", http);
    assert_eq!(nginx.statuses("/", 3), [200, 200, 429]);
    let over_socket = || {
        let path = nginx.folder.0.join("socket");
        let stream = std::os::unix::net::UnixStream::connect(path).expect("a socket");
        let response = crate::http::Connection::over(stream).get("/");
        response.expect("a response").status
    };
    assert_eq!([(); 3].map(|()| over_socket()), [200, 200, 429]);
}
