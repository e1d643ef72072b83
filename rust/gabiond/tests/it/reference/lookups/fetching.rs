//! What a lookup asks of a server, and what it takes from one. spec: lkp-3

use std::io::Write as _;

use flate2::write::GzEncoder;

use super::*;

fn gzip(head: &str, text: &str) -> Vec<u8> {
    let mut encoder = GzEncoder::new(head.as_bytes().to_vec(), flate2::Compression::fast());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn what_object_stores_send_is_read() {
    const PACKED: &str = "HTTP/1.0 200 OK\r\nContent-Encoding: gzip\r\n\r\n";
    let files = Scratch::new();
    let server = Server::start();
    server.answer(gzip(PACKED, "ann 5\n"));
    let url = server.url();
    let source = format!("url: \"{url}/a/../b?c='d'\", every: 500ms, max_size: 1k");
    let member = start(&source, &files);
    assert_eq!(limit_of(&member, "ann"), 5);
    let request = server.wait_for_request("accept-encoding: gzip\r\n");
    request.assert_contains("GET /a/../b?c='d' ");
    server.answer(ok("Content-Encoding: aws-chunked\r\n", "ann 6\n"));
    wait_for("the new plan", || limit_of(&member, "ann") == 6);
    server.answer(gzip(PACKED, &"ann 7\n".repeat(200)));
    fails_with(&member, "unpacked, it has more than 1024 bytes");
    server.answer(ok("Content-Encoding: br\r\n", "ann 8\n"));
    fails_with(&member, "compressed with br");
    assert_eq!(limit_of(&member, "ann"), 6);
}

#[test]
fn a_server_that_asks_for_a_pause_gets_it_through_a_reload_and_a_restart() {
    let dated = "Date: Mon, 01 Jan 2001 00:00:00 GMT\r\nRetry-After: Mon, 01 Jan 2001 01:00:00 GMT";
    for headers in ["Retry-After: 3600", dated] {
        let files = Scratch::new();
        let server = Server::start();
        server.answer(ok("", "ann 5\n"));
        let source = format!("url: '{}', every: 500ms", server.url());
        let member = start(&source, &files);
        server.answer(format!(
            "HTTP/1.1 429 Slow\r\n{headers}\r\nContent-Length: 0\r\n\r\n"
        ));
        fails_with(&member, "a pause of 3600 s");
        let asked = server.requests();
        member.reload(&member.config());
        let restarted = start(&source, &files);
        fails_with(&restarted, "a pause of 3600 s");
        assert_eq!((server.requests(), limit_of(&restarted, "ann")), (asked, 5));
    }
}

#[test]
fn a_self_signed_certificate_that_is_marked_as_a_ca_is_trusted_for_its_name_and_dates() {
    for (name, until_year, refusal) in [
        (Some("127.0.0.1"), 4000, None),
        (None, 4000, None),
        (Some("other.example"), 4000, Some("not valid for name")),
        (Some("127.0.0.1"), 2001, Some("expired")),
    ] {
        let names = Vec::from_iter(name.map(str::to_owned));
        let mut params = rcgen::CertificateParams::new(names).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(until_year, 1, 1);
        let [server, other] = [(); 2].map(|()| Server::start_signed(&params));
        server.answer(ok("", "ann 5\n"));
        let files = directory(&[
            ("own.pem", &server.certificate),
            ("other.pem", &other.certificate),
        ]);
        let trusting = |file: &str| {
            let source = format!("url: '{}', ca_file: DIR/{file}", server.url());
            Member::start(&config(&source, &files))
        };
        let Some(refusal) = refusal else {
            fails_with(&trusting("other.pem"), "certificate is not trusted");
            trusting("own.pem").wait_state("/lookups/0/loaded", true);
            continue;
        };
        fails_with(&trusting("own.pem"), refusal);
    }
}

#[test]
fn lookups_of_one_source_share_its_download_and_read_their_own_columns() {
    let files = Scratch::new();
    let server = Server::start();
    server.answer(ok("", "key,org,plan\na,acme,5\nb,acme,5\n"));
    let source = format!(
        "{{from: key, url: '{}', copy_dir: {:?}}}",
        server.url(),
        files.0
    );
    let member = Member::start(&format!(
        "attributes: {{org: {{lookup: {source}}}, plan: {{lookup: {source}}}}}
limits: [{{name: r, domain: d, match: request, descriptors: [{{key: org}}], rate: 1r/d,
          limit_from: plan}}]"
    ));
    member.wait_state("/state", "ready");
    assert_eq!(
        ["d key=a", "d key=b"].map(|call| member.admits(call)),
        [5, 0]
    );
    assert_eq!(server.requests(), 1);
}
