//! Requests to the thread that reloads the configuration.

use std::sync::mpsc;

use tokio::sync::oneshot;

/// What became of a request to reload, in words.
pub type Outcome = Result<String, String>;

pub(crate) struct Ask {
    pub(crate) why: &'static str,
    pub(crate) answer: Option<oneshot::Sender<Outcome>>,
}

/// Asks for reloads.
#[derive(Clone, Debug)]
pub struct Reloads {
    pub(crate) asks: mpsc::Sender<Ask>,
}

impl Reloads {
    /// Asks for a reload, and does not wait.
    pub fn ask(&self, why: &'static str) {
        let _ = self.asks.send(Ask { why, answer: None }); // gone: the process ends
    }

    /// Asks for a reload, and waits for what becomes of it.
    ///
    /// # Errors
    /// The faults of the configuration; the one in force stays.
    pub async fn ask_and_wait(&self, why: &'static str) -> Outcome {
        let (answer, answered) = oneshot::channel();
        let answer = Some(answer);
        let _ = self.asks.send(Ask { why, answer });
        let ended = "the process is ending, and nothing was changed".to_owned();
        answered.await.unwrap_or(Err(ended))
    }
}
