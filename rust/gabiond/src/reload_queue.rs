//! Requests to the thread that reloads the configuration.
//!
//! SIGHUP, the admin API and the xDS client all ask through a [`Reloads`] handle, so reloads run
//! one at a time.

use std::sync::mpsc;

use tokio::sync::oneshot;

/// The summary of a successful reload, or the errors of a refused one.
pub(crate) type Outcome = Result<String, String>;

pub(crate) struct ReloadRequest {
    /// What asked for the reload, such as `SIGHUP`, for the log.
    pub(crate) why: &'static str,
    /// Where the outcome goes; `None` if nobody waits for it.
    pub(crate) answer: Option<oneshot::Sender<Outcome>>,
}

/// A handle that requests reloads.
#[derive(Clone, Debug)]
pub struct Reloads {
    pub(crate) sender: mpsc::Sender<ReloadRequest>,
}

impl Reloads {
    /// Requests a reload without waiting for it. `why` starts the log line.
    pub fn ask(&self, why: &'static str) {
        let _ = self.sender.send(ReloadRequest { why, answer: None }); // fails only at shutdown
    }

    /// Requests a reload and waits for its outcome.
    ///
    /// # Errors
    /// The errors in the new configuration; the active one stays.
    pub(crate) async fn ask_and_wait(&self, why: &'static str) -> Outcome {
        let (answer, answered) = oneshot::channel();
        let answer = Some(answer);
        let _ = self.sender.send(ReloadRequest { why, answer });
        let ended = "the process is shutting down; nothing was changed".to_owned();
        answered.await.unwrap_or(Err(ended))
    }
}
