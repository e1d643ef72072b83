//! A stream of requests that goes on while members reload and restart.

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::operations::client::{Client, timed};
use crate::operations::cluster::MEMBERS;
use crate::operations::policy::{Rule, Source};

pub(crate) const KEY: &str = "k0";
const PAUSE: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The member gets no requests.
    #[default]
    Off,
    /// Each request must be admitted and counted.
    Steady,
    /// nginx replaces its workers. That may lose a hit, but must not count it twice.
    Changing,
}

pub(crate) struct Hit {
    pub(crate) during: Range<u64>,
    pub(crate) is_certain: bool,
}

#[derive(Default)]
struct State {
    modes: [Mode; 4],
    hits: Vec<Hit>,
    failure: Option<String>,
}

/// The thread ends when this is dropped.
pub(crate) struct Background(Arc<Mutex<State>>);

impl Background {
    pub(crate) fn start(mut client: Client) -> Self {
        let shared = Arc::<Mutex<State>>::default();
        let weak = Arc::downgrade(&shared);
        std::thread::spawn(move || {
            let rule = Rule::yearly("stream", Source::Files, 1);
            for member in (0..MEMBERS.len()).cycle() {
                let Some(shared) = weak.upgrade() else { break };
                shared.lock().unwrap().send(&mut client, member, &rule);
                std::thread::sleep(PAUSE);
            }
        });
        Self(shared)
    }

    /// Takes effect once no request is in flight.
    pub(crate) fn set(&self, members: &[usize], mode: Mode) {
        let mut state = self.0.lock().unwrap();
        members
            .iter()
            .for_each(|&member| state.modes[member] = mode);
    }

    /// Stops the stream and returns its hits since the last call.
    pub(crate) fn pause(&self) -> Result<Vec<Hit>, String> {
        let mut state = self.0.lock().unwrap();
        state.modes = Default::default();
        let hits = std::mem::take(&mut state.hits);
        state.failure.take().map_or(Ok(hits), Err)
    }
}

impl State {
    fn send(&mut self, client: &mut Client, member: usize, rule: &Rule) {
        let is_certain = match self.modes[member] {
            Mode::Off => return,
            mode => mode == Mode::Steady,
        };
        let (answer, during) = timed(&client.clock.clone(), || client.hit(member, rule, KEY, ""));
        let is_right = match &answer {
            Ok(answer) => answer.admitted && answer.quota.is_some(),
            // A worker that shuts down closes connections on which no request has arrived yet.
            Err(_) => !is_certain,
        };
        if !is_right {
            let failure = format!(
                "a request during an operation: {}: {answer:?}",
                MEMBERS[member]
            );
            self.failure.get_or_insert(failure);
        }
        self.hits.push(Hit { during, is_certain });
    }
}
