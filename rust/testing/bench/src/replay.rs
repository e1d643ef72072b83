//! `gabiond replay` on generated logs: its speed against GoAccess, and how its time and memory grow
//! with the log.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use gabion_loader::mix::SplitMix64;
use gabion_testkit::RunDir;
use gabion_testkit::process::without_settings;
use serde_json::Value;

use crate::BenchError;
use crate::report::{Bar, Figure, Report};
use crate::system::output;

const REQUESTS_PER_S: u64 = 500;
const RETURNING_CLIENTS: u64 = 20_000;
const PATHS: u64 = 2_000;
/// Runs of replay on each log, of which the median counts.
const TURNS: usize = 3;
const SPEED_RATIO_MIN: f64 = 5.0;
/// Ten times as long, with a margin for noise.
const TIME_RATIO_MAX: f64 = 12.0;
const MEMORY_RATIO_MAX: f64 = 1.25;
/// A tenth of a smaller log does not fill replay's fixed buffers, so its memory is no baseline.
const MEMORY_FROM_MEGABYTES: u64 = 1_000;
const RULE: [&str; 6] = ["--key", "client_ip", "--rate", "10r/s", "--burst", "20"];

/// Who sends a log's requests. In both cases, few keys are live at a time.
#[derive(Clone, Copy, PartialEq)]
enum Clients {
    Returning,
    /// Each sends about four requests and never returns.
    Passing,
}

/// Writes a combined log of at least `bytes`, and returns its number of lines.
fn generate(path: &Path, bytes: u64, clients: Clients) -> Result<u64, BenchError> {
    let (mut file, mut random) = (BufWriter::new(File::create(path)?), SplitMix64::new(1));
    let (mut lines, mut written) = (0, 0);
    while written < bytes {
        let [_, _, _, _, _, b, c, d] = match clients {
            _ if random.below(10) == 0 => random.below(3),
            Clients::Returning => random.below(RETURNING_CLIENTS),
            Clients::Passing => lines / 4 + random.below(1_000),
        }
        .to_be_bytes();
        let at_s = lines / REQUESTS_PER_S + random.below(20) / 19;
        let (day, hour) = (1 + at_s / 86_400, at_s / 3_600 % 24);
        let line = format!(
            "10.{b}.{c}.{d} - - [{day:02}/Mar/2026:{hour:02}:{:02}:{:02} +0000] \
             \"GET /catalogue/{} HTTP/1.1\" 200 {} \"https://example.com/\" \
             \"Mozilla/5.0 (X11; Linux x86_64; rv:1{:02}.0) Gecko/20100101 Firefox/128.0\"\n",
            at_s / 60 % 60,
            at_s % 60,
            random.below(PATHS),
            random.below(50_000),
            d % 16,
        );
        file.write_all(line.as_bytes())?;
        (lines, written) = (lines + 1, written + line.len() as u64);
    }
    file.flush()?;
    file.get_ref().sync_all()?;
    Ok(lines)
}

#[derive(Clone, Copy)]
struct Usage {
    wall_s: f64,
    cpu_s: f64,
    resident_mb: f64,
}

/// Runs a program on a log. Its JSON must have the number of `lines` at `pointer`.
fn measure(
    (program, arguments): (&Path, &[&str]),
    (log, lines): (&Path, u64),
    pointer: &str,
) -> Result<Usage, BenchError> {
    let (usage, json) = (log.with_extension("usage"), log.with_extension("json"));
    let mut command = without_settings("time");
    command.args(["-f", "%e %U %S %M", "-o"]).arg(&usage);
    command.arg(program).args(arguments).arg(log);
    output(command.stdout(File::create(&json)?))?;
    let json: Value = serde_json::from_slice(&std::fs::read(json)?).unwrap_or_default();
    let read = json.pointer(pointer).and_then(Value::as_u64);
    let usage = std::fs::read_to_string(usage)?;
    match Vec::from_iter(usage.split_whitespace().flat_map(str::parse::<f64>))[..] {
        [wall_s, user_s, system_s, kib] if read == Some(lines) => Ok(Usage {
            wall_s,
            cpu_s: user_s + system_s,
            resident_mb: kib * 1_024.0 / 1e6,
        }),
        _ => Err(BenchError::Void(format!(
            "{} read {read:?} of {lines} lines, and used {usage}",
            program.display()
        ))),
    }
}

fn figures(gabiond: &Path, megabytes: u64, clients: Clients) -> Result<Vec<Figure>, BenchError> {
    let dir = RunDir::new("gabion-replay")?;
    let (small, large) = (dir.path().join("small.log"), dir.path().join("large.log"));
    let small = (&*small, generate(&small, megabytes * 100_000, clients)?);
    let large = (&*large, generate(&large, megabytes * 1_000_000, clients)?);
    let replay = |options: &[&str], log| {
        let arguments = [&["replay", "--json"], options].concat();
        measure((gabiond, &arguments), log, "/requests")
    };
    let mut turns = [Vec::new(), Vec::new()];
    for _ in 0..TURNS {
        turns[0].push(replay(&RULE, small)?);
        turns[1].push(replay(&RULE, large)?);
    }
    let [tenth, whole] = turns.map(|mut turns| {
        turns.sort_by(|one, other| one.wall_s.total_cmp(&other.wall_s));
        turns[TURNS / 2]
    });
    let mut runs = vec![("replay", whole), ("replay of a tenth", tenth)];
    runs.push(("replay --suggest", replay(&["--suggest"], large)?));
    let (time, memory) = (
        whole.wall_s / tenth.wall_s,
        whole.resident_mb / tenth.resident_mb,
    );
    let mut ratios = vec![(
        "time for ten times the log",
        time,
        Bar::AtMost(TIME_RATIO_MAX),
    )];
    if megabytes >= MEMORY_FROM_MEGABYTES {
        ratios.push((
            "memory for ten times the log",
            memory,
            Bar::AtMost(MEMORY_RATIO_MAX),
        ));
    }
    let mut kind = "passing";
    if clients == Clients::Returning {
        let options = [
            "--no-global-config",
            "--log-format=COMBINED",
            "-o",
            "json",
            "-f",
        ];
        let other = measure(
            (Path::new("goaccess"), &options),
            large,
            "/general/valid_requests",
        )?;
        let speed = other.wall_s / whole.wall_s;
        ratios.push((
            "speed against GoAccess",
            speed,
            Bar::AtLeast(SPEED_RATIO_MIN),
        ));
        runs.push(("GoAccess", other));
        kind = "returning";
    }
    let name = |what: &str| format!("{megabytes} MB, {kind} clients: {what}");
    let mut figures = vec![Figure::stated(name("log"), large.1 as f64, "lines")];
    for (what, usage) in runs {
        figures.push(Figure::stated(name(what), usage.wall_s, "s"));
        figures.push(Figure::stated(name(what), usage.cpu_s, "CPU s"));
        figures.push(Figure::stated(name(what), usage.resident_mb, "MB at most"));
    }
    let ratio = |(what, value, bar)| Figure::barred(name(what), value, "x", bar);
    figures.extend(ratios.into_iter().map(ratio));
    Ok(figures)
}

/// Measures on logs of `megabytes` and of a tenth of that, which are deleted afterwards.
pub fn run(gabiond: &Path, megabytes: u64, report: &mut Report) {
    for clients in [Clients::Returning, Clients::Passing] {
        report.take("replay", figures(gabiond, megabytes, clients));
    }
}
