//! What Envoy's two gRPC clients can send gets a verdict, and what gets none is counted and logged.

use std::io::Write as _;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::{GzEncoder, ZlibEncoder};
use gabion_server::protocol::SERVICE_NAME;
use h2::client::SendRequest;
use prost::Message as _;

use crate::common::*;
use crate::operate::load::{
    data_frame, dial, frame, open, preface, read_until, resident, streams, until_reset,
};

const RULES: &str = "limits: [{name: k, domain: d, rate: 2r/h, descriptors: [{key: k}]}]\n";
const GOOGLE: (&str, &str) = (
    "user-agent",
    "grpc-c++/1.76.0 grpc-c/51.0.0 (linux; chttp2)",
);

async fn connect(member: &Member) -> SendRequest<Bytes> {
    let socket = tokio::net::TcpStream::connect(member.envoy).await.unwrap();
    socket.set_nodelay(true).unwrap();
    let (client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    client
}

/// The body of a call for one key.
fn body(key: &[u8], encoding: &str) -> Bytes {
    let mut call = call("d k=");
    call.descriptors[0].entries[0].value = key.to_vec().into();
    let plain = call.encode_to_vec();
    let mut packed = Vec::new();
    match encoding {
        "gzip" => GzEncoder::new(&mut packed, Compression::fast()).write_all(&plain),
        "deflate" => ZlibEncoder::new(&mut packed, Compression::fast()).write_all(&plain),
        _ => packed.write_all(&plain),
    }
    .unwrap();
    let length = u32::try_from(packed.len()).unwrap().to_be_bytes();
    [&[u8::from(!encoding.is_empty())], &length[..], &packed]
        .concat()
        .into()
}

/// The response, or the gRPC status of a failed call.
async fn send(
    client: &SendRequest<Bytes>,
    service: &str,
    headers: &[(&str, &str)],
    body: Bytes,
) -> Result<RateLimitResponse, String> {
    let mut head = hyper::Request::post(format!("http://a/{service}/ShouldRateLimit"));
    for (name, value) in headers {
        head = head.header(*name, value.as_bytes());
    }
    let mut client = client.clone().ready().await.unwrap();
    let (response, mut stream) = client.send_request(head.body(()).unwrap(), false).unwrap();
    tokio::task::yield_now().await; // the headers may arrive alone
    stream.send_data(body, true).unwrap();
    let (head, mut stream) = response.await.unwrap().into_parts();
    if let Some(status) = head.headers.get("grpc-status") {
        return Err(status.to_str().unwrap().to_owned());
    }
    let mut data = Vec::new();
    while let Some(chunk) = stream.data().await.transpose().unwrap() {
        stream.flow_control().release_capacity(chunk.len()).unwrap();
        data.extend(chunk);
    }
    Ok(RateLimitResponse::decode(&data[5..]).unwrap())
}

async fn verdicts(client: &SendRequest<Bytes>, headers: &[(&str, &str)], body: Bytes) -> Vec<Code> {
    let mut codes = Vec::new();
    for _ in 0..3 {
        let answer = send(client, SERVICE_NAME, headers, body.clone()).await;
        codes.push(answer.unwrap().overall_code());
    }
    codes
}

#[tokio::test]
async fn no_header_that_envoy_accepts_lifts_a_limit() {
    let member = Member::start(RULES);
    let client = connect(&member).await;
    let long = "b".repeat(17_000);
    let longest = "0".repeat(8 << 20);
    let names = Vec::from_iter((0..5_000).map(|n| format!("x-{n}")));
    let cases = [
        vec![("tracestate", &*long), ("baggage", &*long)],
        vec![("tracestate", &*longest)],
        names.iter().map(|name| (&**name, "v")).collect(),
        vec![
            ("trace-bin", "AAEC/w"),
            ("other-bin", "not base64"),
            ("x", "é"),
        ],
        vec![
            ("content-type", "application/grpc+proto"),
            ("grpc-timeout", "1n"),
        ],
        vec![("grpc-encoding", "gzip"), GOOGLE], // a short message is sent as it is
    ];
    for (headers, key) in cases.iter().zip(0..) {
        let found = verdicts(&client, headers, body(&[0xff, key], "")).await;
        assert_eq!(found, [OK, OK, OVER], "case {key}");
    }
}

#[tokio::test]
async fn compressed_messages_are_decided_and_bounded_by_their_full_size() {
    let member = Member::start(&format!("server: {{max_request_bytes: 200k}}\n{RULES}"));
    let client = connect(&member).await;
    for encoding in ["gzip", "deflate"] {
        let headers = [("grpc-encoding", encoding), GOOGLE];
        let long = body(encoding.repeat(20_000).as_bytes(), encoding);
        assert_eq!(verdicts(&client, &headers, long).await, [OK, OK, OVER]);
        let too_long = body(&[0; 300_000], encoding);
        assert_eq!(verdicts(&client, &headers, too_long).await, [OVER; 3]);
    }
}

#[tokio::test]
async fn any_number_of_oversized_messages_is_denied_to_either_client_on_one_connection() {
    let member = Member::start(&format!("server: {{max_request_bytes: 1k}}\n{RULES}"));
    let client = connect(&member).await;
    let large = body(&[0; 40_000], "");
    for headers in [&[][..], &[GOOGLE]] {
        let calls = (0..1_100).map(|_| send(&client, SERVICE_NAME, headers, large.clone()));
        let answers = futures_util::future::join_all(calls).await;
        assert!(
            answers
                .into_iter()
                .all(|a| a.unwrap().overall_code() == OVER)
        );
    }
}

#[tokio::test]
async fn a_response_that_repeats_the_request_stays_within_what_clients_accept() {
    let member = Member::start(&format!("dynamic_metadata: [always, reference]\n{RULES}"));
    let invalid = body(&vec![0xff; 3 << 20], "");
    let answer = send(&connect(&member).await, SERVICE_NAME, &[], invalid).await;
    assert!((1 << 20..4 << 20).contains(&answer.unwrap().encoded_len()));
}

#[test]
fn a_backlog_of_cancelled_calls_costs_neither_the_connection_nor_memory() {
    const CANCELLED: u32 = 50_000;
    let member = Member::start(RULES);
    member.hit("d k=warm");
    let before = resident(member.id());
    let mut bytes = preface();
    for (stream, n) in streams(CANCELLED + 10).zip(0..) {
        bytes.extend(open(stream));
        if n >= CANCELLED {
            bytes.extend(data_frame(stream, &call("d k=a")));
            continue;
        } else if n % 2 == 0 {
            bytes.extend(data_frame(stream, &call("other k=a")));
        }
        bytes.extend(frame(3, 0, stream, &8u32.to_be_bytes()));
    }
    let mut connection = dial(member.envoy);
    connection.write_all(&bytes).unwrap();
    member.wait_state("/decisions/denied", 8);
    // A call that is answered before its cancellation is read is not counted.
    let prefix = "gabion_grpc_streams_reset_total{reason=\"cancelled\"} ";
    wait_for("most cancellations are counted", || {
        let page = member.get("/metrics").1;
        let count = page.lines().find_map(|line| line.strip_prefix(prefix));
        count.unwrap().parse::<u32>().unwrap() > CANCELLED / 2
    });
    member.log_line("raise the filter's timeout");
    until_reset(&member, "connection_error", 0);
    let grown = resident(member.id()).saturating_sub(before);
    assert!(grown < 24 << 20, "{grown} bytes");
}

#[test]
fn a_backlog_that_is_sent_before_the_settings_arrive_is_answered() {
    const CALLS: u32 = 5_000;
    let member = Member::start(RULES);
    let pings = frame(6, 0, 0, &[0; 8]).repeat(200);
    let opened = streams(CALLS).flat_map(open);
    let bodies = streams(CALLS).flat_map(|stream| data_frame(stream, &call("d k=a")));
    let bytes = Vec::from_iter(
        [preface(), pings]
            .concat()
            .into_iter()
            .chain(opened)
            .chain(bodies),
    );
    let mut connection = dial(member.envoy);
    let mut writer = connection.try_clone().unwrap();
    std::thread::spawn(move || writer.write_all(&bytes));
    let mut answered = 0;
    read_until(&mut connection, |kind, flags| {
        assert!(kind != 3 && kind != 7, "a frame of type {kind}");
        answered += u32::from(kind == 1 && flags & 1 == 1);
        answered == CALLS
    });
    assert_eq!(member.snapshot()["decisions"]["allowed"], 2);
}

#[tokio::test]
async fn a_call_without_a_verdict_is_counted_and_logged_with_the_remedy() {
    let config = "server: {max_request_bytes: 1k, max_header_bytes: 4k}\n";
    let member = Member::start(&format!("{config}{RULES}"));
    let client = connect(&member).await;
    let v3 = SERVICE_NAME;
    let v2 = SERVICE_NAME.replace("v3", "v2");
    for (service, header, body, status) in [
        (v3, ("grpc-encoding", "gzip"), body(b"a", "wrong"), "13"),
        (v3, ("grpc-encoding", "zstd"), body(b"a", "zstd"), "12"),
        (&v2, GOOGLE, body(b"a", ""), "12"),
        (v3, ("user-agent", "grpc-go"), body(&[0; 2_000], ""), "11"),
    ] {
        assert_eq!(
            send(&client, service, &[header], body).await,
            Err(status.into())
        );
    }
    member.get("/metrics").1.assert_contains_all(&[
        "gabion_grpc_requests_total{code=\"INTERNAL\"} 1\n",
        "gabion_grpc_requests_total{code=\"UNIMPLEMENTED\"} 2\n",
        "gabion_grpc_requests_total{code=\"OUT_OF_RANGE\"} 1\n",
    ]);
    let mut padded = open(1)[9..].to_vec();
    padded.extend([&b"\x00\x01x\x7f\x81\x3f"[..], &[b'a'; 8_192]].concat());
    let oversized = [
        preface(),
        frame(1, 4, 1, &padded),
        data_frame(1, &call("d k=a")),
    ]
    .concat();
    let mut connections = [dial(member.envoy), dial(member.envoy)];
    connections[0].write_all(&oversized).unwrap();
    connections[1]
        .write_all(b"POST / HTTP/1.1\r\nhost: envoy\r\n\r\n")
        .unwrap();
    until_reset(&member, "protocol_error", 1);
    until_reset(&member, "connection_error", 1);
    member.log().assert_contains_all(&[
        "has a malformed message",
        "Use the v3 rate limit service",
        "Raise server.max_request_bytes",
        "Check the client, and server.max_header_bytes",
        "cluster uses HTTP/2",
    ]);
}
