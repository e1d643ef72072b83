//! Queued requests whose bodies exceed the buffer that a socket starts with.

use super::*;
use crate::http::Connection;

const BODY_BYTES: usize = 300_000;

#[test]
fn an_abandoned_upload_leaves_the_queue_and_the_one_behind_it_arrives_whole() {
    let backend = Backend::new();
    let http = site(
        "gabion_limit_rule one $server_port concurrency=1 queue=2 queue_timeout=1h;",
        &format!(
            "location /hold {{ gabion_limit one; proxy_pass http://{}; }}
             location /upload {{ gabion_limit one; proxy_pass http://127.0.0.1:PORT/length; }}
             location /length {{ return 200 $content_length; }}",
            backend.address()
        ),
    );
    let nginx = Nginx::start("1", &http);
    let head = "POST /upload HTTP/1.1\r\nHost: x\r\n";
    let body = "x".repeat(BODY_BYTES);
    for upload in [
        format!("{head}Content-Length: {BODY_BYTES}\r\n\r\n{body}"),
        format!("{head}Transfer-Encoding: chunked\r\n\r\n{BODY_BYTES:x}\r\n{body}\r\n0\r\n\r\n"),
    ] {
        let running = backend.open(nginx.port, "/hold").unwrap();
        let leaver = connect(nginx.port, &upload);
        wait_until_queued(&nginx, "one", 1);
        let patient = connect(nginx.port, &upload);
        wait_until_queued(&nginx, "one", 2);
        drop(leaver);
        wait_until_queued(&nginx, "one", 1);
        running.finish("", "");
        let response = Connection::over(patient).receive().unwrap();
        assert_eq!(response.body, BODY_BYTES.to_string());
    }
    assert_eq!(nginx.count("one", "allowed"), 4);
}
