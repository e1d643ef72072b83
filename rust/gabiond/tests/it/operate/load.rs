//! Load tests: many streams, keys and rules, clients that do not read, and an optional soak.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::common::*;
use gabion_server::protocol::SERVICE_NAME;
use gabion_testkit::procfs::{cpu_ticks, status};
use prost::Message as _;
use tonic::transport::Channel;

const RULES: &str = "limits:\n- {name: ip, domain: edge, rate: 4000000000r/h, \
                     descriptors: [{key: ip}]}\n";
const MIB: u64 = 1 << 20;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const END_STREAM: u8 = 1;

/// Resident memory of a process, bytes.
pub(crate) fn resident(pid: u32) -> u64 {
    status(pid, "VmRSS:").unwrap() * 1_024
}

/// One HTTP/2 frame.
pub(crate) fn frame(kind: u8, flags: u8, stream: u32, body: &[u8]) -> Vec<u8> {
    let mut bytes = u32::try_from(body.len()).unwrap().to_be_bytes()[1..].to_vec();
    bytes.extend([kind, flags]);
    bytes.extend(stream.to_be_bytes());
    bytes.extend(body);
    bytes
}

/// The start of a connection: the preface, settings, and a window large enough for all responses.
pub(crate) fn preface() -> Vec<u8> {
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(4, 0, 0, &[]));
    bytes.extend(frame(8, 0, 0, &(1u32 << 24).to_be_bytes()));
    bytes
}

/// The HEADERS frame that opens a call.
pub(crate) fn open(stream: u32) -> Vec<u8> {
    let mut block = vec![0x83, 0x86]; // POST, http
    let mut text = |head: &[u8], value: &str| {
        block.extend(head);
        block.push(u8::try_from(value.len()).unwrap());
        block.extend(value.as_bytes());
    };
    text(&[0x04], &format!("/{SERVICE_NAME}/ShouldRateLimit"));
    text(&[0x01], "outbound|8081||gabion.svc"); // the authority that Istio sends
    text(&[0x0f, 0x10], "application/grpc"); // content-type
    text(b"\x00\x02te", "trailers");
    frame(HEADERS, 4, stream, &block)
}

/// The DATA frame that completes a call.
pub(crate) fn data_frame(stream: u32, request: &RateLimitRequest) -> Vec<u8> {
    let message = request.encode_to_vec();
    let mut body = vec![0];
    body.extend(u32::try_from(message.len()).unwrap().to_be_bytes());
    body.extend(message);
    frame(DATA, END_STREAM, stream, &body)
}

/// The odd numbers that a client gives its streams.
pub(crate) fn streams(count: u32) -> impl Iterator<Item = u32> {
    (0..count).map(|i| 2 * i + 1)
}

pub(crate) fn dial(addr: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.set_write_timeout(Some(PATIENCE)).unwrap();
    stream
}

/// Reads frames until `enough(kind, flags)` is true.
pub(crate) fn read_until(stream: &mut TcpStream, mut enough: impl FnMut(u8, u8) -> bool) {
    let mut head = [0; 9];
    loop {
        stream.read_exact(&mut head).unwrap();
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let mut body = vec![0; usize::try_from(length).unwrap()];
        stream.read_exact(&mut body).unwrap();
        if enough(head[3], head[4]) {
            return;
        }
    }
}

fn is_served(member: &Member) {
    assert_eq!(member.code("edge ip=a"), OK);
}

#[test]
fn ten_thousand_open_streams_cost_bounded_memory_and_are_all_answered() {
    const CONNECTIONS: usize = 10;
    const STREAMS: u32 = 1_000;
    let member = Member::start(RULES);
    is_served(&member);
    let before = resident(member.child.id());
    let mut connections: Vec<TcpStream> = (0..CONNECTIONS).map(|_| dial(member.envoy)).collect();
    for connection in &mut connections {
        let mut bytes = preface();
        streams(STREAMS).for_each(|stream| bytes.extend(open(stream)));
        connection.write_all(&bytes).unwrap();
    }
    is_served(&member);
    for connection in &mut connections {
        let bytes: Vec<u8> = streams(STREAMS)
            .flat_map(|stream| data_frame(stream, &call("edge ip=a")))
            .collect();
        connection.write_all(&bytes).unwrap();
        let mut ended = 0;
        read_until(connection, |kind, flags| {
            assert_ne!(kind, RESET);
            ended += u32::from(kind == HEADERS && flags & END_STREAM != 0);
            ended == STREAMS
        });
    }
    let grown = resident(member.child.id()).saturating_sub(before);
    assert!(grown < 128 * MIB, "{grown} bytes for 10,000 streams");
    assert_eq!(member.snapshot()["decisions"]["allowed"], 10_002);
}

#[test]
fn streams_beyond_the_bound_of_a_connection_are_refused_alone() {
    let member = Member::start(&format!(
        "server: {{max_streams_per_connection: 50}}\n{RULES}"
    ));
    let mut connection = dial(member.envoy);
    let mut bytes = preface();
    streams(80).for_each(|stream| bytes.extend(open(stream)));
    connection.write_all(&bytes).unwrap();
    let mut refused = 0;
    read_until(&mut connection, |kind, _| {
        refused += u32::from(kind == RESET);
        refused == 30
    });
    is_served(&member);
    until_reset(&member, "refused", 30);
    assert!(member.log().contains("server.max_streams_per_connection"));
    // The accepted streams still work.
    let bytes: Vec<u8> = streams(50)
        .flat_map(|stream| data_frame(stream, &call("edge ip=a")))
        .collect();
    connection.write_all(&bytes).unwrap();
    let mut ended = 0;
    read_until(&mut connection, |kind, flags| {
        ended += u32::from(kind == HEADERS && flags & END_STREAM != 0);
        ended == 50
    });
}

pub(crate) fn until_reset(member: &Member, reason: &str, count: u32) {
    let line = format!("gabion_grpc_streams_reset_total{{reason=\"{reason}\"}} {count}\n");
    until(&line, || {
        member.get("/metrics").1.contains(&line).then_some(())
    });
}

#[test]
fn protocol_errors_are_counted_and_logged_with_the_remedy() {
    let member = Member::start(RULES);
    is_served(&member);
    until_reset(&member, "protocol_error", 0);
    let mut bytes = preface();
    for stream in streams(200) {
        bytes.extend(frame(HEADERS, 4, stream, &[0x86, 0x84])); // no method
        bytes.extend(data_frame(stream, &call("edge ip=a")));
    }
    let mut connection = dial(member.envoy);
    connection.write_all(&bytes).unwrap();
    until_reset(&member, "protocol_error", 200);
    let lines = member.log().matches("server.max_header_bytes").count();
    assert!((1..200).contains(&lines), "{lines} log lines");
    is_served(&member);
}

/// Sends the output of `next` without ever reading, until the server closes the connection.
fn send_and_never_read(addr: SocketAddr, mut next: impl FnMut() -> Vec<u8>) {
    // A small receive buffer makes the server's writes block sooner.
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket.set_recv_buffer_size(4_096).unwrap();
    socket.connect(&addr.into()).unwrap();
    let mut connection = TcpStream::from(socket);
    connection.set_write_timeout(Some(PATIENCE)).unwrap();
    connection.write_all(&preface()).unwrap();
    let mut written = 0;
    loop {
        let bytes = next();
        written += bytes.len();
        if let Err(error) = connection.write_all(&bytes) {
            let stuck = error.kind() == std::io::ErrorKind::WouldBlock;
            assert!(
                !stuck,
                "still connected after {PATIENCE:?}, {written} bytes"
            );
            return;
        }
    }
}

/// Runs four `misbehaving` clients until all are disconnected, checking that others are served.
/// Returns the member's peak memory growth in bytes.
async fn growth_under(member: &Member, misbehaving: fn(SocketAddr)) -> u64 {
    is_served(member);
    let before = resident(member.child.id());
    let addr = member.envoy;
    let clients: Vec<_> = (0..4)
        .map(|_| tokio::task::spawn_blocking(move || misbehaving(addr)))
        .collect();
    let mut most = 0;
    for client in clients {
        while !client.is_finished() {
            is_served(member);
            most = most.max(resident(member.child.id()));
        }
        client.await.unwrap();
    }
    most.saturating_sub(before)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn clients_that_stop_reading_are_disconnected_and_cost_bounded_memory() {
    let member = Member::start(&format!("server: {{write_timeout: 200ms}}\n{RULES}"));
    // Pings are valid HTTP/2, and each requires a reply.
    let grown = growth_under(&member, |addr| {
        let pings = frame(6, 0, 0, &[0; 8]).repeat(1_000);
        send_and_never_read(addr, || pings.clone());
    });
    let grown = grown.await;
    assert!(grown < 32 * MIB, "{grown} bytes for 4 clients");
    let port = &member.snapshot()["ports"]["envoy"];
    assert_eq!(port["closed_stuck"], 4, "{port}");
    assert_eq!(port["closed_write_timeout"], 4, "{port}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn clients_that_exceed_the_stream_limit_and_never_read_cost_bounded_memory() {
    // Large responses fill the socket buffers quickly. Until it is disconnected, a client can hold
    // only a bounded number of open calls and stream resets.
    let rules = RULES.replace("name: ip", &format!("name: {}", "n".repeat(100)));
    let server = "server: {write_timeout: 30s, max_streams_per_connection: 128}\n\
                  response_headers: always\n";
    let member = Member::start(&format!("{server}{rules}"));
    let grown = growth_under(&member, |addr| {
        let mut ids = streams(u32::MAX / 4);
        send_and_never_read(addr, || {
            let stream = ids.next().unwrap();
            let mut bytes = open(stream);
            bytes.extend(data_frame(stream, &call("edge ip=a")));
            bytes
        });
    });
    let grown = grown.await;
    assert!(grown < 32 * MIB, "{grown} bytes for 4 clients");
}

/// A client with blocked responses is still connected at shutdown.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_never_read_do_not_block_shutdown() {
    let mut member = Member::start(&format!(
        "drain_timeout: 1s\nserver: {{write_timeout: 10m, keepalive_interval: off}}\n{RULES}"
    ));
    let sent: Arc<AtomicU64> = Arc::default();
    let addr = member.envoy;
    let counted = Arc::clone(&sent);
    let misbehaving = tokio::task::spawn_blocking(move || {
        let mut ids = streams(u32::MAX / 4);
        send_and_never_read(addr, || {
            counted.fetch_add(1, Ordering::Relaxed);
            let stream = ids.next().unwrap();
            [
                open(stream),
                data_frame(stream, &call("edge ip=a")),
                frame(6, 0, 0, &[0; 8]).repeat(100),
            ]
            .concat()
        });
    });
    // Wait until the client's writes have been blocked for a while.
    let mut before = 0;
    let mut same = 0;
    until("nothing moves any more", || {
        let now = sent.load(Ordering::Relaxed);
        same = if now == before && now > 0 {
            same + 1
        } else {
            0
        };
        before = now;
        (same > 100).then_some(())
    });
    is_served(&member);
    member.shut_down();
    misbehaving.await.unwrap();
}

/// Hits the keys `from..to`, 64 per request, and returns how many were admitted.
async fn sweep(mut client: RateLimitServiceClient<Channel>, from: u32, to: u32) -> u64 {
    let mut allowed = 0;
    let keys: Vec<u32> = (from..to).collect();
    for chunk in keys.chunks(64) {
        let key = |n: &u32| descriptor(&[("ip", &format!("k{n}"))]);
        let all = request("edge", chunk.iter().map(key).collect());
        let answer = client.should_rate_limit(all).await.unwrap().into_inner();
        allowed += codes(&answer)
            .iter()
            .filter(|code| **code == Code::Ok)
            .count() as u64;
    }
    allowed
}

async fn sweep_by(member: &Member, workers: u32, from: u32, to: u32) -> u64 {
    let share = (to - from) / workers;
    let mut running = Vec::new();
    for worker in 0..workers {
        let start = from + worker * share;
        let client = member.client().await;
        running.push(tokio::spawn(sweep(client, start, start + share)));
    }
    let mut allowed = 0;
    for worker in running {
        allowed += worker.await.unwrap();
    }
    allowed
}

/// After the first tenth of the keys, memory grows only by the table's rows, and no key is lost.
async fn keys_pass_without_growth(keys: u32) {
    let rules = RULES.replace("4000000000r/h", "1000000r/s");
    // Sized for the keys: a sparse table becomes resident by the page, not by the row.
    let bytes = (100 * u64::from(keys)).min(64 * MIB);
    let member = Member::start(&format!("storage: {{table_bytes: {bytes}}}\n{rules}"));
    let tenth = u64::from(keys / 10);
    assert_eq!(sweep_by(&member, 4, 0, keys / 10).await, tenth);
    let early = resident(member.child.id());
    assert_eq!(sweep_by(&member, 4, keys / 10, keys).await, 9 * tenth);
    let grown = resident(member.child.id()).saturating_sub(early);
    // Each key touches a 64-byte row and its tag. Nothing else may grow.
    let rows = 72 * 9 * tenth;
    assert!(grown < rows + 16 * MIB, "{grown} bytes for {keys} keys");
    let table = &member.snapshot()["table"];
    for lost in ["full_admits", "doorkeeper_hits", "evicted_rows"] {
        assert_eq!(table[lost], 0, "{table}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn two_hundred_thousand_keys_pass_without_growth_and_none_is_lost() {
    keys_pass_without_growth(200_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "20 s without optimisation"]
async fn a_million_keys_pass_without_growth_and_none_is_lost() {
    keys_pass_without_growth(1_000_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn an_exhausted_key_stays_denied_while_many_others_pass() {
    // Far fewer rows than keys.
    let rules = RULES.replace("4000000000r/h", "20r/d");
    let member = Member::start(&format!("storage: {{table_bytes: 1m}}\n{rules}"));
    member.expect("edge*20 ip=a", "ip 0");
    for round in 0..10 {
        sweep_by(&member, 2, round * 10_000, (round + 1) * 10_000).await;
        member.expect("edge ip=a", "ip 0 OVER");
    }
}

#[test]
fn a_thousand_rules_of_one_domain_count_apart() {
    let rules: String = (0..1_000)
        .map(|i| {
            format!("- {{name: r{i}, domain: edge, rate: 1r/d, descriptors: [{{key: k{i}}}]}}\n")
        })
        .collect();
    let member = Member::start(&format!("limits:\n{rules}"));
    let descriptors = String::from_iter((0..1_000).map(|i| format!(" k{i}=x")));
    for status in ["0", "0 OVER"] {
        let statuses = Vec::from_iter((0..1_000).map(|i| format!("r{i} {status}")));
        member.expect(&format!("edge{descriptors}"), &statuses.join(", "));
    }
}

/// One second of a soak.
#[derive(Clone, Copy, Debug)]
struct Sample {
    resident: u64,
    files: u64,
    threads: u64,
    p50_us: u64,
    p99_us: u64,
    /// CPU time per call, all threads; the system counts it in steps of 10 ms.
    cpu_us: u64,
}

/// One second of load: steady calls, short-lived connections and admin requests.
async fn second(member: &Member, second: u32) -> Sample {
    let pid = member.child.id();
    let cpu_us = |pid| cpu_ticks(pid).unwrap() * 10_000;
    let end = Instant::now() + Duration::from_secs(1);
    let cpu = cpu_us(pid);
    let mut pace = tokio::time::interval(Duration::from_millis(2));
    let mut late = Vec::new();
    let mut client = member.client().await;
    let silent = dial(member.envoy);
    for n in 0.. {
        pace.tick().await;
        let started = Instant::now();
        if n > 0 && started >= end {
            break;
        }
        // One hot key, many that come once, and some denials.
        let ip = if n % 4 == 0 {
            "hot".to_owned()
        } else {
            format!("{second}-{n}")
        };
        let tight = descriptor(&[("tight", "x")]);
        let both = request("edge", vec![descriptor(&[("ip", &ip)]), tight]);
        client.should_rate_limit(both).await.unwrap();
        late.push(u64::try_from(started.elapsed().as_micros()).unwrap());
    }
    drop(silent);
    assert_eq!(member.get("/readyz").0, 200);
    assert_eq!(member.get("/metrics").0, 200);
    member.snapshot();
    late.sort_unstable();
    Sample {
        resident: resident(pid),
        files: std::fs::read_dir(format!("/proc/{pid}/fd"))
            .unwrap()
            .count() as u64,
        threads: status(pid, "Threads:").unwrap(),
        p50_us: late[late.len() / 2],
        p99_us: late[late.len() * 99 / 100],
        cpu_us: (cpu_us(pid) - cpu) / late.len() as u64,
    }
}

/// Prints and returns the median of `of` in each quarter of the soak.
fn quarters(what: &str, all: &[Sample], of: fn(&Sample) -> u64) -> [u64; 4] {
    let medians = [0, 1, 2, 3].map(|quarter| {
        let length = all.len() / 4;
        let samples = &all[quarter * length..(quarter + 1) * length];
        let mut values: Vec<u64> = samples.iter().map(of).collect();
        values.sort_unstable();
        values[values.len() / 2]
    });
    println!("{what}, by quarter: {medians:?}");
    medians
}

/// Reloads with a new rate for an unused rule, leaving the active rules unchanged.
fn reload(member: &Member, rules: &str, round: u32) {
    let before = member.config();
    let settings = &before[..before.find("storage:").unwrap()];
    let rate = 10 + round % 2;
    let text = format!(
        "{settings}{rules}- {{name: idle, domain: edge, rate: {rate}r/h, \
         descriptors: [{{key: idle}}]}}\n"
    );
    member.reload(&text);
}

/// A minute by default; `GABION_SOAK_SECONDS=3600` for an hour.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a minute"]
async fn a_soak_leaves_memory_files_threads_and_cpu_time_flat() {
    let seconds = std::env::var("GABION_SOAK_SECONDS").ok();
    let seconds: u32 = seconds.map_or(60, |text| text.parse().unwrap()).max(20);
    // Pages become resident as keys touch them. A small table is done with that in the first
    // quarter, so later growth is a leak.
    let rules = format!(
        "storage: {{table_bytes: 1m}}\n\
         {}- {{name: tight, domain: edge, rate: 50r/s, descriptors: [{{key: tight}}]}}\n",
        RULES.replace("4000000000r/h", "1000r/s")
    );
    let members = cluster::<2>(&rules);
    let mut all = Vec::new();
    for n in 0..seconds {
        if n % 10 == 5 {
            reload(&members[0], &rules, n / 10);
        }
        // The second member gets occasional load, and replicates all of the first's.
        if n % 10 == 9 {
            second(&members[1], n).await;
            continue;
        }
        let sample = second(&members[0], n).await;
        if n % 60 == 30 {
            println!("second {n}: {sample:?}");
        }
        all.push(sample);
    }
    let [_, early_rss, _, last_rss] = quarters("resident bytes", &all, |s| s.resident);
    let [_, early_files, _, last_files] = quarters("open files", &all, |s| s.files);
    let [_, early_threads, _, last_threads] = quarters("threads", &all, |s| s.threads);
    quarters("p50 of a second, us", &all, |s| s.p50_us);
    quarters("p99 of a second, us", &all, |s| s.p99_us);
    let [_, early_cpu, _, last_cpu] = quarters("CPU time per call, us", &all, |s| s.cpu_us);
    assert!(last_rss <= early_rss + early_rss / 20 + 4 * MIB);
    assert!(last_files <= early_files + 4);
    assert!(last_threads <= early_threads);
    assert!(last_cpu <= 2 * early_cpu + 100);
    for member in &members {
        let internal = &member.snapshot()["fail_open"]["internal"];
        assert_eq!(*internal, 0);
    }
    wait_for("its connections are gone", || {
        members[0].snapshot()["ports"]["envoy"]["open"] == 0
    });
}
