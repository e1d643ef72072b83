//! Keeps a change of the counter secret from silently starting every quota again.
//!
//! Saved keys are hashes, which cannot be converted to another secret.

use std::fs::{self, File};
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use gabion_node::SavedQuotas;
use gabion_rule::{ClusterTime, KeyHasher};

use super::format::{Batch, Header, Rejection, verify};
use super::transfer::{BATCH, last_tombstones};
use super::{KeySecret, StateFile, store};
use crate::clock::wall_clock_ns;

/// Longer than the state thread's longest pause.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

impl StateFile {
    /// The generated key secret that an earlier run stored. A member without a shared secret must
    /// reuse it, or the saved keys would match no client.
    pub fn stored_secret(&self) -> Option<[u8; 16]> {
        store::stored_secret(&self.path)
    }

    /// Has the running process that this process replaces write the file, and waits for that. It
    /// may have had nothing worth saving so far, but only the file can pass on its secret.
    pub fn request_from_predecessor(&self) {
        if !self.is_default || self.stored_secret().is_some() {
            return;
        }
        let request = request_of(&self.path);
        let created = store::create_directory(&request).and_then(|()| File::create_new(&request));
        if created.is_err() && !request.exists() {
            return;
        }
        let started = Instant::now();
        while self.stored_secret().is_none() && started.elapsed() < ANSWER_TIMEOUT {
            std::thread::sleep(Duration::from_millis(10));
        }
        let _ = fs::remove_file(request);
    }

    /// Checks that a member can use the file's quotas. `shared` is the hasher of its cluster or its
    /// secret file, if any, and `setting` names that file's setting in the advice.
    ///
    /// # Errors
    /// The file has quotas under another secret. The text says what the operator can do.
    pub fn check_secret(&self, shared: Option<&KeyHasher>, setting: &str) -> Result<(), String> {
        let secret = match shared {
            Some(hasher) => KeySecret::Shared(hasher.clone()),
            None => KeySecret::Generated(self.stored_secret().unwrap_or_default()),
        };
        let ours = Header::new(&secret, 0, 0);
        let files = store::candidates(&self.path);
        // A recovery file under this secret shows that a proxy has already started with it. A
        // refusal would then protect nothing, and would block unrelated reloads.
        let mut headers = files.iter().filter_map(|path| store::header(path));
        if headers.any(|header| header.check_owner(&ours).is_ok()) || !has_quotas(&files[0]) {
            return Ok(());
        }
        Err(format!(
            "state file {} has quotas under another counter secret, so this configuration would \
             start them all again. {}",
            self.path.display(),
            remedy(&files[0], setting)
        ))
    }
}

/// The file whose presence asks a running member to write the state file.
pub(super) fn request_of(state_file: &Path) -> PathBuf {
    store::with_suffix(state_file, ".wanted")
}

/// What an operator can do about a file with quotas under another secret.
pub(super) fn remedy(path: &Path, setting: &str) -> String {
    let is_generated = store::header(path).is_some_and(|header| header.secret().is_some());
    let keep = if is_generated {
        format!(
            "run `gabiond keygen DIR --from-state {}`, and set {setting} to DIR/counters.secret \
             on every member",
            path.display()
        )
    } else {
        format!("restore the earlier gossip settings, cluster id and {setting}")
    };
    format!(
        "To keep the quotas, {keep}. To start them from zero, stop this member and remove the \
         state file"
    )
}

/// Whether a file is intact, and has counts of quotas that have not expired.
pub(super) fn has_quotas(path: &Path) -> bool {
    find_quota(path).unwrap_or(false)
}

fn find_quota(path: &Path) -> Result<bool, Rejection> {
    let file = store::open(path)?;
    let mut input = BufReader::new(&file);
    verify(&mut input, file.metadata()?.len())?;
    let quotas = SavedQuotas::new(&last_tombstones(&mut input)?);
    // No driver may be running yet, so the host's clock stands for the cluster's.
    let now = ClusterTime::from_nanos(wall_clock_ns());
    loop {
        let batch = Batch::read(&mut input, BATCH)?;
        let mut counts = batch.counts.iter();
        if counts.any(|count| quotas.includes(count, now)) {
            return Ok(true);
        }
        if batch.is_last {
            return Ok(false);
        }
    }
}
