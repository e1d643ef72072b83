//! Sends the statistics of envoyproxy/ratelimit to statsd or DogStatsD.
//!
//! A blocking task wakes at each interval, and sends how much each counter has grown since the last
//! flush. Response times are kept as a histogram, from which a bounded number of timer lines is
//! drawn.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::net::ToSocketAddrs as _;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use super::env::{Env, error};
use super::mapper::{self, Labels, Mapping};
use super::stats::{RESPONSE_TIME, Stats, Totals};

/// The longest wait for a connection, and for each write.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The largest datagram, which fits an Ethernet frame.
const PACKET_BYTES: usize = 1_432;
/// Timer lines in one flush; more calls are sampled.
const TIMINGS_MAX: u64 = 2_048;

#[derive(Debug)]
pub(super) struct Statsd {
    host: String,
    port: u16,
    protocol: Type,
    interval: Duration,
    /// The tags of `EXTRA_TAGS`, which every line gets.
    tags: Labels,
    /// Patterns that move parts of a name into tags. Set for DogStatsD, since plain statsd has tags
    /// only as suffixes of a name.
    mogrifiers: Option<Vec<Mapping>>,
}

/// The totals that the server has been sent.
#[derive(Default)]
struct Sent {
    counters: Totals,
    times: BTreeMap<u32, u64>,
}

impl Statsd {
    /// Reads the variables; `None` if statsd is off. With `by_default`, it is on unless
    /// `USE_STATSD` is false.
    pub(super) fn read(env: &mut Env, by_default: bool) -> Result<Option<Self>, String> {
        let is_dog = env.flag("USE_DOG_STATSD")?;
        let implied = by_default || env.has(&["STATSD_HOST"]);
        if !(env.flag("USE_STATSD")? || is_dog || (implied && !env.has(&["USE_STATSD"]))) {
            return Ok(None);
        }
        let protocol = if is_dog {
            Some(Type::DGRAM)
        } else {
            env.parse("STATSD_PROTOCOL", "tcp or udp", |word| match word {
                "tcp" => Some(Type::STREAM),
                "udp" => Some(Type::DGRAM),
                _ => None,
            })?
        };
        let interval = env.duration("STATS_FLUSH_INTERVAL")?;
        if interval == Some(Duration::ZERO) {
            return Err(error("STATS_FLUSH_INTERVAL", "it must be longer than 0"));
        }
        Ok(Some(Self {
            host: env.text("STATSD_HOST", "localhost"),
            port: env.port("STATSD_PORT", 8125)?,
            protocol: protocol.unwrap_or(Type::STREAM),
            interval: interval.unwrap_or(Duration::from_secs(10)),
            tags: env.pairs("EXTRA_TAGS")?,
            mogrifiers: if is_dog { Some(mogrifiers(env)?) } else { None },
        }))
    }

    /// Flushes at every interval, and once more when `stop` is disconnected.
    pub(super) fn run(&self, stats: &Stats, totals: impl Fn() -> Totals, stop: &Receiver<()>) {
        let mut sent = Sent::default();
        let mut socket = None;
        let mut running = true;
        let mut failing = false;
        while running {
            running = stop.recv_timeout(self.interval) == Err(RecvTimeoutError::Timeout);
            // `lines` marks counts as sent, and is only called with a connection. Counts therefore
            // accumulate while the server is unreachable.
            let open = socket
                .take()
                .filter(is_open)
                .map_or_else(|| self.connect(), Ok);
            let result = open.and_then(|open| send(open, self.lines(stats, totals(), &mut sent)));
            // Only the first failure in a row is logged.
            if let Err(error) = &result
                && !failing
            {
                let Self { host, port, .. } = self;
                tracing::warn!(
                    event = "statsd_unreachable",
                    %error,
                    host,
                    port,
                    "statsd is unreachable"
                );
            }
            failing = result.is_err();
            // A UDP socket cannot tell that its server moved, so the name is resolved again.
            if self.protocol == Type::STREAM {
                socket = result.ok();
            }
        }
    }

    fn connect(&self) -> io::Result<Socket> {
        let mut addresses: Vec<_> = (&*self.host, self.port).to_socket_addrs()?.collect();
        // IPv4 is tried first.
        addresses.sort_by_key(std::net::SocketAddr::is_ipv6);
        let mut last_error = io::ErrorKind::NotFound.into();
        for address in addresses {
            match self.connect_to(address) {
                Ok(socket) => return Ok(socket),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    fn connect_to(&self, address: std::net::SocketAddr) -> io::Result<Socket> {
        let socket = Socket::new(Domain::for_address(address), self.protocol, None)?;
        socket.connect_timeout(&address.into(), TIMEOUT)?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        Ok(socket)
    }

    /// The lines for everything that is not in `sent`, which is updated.
    fn lines(&self, stats: &Stats, totals: Totals, sent: &mut Sent) -> Vec<String> {
        let mut lines = Vec::new();
        for (name, total) in totals {
            let added = total.wrapping_sub(sent.counters.insert(name.clone(), total).unwrap_or(0));
            if added > 0 {
                lines.push(self.line(&name, &format!("{added}|c")));
            }
        }
        let mut added = BTreeMap::new();
        for (ms, total) in stats.response_times() {
            let before = sent.times.insert(ms, total).unwrap_or(0);
            added.insert(ms, total - before);
        }
        for timing in sample(&added) {
            lines.push(self.line(RESPONSE_TIME, &timing));
        }
        lines
    }

    /// One line: `name.__tag=text:value` for statsd, or `name:value|#tag:text` for DogStatsD.
    /// Separators in a tag's text are replaced.
    fn line(&self, name: &str, value: &str) -> String {
        let tags = self
            .tags
            .iter()
            .map(|(tag, text)| (tag, text.replace(['.', ':', '|'], "_")));
        let Some(mogrifiers) = &self.mogrifiers else {
            let tags: String = tags.map(|(tag, text)| format!(".__{tag}={text}")).collect();
            return format!("{name}{tags}:{value}\n");
        };
        let (name, labels, _) = mapper::map(mogrifiers, name, true);
        let tags = tags.chain(
            labels
                .iter()
                .map(|(tag, text)| (tag, text.replace(',', "_"))),
        );
        let tags: Vec<_> = tags.map(|(tag, text)| format!("{tag}:{text}")).collect();
        let separator = if tags.is_empty() { "" } else { "|#" };
        format!("{name}:{value}{separator}{}\n", tags.join(","))
    }
}

/// Evenly spaced timings out of a histogram of calls. They all have one sample rate,
/// because statsd ignores it for the mean and the percentiles.
///
/// For example, 5,000 calls need every third to stay within 2,048 lines. That is rounded up to
/// every fourth, which gives 1,250 lines with the rate `@0.25`.
fn sample(calls_by_ms: &BTreeMap<u32, u64>) -> Vec<String> {
    let calls: u64 = calls_by_ms.values().sum();
    // The reciprocal of a power of two is exact.
    let every = calls.div_ceil(TIMINGS_MAX).next_power_of_two();
    let rate = match every {
        1 => String::new(),
        _ => format!("|@{}", 1.0 / every as f64),
    };
    let mut timings = Vec::new();
    // Starting at a half takes the middle call of each group.
    let mut pending = every / 2;
    for (ms, calls) in calls_by_ms {
        pending += calls;
        timings.extend((0..pending / every).map(|_| format!("{ms}|ms{rate}")));
        pending %= every;
    }
    timings
}

/// A statsd server sends nothing, so a connection that is readable has been closed.
fn is_open(socket: &Socket) -> bool {
    let byte = &mut [std::mem::MaybeUninit::uninit()];
    let read = socket
        .set_nonblocking(true)
        .and_then(|()| socket.peek(byte));
    socket.set_nonblocking(false).is_ok()
        && read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

fn send(socket: Socket, lines: Vec<String>) -> io::Result<Socket> {
    // The buffer is flushed before a line that does not fit, so no datagram splits a line.
    let mut packets = io::BufWriter::with_capacity(PACKET_BYTES, socket);
    for line in lines {
        packets.write_all(line.as_bytes())?;
    }
    Ok(packets.into_inner()?)
}

fn mogrifiers(env: &mut Env) -> Result<Vec<Mapping>, String> {
    const LIST: &str = "USE_DOG_STATSD_MOGRIFIERS";
    let list = env.text(LIST, "").to_ascii_uppercase();
    let mut mappings = Vec::new();
    for key in list.split_terminator(',') {
        let prefix = format!("DOG_STATSD_MOGRIFIER_{}", key.trim());
        let pattern_variable = format!("{prefix}_PATTERN");
        let pattern = env.required(&pattern_variable, LIST)?;
        let name = env.required(&format!("{prefix}_NAME"), LIST)?;
        let mapping = Mapping::new(&pattern, &name, env.pairs(&format!("{prefix}_TAGS"))?);
        mappings.push(mapping.map_err(|why| error(&pattern_variable, why))?);
    }
    Ok(mappings)
}

#[test]
fn timings_share_one_rate_and_keep_the_count_and_the_percentiles() {
    assert_eq!(
        sample(&[(0, 2), (3, 0), (7, 1)].into()),
        ["0|ms", "0|ms", "7|ms"]
    );
    let timings = sample(&[(0, 921_600), (5, 92_160), (80, 10_240)].into());
    let lines = |ms| {
        timings
            .iter()
            .filter(move |line| **line == format!("{ms}|ms|@0.001953125"))
    };
    assert_eq!([0, 5, 80].map(|ms| lines(ms).count()), [1_800, 180, 20]);
    assert_eq!(timings.len(), 2_000);
}
