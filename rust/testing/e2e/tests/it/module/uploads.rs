//! Uploads that wait in a queue, on one HTTP/2 connection or on HTTP/1.1 connections of their own.

use bytes::Bytes;
use gabion_testkit::envoy_config::{ANY_PORT, bootstrap, cluster, listener, module_filter, route};
use gabion_testkit::raw::Connection;
use gabion_testkit::wait::{PATIENCE, wait_for};
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

use crate::module::proxy::{Proxy, per_user};

/// With 64 KiB each, they are more than a connection's window of 1 MiB.
const WAITERS: usize = 24;

/// The default of Envoy Gateway.
const CONNECTION_BUFFER_BYTES: u32 = 32 << 10;

const DEFAULTS_OF_ENVOY_GATEWAY: Windows = Windows {
    streams: 100,
    stream_bytes: 64 << 10,
    connection_bytes: 1 << 20,
};

/// A listener's settings for flow control.
pub(crate) struct Windows {
    pub(crate) streams: u32,
    pub(crate) stream_bytes: u32,
    pub(crate) connection_bytes: u32,
}

/// The bytes of a body, and whether it has a `content-length`.
#[derive(Clone, Copy)]
pub(crate) enum Upload {
    WithLength(usize),
    WithoutLength(usize),
}

/// Envoy in front of an upstream that answers once it has read a whole body.
fn start(runtime: &Runtime, windows: &Windows) -> Proxy {
    let socket = runtime.block_on(TcpListener::bind(ANY_PORT)).unwrap();
    let upstream = cluster("upstream", socket.local_addr().unwrap(), false);
    let read_body = axum::Router::new().fallback(|_: Bytes| async {});
    runtime.spawn(async { axum::serve(socket, read_body).await });
    let rule = per_user("concurrency: 1, queue: {size: 50, timeout: 1h}");
    let filter = module_filter(&format!("admin_bind: 127.0.0.1:0\n{rule}"));
    let options = json!({"http2_protocol_options": {
        "max_concurrent_streams": windows.streams,
        "initial_stream_window_size": windows.stream_bytes,
        "initial_connection_window_size": windows.connection_bytes,
    }});
    let mut listener = listener(ANY_PORT, &[filter], &[route("/", "")], options);
    listener["per_connection_buffer_limit_bytes"] = CONNECTION_BUFFER_BYTES.into();
    Proxy::start(&bootstrap(&[listener], &[upstream]))
}

fn begin(client: &mut SendRequest<Bytes>, upload: Upload) -> (ResponseFuture, SendStream<Bytes>) {
    let mut request = hyper::Request::post("http://a/").header("x-user", "ann");
    if let Upload::WithLength(bytes) = upload {
        request = request.header("content-length", bytes);
    }
    let request = request.body(()).unwrap();
    client.send_request(request, false).unwrap()
}

/// The request with the only slot sends its body after all waiters have offered theirs.
pub(crate) fn assert_all_served(windows: &Windows, upload: Upload) {
    let runtime = Runtime::new().unwrap();
    let proxy = start(&runtime, windows);
    let rule = || proxy.json("/snapshot")["rules"][0].take();
    let (Upload::WithLength(bytes) | Upload::WithoutLength(bytes)) = upload;
    let body = Bytes::from(vec![b'x'; bytes]);
    let socket = runtime.block_on(TcpStream::connect(proxy.envoy.listener));
    let handshake = runtime.block_on(h2::client::handshake(socket.unwrap()));
    let (mut client, connection) = handshake.unwrap();
    runtime.spawn(connection);
    let (first, mut first_body) = begin(&mut client, upload);
    wait_for("the slot", || rule()["in_flight"] == 1);
    let mut responses = vec![first];
    for number in 1..=WAITERS {
        let (response, mut stream) = begin(&mut client, upload);
        stream.send_data(body.clone(), true).unwrap();
        responses.push(response);
        wait_for("the waiter", || rule()["queue"]["waiting"] == number);
    }
    first_body.send_data(body, true).unwrap();
    for response in responses {
        let response = runtime.block_on(async { tokio::time::timeout(PATIENCE, response).await });
        let response = response.expect("the waiters block the connection");
        assert_eq!(response.unwrap().status(), 200);
    }
}

#[test]
fn the_bodies_of_waiters_do_not_block_their_connection() {
    for upload in [Upload::WithLength(300_000), Upload::WithoutLength(300_000)] {
        assert_all_served(&DEFAULTS_OF_ENVOY_GATEWAY, upload);
    }
}

/// A whole HTTP/1.1 request.
fn text_of(upload: Upload) -> String {
    let head = "POST / HTTP/1.1\r\nhost: a\r\nx-user: ann\r\n";
    match upload {
        Upload::WithLength(bytes) => {
            format!("{head}content-length: {bytes}\r\n\r\n{}", "x".repeat(bytes))
        }
        Upload::WithoutLength(bytes) => format!(
            "{head}transfer-encoding: chunked\r\n\r\n{bytes:x}\r\n{}\r\n0\r\n\r\n",
            "x".repeat(bytes)
        ),
    }
}

#[test]
fn an_abandoned_upload_leaves_the_queue_and_the_one_behind_it_is_served() {
    for upload in [Upload::WithLength(300_000), Upload::WithoutLength(300_000)] {
        let runtime = Runtime::new().unwrap();
        let proxy = start(&runtime, &DEFAULTS_OF_ENVOY_GATEWAY);
        let rule = || proxy.json("/snapshot")["rules"][0].take();
        let send = |text: &str| {
            let mut connection = Connection::to(proxy.envoy.listener).unwrap();
            connection.send_raw(text).unwrap();
            connection
        };
        // This request keeps the only slot until it sends the last byte of its body.
        let short = text_of(Upload::WithLength(1));
        let (head, body) = short.split_at(short.len() - 1);
        let mut running = send(head);
        wait_for("the slot", || rule()["in_flight"] == 1);
        let leaver = send(&text_of(upload));
        wait_for("the first waiter", || rule()["queue"]["waiting"] == 1);
        let mut patient = send(&text_of(upload));
        wait_for("the second waiter", || rule()["queue"]["waiting"] == 2);
        drop(leaver);
        wait_for("the departure", || rule()["queue"]["waiting"] == 1);
        running.send_raw(body).unwrap();
        assert_eq!(running.receive().unwrap().status, 200);
        assert_eq!(patient.receive().unwrap().status, 200);
        proxy.wait_for_stat("cluster.upstream.upstream_rq_total", 2);
    }
}
