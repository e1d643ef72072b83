//! Sockets, connection limits, timeouts and gRPC reflection.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use crate::common::*;
use gabion_server::protocol::SERVICE_NAME;
use gabion_testkit::raw::Connection;
use tonic::transport::{Channel, Endpoint};

const RULES: &str = "limits:\n- {name: ip, domain: edge, rate: 3r/h, descriptors: [{key: ip}]}\n";
/// The HTTP/2 client preface and an empty SETTINGS frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

fn with(server: &str) -> Member {
    Member::start(&format!("server: {{{server}}}\n{RULES}"))
}

/// A counter of the gRPC port. Retries, because a short `handshake_timeout` applies to the admin
/// port too.
fn count(member: &Member, name: &str) -> u64 {
    let snapshot: Value = until("a snapshot", || {
        let response = Connection::to(member.admin).ok()?.get("/snapshot").ok()?;
        serde_json::from_str(&response.body).ok()
    });
    snapshot["ports"]["envoy"][name].as_u64().unwrap()
}

async fn client_of(path: &Path) -> RateLimitServiceClient<Channel> {
    let endpoint = Endpoint::from_shared(format!("unix:{}", text(path))).unwrap();
    RateLimitServiceClient::new(endpoint.connect().await.unwrap())
}

async fn is_served(client: &mut RateLimitServiceClient<Channel>, ip: &str) {
    let answer = client.should_rate_limit(request("edge", vec![descriptor(&[("ip", ip)])]));
    assert_eq!(answer.await.unwrap().into_inner().overall_code(), Code::Ok);
}

/// Opens a connection that sends `bytes` and then stays silent.
pub(crate) fn mute(addr: SocketAddr, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(bytes).unwrap();
    stream
}

/// Reads until the other side closes.
pub(crate) fn is_closed(mut stream: TcpStream) {
    let mut all = Vec::new();
    match stream.read_to_end(&mut all) {
        Ok(_) => {}
        Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset),
    }
}

fn get_over(path: &Path, what: &str) -> String {
    let stream = UnixStream::connect(path).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    Connection::over(stream).get(what).unwrap().body
}

#[tokio::test]
async fn both_ports_can_be_unix_sockets_that_are_removed_on_exit() {
    let files = Scratch::new();
    let envoy = files.0.join("e.sock");
    let admin = files.0.join("a.sock");
    let config = format!(
        "envoy_bind: unix:{}\nadmin_bind: unix://{}\nserver: {{socket_mode: 0600}}\n{RULES}",
        text(&envoy),
        text(&admin)
    );
    let mut member = Member::start_with(&config, &[]);
    for path in [&envoy, &admin] {
        let about = std::fs::metadata(path).unwrap();
        assert!(about.file_type().is_socket());
        assert_eq!(about.permissions().mode() & 0o777, 0o600, "{path:?}");
    }
    let ports = &member.ports.0;
    assert_eq!(ports["envoy"], format!("unix:{}", text(&envoy)));
    assert_eq!(ports["admin"], format!("unix:{}", text(&admin)));
    is_served(&mut client_of(&envoy).await, "a").await;
    assert!(get_over(&admin, "/readyz").contains("ready"));
    assert!(get_over(&admin, "/snapshot").contains("\"allowed\":1"));
    member.shut_down();
    assert!(!envoy.exists() && !admin.exists());
}

#[tokio::test]
async fn the_socket_of_a_dead_process_is_replaced_and_that_of_a_living_one_refused() {
    let files = Scratch::new();
    let path = files.0.join("e.sock");
    let config = format!("envoy_bind: unix:{}\nadmin_bind: off\n{RULES}", text(&path));
    let mut first = Member::start_with(&config, &[]);
    let file = files.file("second.yaml", &config);
    let stderr = failure(&[text(&file)]);
    stderr.assert_contains("another process listens on this socket");
    assert!(stderr.contains("envoy_bind"), "{stderr}");
    is_served(&mut client_of(&path).await, "a").await;
    first.child.kill().unwrap(); // leaves the socket file behind
    first.wait();
    assert!(path.exists());
    let second = Member::start_with(&config, &[]);
    second
        .log()
        .assert_contains("nobody listens on it any more");
    is_served(&mut client_of(&path).await, "a").await;
}

#[test]
fn a_regular_file_and_another_process_s_socket_are_left_alone() {
    let files = Scratch::new();
    let path = files.file("precious", "data");
    let config = format!("envoy_bind: unix:{}\nadmin_bind: off\n{RULES}", text(&path));
    let file = files.file("g.yaml", &config);
    let stderr = failure(&[text(&file)]);
    assert!(stderr.contains("not a socket"), "{stderr}");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "data");
    // Another process replaces the member's socket with its own.
    let path = files.0.join("e.sock");
    let config = format!("envoy_bind: unix:{}\nadmin_bind: off\n{RULES}", text(&path));
    let mut member = Member::start_with(&config, &[]);
    std::fs::remove_file(&path).unwrap();
    let _other = UnixListener::bind(&path).unwrap();
    member.shut_down();
    assert!(path.exists());
}

/// Skips frames until one of this type arrives; returns its payload.
fn next_frame(stream: &mut TcpStream, kind: u8) -> Vec<u8> {
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head).unwrap();
        let mut payload = vec![0; usize::from(head[1]) << 8 | usize::from(head[2])];
        stream.read_exact(&mut payload).unwrap();
        if head[3] == kind {
            return payload;
        }
    }
}

#[test]
fn a_client_that_answers_no_ping_is_closed_and_one_that_does_is_kept() {
    const PING: u8 = 6;
    let member = with("keepalive_interval: 50ms, keepalive_timeout: 50ms, idle_timeout: off");
    is_closed(mute(member.envoy, PREFACE));
    assert_eq!(count(&member, "closed_silent"), 0);
    // The server sends the next ping only once it has accepted the answer to the previous one.
    let member = with("keepalive_interval: 50ms, keepalive_timeout: 10m, idle_timeout: off");
    let mut living = mute(member.envoy, PREFACE);
    for _ in 0..3 {
        let payload = next_frame(&mut living, PING);
        living.write_all(&[0, 0, 8, PING, 1, 0, 0, 0, 0]).unwrap();
        living.write_all(&payload).unwrap();
    }
    assert_eq!(count(&member, "open"), 1);
}

#[test]
fn silent_connections_are_closed_before_and_after_their_first_bytes() {
    let member = with("handshake_timeout: 100ms, keepalive_interval: off, idle_timeout: off");
    is_closed(mute(member.envoy, b""));
    assert_eq!(count(&member, "closed_silent"), 1);
    assert_eq!(count(&member, "closed_idle"), 1);
    let member = with("keepalive_interval: off, idle_timeout: 100ms, handshake_timeout: 200ms");
    is_closed(mute(member.envoy, PREFACE));
    assert_eq!(count(&member, "closed_silent"), 1);
    assert_eq!(count(&member, "closed_idle"), 1);
    wait_for("its slot is free", || count(&member, "open") == 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_beyond_the_limit_waits_for_a_free_slot() {
    let member = with("max_connections: 2, handshake_timeout: 1h, keepalive_interval: off");
    let held = [mute(member.envoy, PREFACE), mute(member.envoy, PREFACE)];
    wait_for("both are in", || count(&member, "open") == 2);
    assert_eq!(count(&member, "open_most"), 2);
    assert_eq!(count(&member, "open_max"), 2);
    let addr = format!("http://{}", member.envoy);
    let waiting = tokio::spawn(async move {
        let channel = Endpoint::new(addr).unwrap().connect().await.unwrap();
        is_served(&mut RateLimitServiceClient::new(channel), "a").await;
    });
    assert_eq!(member.snapshot()["decisions"]["allowed"], 0);
    member.log_line("raise server.max_connections");
    drop(held);
    waiting.await.unwrap();
    assert_eq!(count(&member, "accepted"), 3);
}

/// The settings in the server's first frame: identifier and value.
fn announced(member: &Member) -> Vec<(u16, u32)> {
    const SETTINGS: u8 = 4;
    let body = next_frame(&mut mute(member.envoy, PREFACE), SETTINGS);
    let setting = |chunk: &[u8; 6]| {
        let value = u32::from_be_bytes([chunk[2], chunk[3], chunk[4], chunk[5]]);
        (u16::from_be_bytes([chunk[0], chunk[1]]), value)
    };
    body.as_chunks().0.iter().map(setting).collect()
}

#[test]
fn bounds_on_streams_and_headers_are_announced() {
    const MAX_STREAMS: u16 = 3;
    const MAX_HEADERS: u16 = 6;
    let member = with("max_streams_per_connection: 7, max_header_bytes: 2k");
    let settings = announced(&member);
    assert!(settings.contains(&(MAX_STREAMS, 7)), "{settings:?}");
    assert!(settings.contains(&(MAX_HEADERS, 2_048)), "{settings:?}");
    let settings = announced(&Member::start(RULES));
    assert!(settings.contains(&(MAX_STREAMS, 16_384)), "{settings:?}");
    assert!(settings.contains(&(MAX_HEADERS, 16 << 20)), "{settings:?}");
}

#[tokio::test]
async fn a_request_larger_than_the_bound_is_refused_alone() {
    let member = with("max_request_bytes: 2k");
    let mut client = member.client().await;
    let long = "x".repeat(3_000);
    let large = request("edge", vec![descriptor(&[("ip", &long)])]);
    let status = client.should_rate_limit(large).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::OutOfRange, "{status}");
    is_served(&mut client, &"x".repeat(1_000)).await;
}

#[test]
fn a_connection_past_its_maximum_age_gets_goaway() {
    const GOAWAY: u8 = 7;
    let member = with("max_connection_age: 50ms");
    next_frame(&mut mute(member.envoy, PREFACE), GOAWAY);
}

#[tokio::test]
async fn reflection_names_the_services_and_shows_their_files() {
    use tonic_reflection::pb::v1::ServerReflectionRequest;
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
    let member = Member::start(RULES);
    let mut client = ServerReflectionClient::new(member.channel().await);
    let ask = |message| ServerReflectionRequest {
        host: String::new(),
        message_request: Some(message),
    };
    let symbol = format!("{SERVICE_NAME}.ShouldRateLimit");
    let questions = tokio_stream::iter([
        ask(MessageRequest::ListServices(String::new())),
        ask(MessageRequest::FileContainingSymbol(symbol)),
    ]);
    let mut answers = client
        .server_reflection_info(questions)
        .await
        .unwrap()
        .into_inner();
    let mut next = async || answers.message().await.unwrap().unwrap().message_response;
    let listed = next().await.unwrap();
    let MessageResponse::ListServicesResponse(listed) = listed else {
        panic!("{listed:?}");
    };
    let names: Vec<&str> = listed.service.iter().map(|s| s.name.as_str()).collect();
    assert!(names.contains(&SERVICE_NAME), "{names:?}");
    assert!(names.contains(&"grpc.health.v1.Health"), "{names:?}");
    let file = next().await.unwrap();
    let MessageResponse::FileDescriptorResponse(file) = file else {
        panic!("{file:?}");
    };
    let file: prost_types::FileDescriptorProto =
        prost::Message::decode(file.file_descriptor_proto[0].as_slice()).unwrap();
    assert_eq!(file.name(), "envoy/service/ratelimit/v3/rls.proto");
    assert_eq!(file.service[0].method[0].name(), "ShouldRateLimit");
    let domain = &file.message_type[0].field[0];
    assert_eq!(
        (domain.name(), domain.r#type().as_str_name()),
        ("domain", "TYPE_STRING")
    );
}

#[tokio::test]
async fn reflection_answers_older_clients_too_and_can_be_turned_off() {
    use tonic_reflection::pb::v1alpha::ServerReflectionRequest;
    use tonic_reflection::pb::v1alpha::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1alpha::server_reflection_request::MessageRequest;
    let question = || {
        tokio_stream::iter([ServerReflectionRequest {
            host: String::new(),
            message_request: Some(MessageRequest::ListServices(String::new())),
        }])
    };
    for (member, is_on) in [
        (Member::start(RULES), true),
        (with("reflection: false"), false),
    ] {
        let mut client = ServerReflectionClient::new(member.channel().await);
        match client.server_reflection_info(question()).await {
            Ok(answers) => {
                let answer = answers.into_inner().message().await.unwrap().unwrap();
                assert!(
                    is_on && format!("{answer:?}").contains(SERVICE_NAME),
                    "{answer:?}"
                );
            }
            Err(status) => {
                assert!(!is_on, "{status}");
                assert_eq!(status.code(), tonic::Code::Unimplemented);
            }
        }
    }
}
