//! Opens the files that each release has stored, and checks that nothing in them is lost.
//!
//! `tools/compat/store_release.py` had each release write its folders in `tests/stored`. They are
//! evidence, so a failure here is never fixed by changing them. Beside the release's files, a
//! folder has `answers.txt`, with comments after `#` and these lines:
//!
//! - `clock SECONDS` comes first, and is the Unix time at which the member starts.
//! - `call CALL => STATUSES` is a call and its answer, in the notation of [`Calls::expect`].
//! - `get PATH => JSON` is a page of the admin API, which must come to have these fields.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use gabion_testkit::ShiftedClock;
use gabion_testkit::wait::poll;

use crate::common::*;

/// The names of a lookup's files depend on the configuration's path. This path is the same in any
/// folder, so it is the one that the release had.
const CONFIG_PATH: &str = "/proc/self/cwd/gabiond.yaml";

fn children(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap();
    let mut paths = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
    paths.sort();
    paths
}

/// Copies a folder, and restores the permissions and the dates that git does not keep.
fn restore(from: &Path, to: &Path, date: SystemTime) {
    fs::create_dir_all(to).unwrap();
    fs::set_permissions(to, Permissions::from_mode(0o700)).unwrap();
    for path in children(from) {
        let copy = to.join(path.file_name().unwrap());
        if path.is_dir() {
            restore(&path, &copy, date);
            continue;
        }
        fs::copy(&path, &copy).unwrap();
        fs::set_permissions(&copy, Permissions::from_mode(0o600)).unwrap();
        File::open(&copy).unwrap().set_modified(date).unwrap();
    }
}

/// Starts a member in a copy of the folder, with its clock at `unix_s`.
fn open(folder: &Path, unix_s: u64) -> Member {
    let home = Scratch::new();
    restore(folder, &home.0, UNIX_EPOCH + Duration::from_secs(unix_s));
    let mut command = gabiond();
    command.arg(CONFIG_PATH).current_dir(&home.0);
    command.env("STATE_DIRECTORY", &home.0);
    command.env_remove(clock_shift().0);
    let clock = ShiftedClock::starting_at(unix_s, &home.0).unwrap();
    clock.apply(&mut command);
    let member = Member::spawn(command, home);
    wait_for("readiness", || member.get("/readyz").0 == 200);
    member
}

/// Whether `found` is `expected`, apart from further fields in objects and the order in arrays.
fn includes(found: &Value, expected: &Value) -> bool {
    match (found, expected) {
        (Value::Object(_), Value::Object(fields)) => fields
            .iter()
            .all(|(name, field)| includes(&found[name], field)),
        (Value::Array(found), Value::Array(expected)) => {
            let is_found = |item| found.iter().any(|candidate| includes(candidate, item));
            found.len() == expected.len() && expected.iter().all(is_found)
        }
        _ => found == expected,
    }
}

/// Waits for the page, because an export is incomplete for a moment after a start.
fn await_page(member: &Member, path: &str, expected: &Value) {
    let token = member.scratch.read("admin.token");
    let header = format!("Authorization: Bearer {}\r\n", token.trim());
    let mut body = String::new();
    let page = poll(PATIENCE, || {
        (_, _, body) = member.send("GET", path, &header);
        let page = serde_json::from_str(&body).ok();
        page.filter(|page| includes(page, expected))
    });
    assert!(page.is_some(), "{path} lacks {expected}: {body}");
}

fn check_folder(folder: &Path) {
    let answers = fs::read_to_string(folder.join("answers.txt")).unwrap();
    let mut lines = answers.lines();
    let clock = lines.next().unwrap().strip_prefix("clock ").unwrap();
    let member = open(folder, clock.parse().unwrap());
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (question, answer) = line.split_once(" => ").expect(line);
        match question.split_once(' ') {
            Some(("call", call)) => drop(member.expect(call, answer)),
            Some(("get", path)) => await_page(&member, path, &answer.parse().unwrap()),
            _ => panic!("an unknown line: {line}"),
        }
    }
}

#[test]
fn what_any_release_has_stored_opens_without_loss() {
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored");
    let releases = children(&stored);
    assert!(releases.len() >= 6, "releases are missing: {releases:?}");
    for release in releases {
        std::thread::scope(|scope| {
            for folder in children(&release) {
                // A failure names its thread, and so its folder.
                let name = folder.strip_prefix(&stored).unwrap().display().to_string();
                let thread = std::thread::Builder::new().name(name);
                let check = move || check_folder(&folder);
                thread.spawn_scoped(scope, check).unwrap();
            }
        });
    }
}

/// Release 0.5.0 wrote the state file under `pace: paced`. The configuration beside it has had the
/// upgrade step, and says `pace: exact`.
#[test]
fn counts_that_were_stored_under_paced_open_under_exact() {
    check_folder(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored-paced"));
}
