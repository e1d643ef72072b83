//! The peer file under every way of replacing it. Time is virtual; the files are real.

use std::sync::{Arc, Mutex};

use futures_util::StreamExt;
use tokio::time::timeout;

use super::*;
use crate::PeerSet;
use crate::limits::MAX_PEERS;

/// A temporary directory.
struct Dir(tempfile::TempDir);

impl Dir {
    fn new() -> Dir {
        Dir(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.path(name), content).unwrap();
    }
}

type Reports = Arc<Mutex<Vec<String>>>;

fn watch(path: PathBuf) -> (PeerStream, Reports) {
    let reports = Reports::default();
    let sink = reports.clone();
    let report: Report = Arc::new(move |error| sink.lock().unwrap().push(error.to_string()));
    (
        Box::new(FilePeers::new(path).reporting(report)).peers(),
        reports,
    )
}

/// A watch that has loaded a file with one peer.
async fn settled() -> (Dir, PeerStream, Reports) {
    let dir = Dir::new();
    dir.write("peers", "10.0.0.1:1\n");
    let (mut sets, reports) = watch(dir.path("peers"));
    assert_eq!(next(&mut sets).await, set(&["10.0.0.1:1"]));
    (dir, sets, reports)
}

fn set(addresses: &[&str]) -> PeerSet {
    addresses.iter().map(|a| a.parse().unwrap()).collect()
}

/// Runs the watch for some virtual seconds and asserts that it yields nothing.
async fn quiet(sets: &mut PeerStream, seconds: u64) {
    let found = timeout(Duration::from_secs(seconds), sets.next()).await;
    assert!(found.is_err(), "unexpected set {found:?}");
}

/// The next set, within some virtual seconds.
async fn next(sets: &mut PeerStream) -> PeerSet {
    timeout(Duration::from_secs(6), sets.next())
        .await
        .expect("no set")
        .expect("the stream ended")
}

#[tokio::test(start_paused = true)]
async fn addresses_comments_and_blank_lines_are_read() {
    let dir = Dir::new();
    dir.write(
        "peers",
        "# peers\n10.0.0.1:7946 # one\r\n\n  [fd00::1]:7946\n[::ffff:10.0.0.1]:7946\n",
    );
    let (mut sets, reports) = watch(dir.path("peers"));
    let start = Instant::now();
    assert_eq!(
        next(&mut sets).await,
        set(&["10.0.0.1:7946", "[fd00::1]:7946"])
    );
    assert_eq!(
        start.elapsed().as_millis(),
        0,
        "the first whole file is taken at once"
    );
    quiet(&mut sets, 10).await;
    assert!(reports.lock().unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_rename_over_the_file_is_picked_up_once() {
    let (dir, mut sets, _) = settled().await;
    dir.write("new", "10.0.0.2:1\n10.0.0.3:1\n");
    std::fs::rename(dir.path("new"), dir.path("peers")).unwrap();
    let start = Instant::now();
    assert_eq!(next(&mut sets).await, set(&["10.0.0.2:1", "10.0.0.3:1"]));
    assert!(
        start.elapsed() <= Duration::from_millis(1_300),
        "{:?}",
        start.elapsed()
    );
    quiet(&mut sets, 10).await;
}

#[tokio::test(start_paused = true)]
async fn a_symlink_swap_is_picked_up_once() {
    // The way a mounted ConfigMap changes: peers -> ..data/peers, ..data -> one of two directories.
    let dir = Dir::new();
    for (version, content) in [("v1", "10.0.0.1:1\n"), ("v2", "10.0.0.2:1\n")] {
        std::fs::create_dir(dir.path(version)).unwrap();
        dir.write(&format!("{version}/peers"), content);
    }
    std::os::unix::fs::symlink("v1", dir.path("..data")).unwrap();
    std::os::unix::fs::symlink("..data/peers", dir.path("peers")).unwrap();
    let (mut sets, reports) = watch(dir.path("peers"));
    assert_eq!(next(&mut sets).await, set(&["10.0.0.1:1"]));
    std::os::unix::fs::symlink("v2", dir.path("..tmp")).unwrap();
    std::fs::rename(dir.path("..tmp"), dir.path("..data")).unwrap();
    std::fs::remove_dir_all(dir.path("v1")).unwrap();
    assert_eq!(next(&mut sets).await, set(&["10.0.0.2:1"]));
    quiet(&mut sets, 10).await;
    assert!(reports.lock().unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn truncate_and_write_in_two_writes_is_picked_up_once_and_whole() {
    let (dir, mut sets, reports) = settled().await;
    dir.write("peers", "");
    quiet(&mut sets, 2).await;
    dir.write("peers", "10.0.0.1:1\n10.0.0.2:1\n10.0.0.3:79");
    quiet(&mut sets, 2).await;
    dir.write("peers", "10.0.0.1:1\n10.0.0.2:1\n10.0.0.3:7946\n");
    let whole = set(&["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:7946"]);
    assert_eq!(next(&mut sets).await, whole);
    quiet(&mut sets, 10).await;
    assert!(reports.lock().unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_reverted_change_is_ignored() {
    let (dir, mut sets, _) = settled().await;
    dir.write("peers", "10.0.0.2:1\n");
    quiet(&mut sets, 1).await;
    dir.write("peers", "10.0.0.1:1\n");
    quiet(&mut sets, 10).await;
    // Changing a comment does not change the set either.
    dir.write("peers", "# new words\n10.0.0.1:1\n");
    quiet(&mut sets, 10).await;
}

#[tokio::test(start_paused = true)]
async fn an_empty_or_unterminated_file_is_accepted_once_it_settles() {
    let (dir, mut sets, _) = settled().await;
    dir.write("peers", "# nobody\n");
    assert_eq!(next(&mut sets).await, PeerSet::new());
    dir.write("peers", "10.0.0.9:1");
    assert_eq!(next(&mut sets).await, set(&["10.0.0.9:1"]));
}

#[tokio::test(start_paused = true)]
async fn a_bad_line_is_reported_once_with_its_number_and_the_old_set_stays() {
    let (dir, mut sets, reports) = settled().await;
    dir.write(
        "peers",
        "10.0.0.2:1\n# fine\n10.0.0.3\nlocalhost\n0.0.0.0:1\n",
    );
    quiet(&mut sets, 30).await;
    {
        let reports = reports.lock().unwrap();
        assert_eq!(reports.len(), 1, "{reports:?}");
        assert!(reports[0].contains("peers:3: \"10.0.0.3\""), "{reports:?}");
        assert!(reports[0].contains("2 more such lines"), "{reports:?}");
    }
    dir.write("peers", "10.0.0.2:1\n");
    assert_eq!(next(&mut sets).await, set(&["10.0.0.2:1"]));
}

#[tokio::test(start_paused = true)]
async fn a_missing_file_is_retried_and_keeps_the_old_set() {
    let dir = Dir::new();
    let (mut sets, reports) = watch(dir.path("peers"));
    quiet(&mut sets, 30).await;
    assert_eq!(reports.lock().unwrap().len(), 1, "thinned");
    dir.write("peers", "10.0.0.1:1\n");
    assert_eq!(next(&mut sets).await, set(&["10.0.0.1:1"]));
    std::fs::remove_file(dir.path("peers")).unwrap();
    quiet(&mut sets, 30).await;
    assert_eq!(reports.lock().unwrap().len(), 2, "a new problem is said");
    dir.write("peers", "10.0.0.1:1\n");
    quiet(&mut sets, 5).await;
    dir.write("peers", "10.0.0.2:1\n");
    assert_eq!(next(&mut sets).await, set(&["10.0.0.2:1"]));
}

#[tokio::test(start_paused = true)]
async fn directories_binaries_and_huge_files_give_a_clear_error() {
    let dir = Dir::new();
    std::fs::create_dir(dir.path("folder")).unwrap();
    dir.write("binary", [0xFF, 0xD8, b'\n']);
    dir.write("huge", "#".repeat((1 << 20) + 1));
    let expected = [
        ("folder", "it is a directory"),
        ("binary", "not UTF-8 text"),
        ("huge", "at most 1048576 bytes"),
        ("absent", "No such file"),
    ];
    for (name, words) in expected {
        let (mut sets, reports) = watch(dir.path(name));
        quiet(&mut sets, 10).await;
        let reports = reports.lock().unwrap();
        assert!(
            reports.len() == 1 && reports[0].contains(words),
            "{name}: {reports:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn more_peers_than_the_bound_are_cut_and_reported() {
    let dir = Dir::new();
    let lines: String = (0..MAX_PEERS + 5)
        .map(|i| format!("10.1.{}.{}:1\n", i >> 8, i & 255))
        .collect();
    dir.write("peers", lines);
    let (mut sets, reports) = watch(dir.path("peers"));
    assert_eq!(next(&mut sets).await.len(), MAX_PEERS);
    assert!(reports.lock().unwrap()[0].contains("4101 peers are more than 4096"));
}
