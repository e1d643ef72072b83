//! Runs *surveys*: asks the peers for their busiest keys, and answers their questions. Each member
//! samples only its own requests, and nothing is sent unless an operator looks.
//!
//! A survey asks every peer for the keys of one rule or of all. A peer is asked for at most 255
//! keys, and at most 2,048 divided by the number of peers, but at least 16. The asker adds up the
//! hits of each key and keeps the 255 busiest, to which the admin API adds the member's own
//! samples. A key that is among the busiest of no member is missed.
//!
//! Datagrams can be lost, so a peer whose answer is incomplete is asked again every 150 ms. After
//! 600 ms the survey ends, and names each missing peer with its [`Gap`]. A member runs one survey
//! at a time, and starts at most ten a second. Callers with the same question share a survey. A
//! member answers 40 questions a second, with a burst of 8, and drops the rest (spec: srv-2).
//!
//! A survey can also carry an *inquiry*, a further question such as a search of the peers' history.
//! Its bytes are opaque here, and only the admin API at each end reads them. A question gets an
//! *answer* of keys, and an inquiry gets a *reply* (spec: srv-5).
// defines: srv-1, srv-3

mod desk;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use gabion_node::{CarriesSurveys, Respondent, SurveyArrival};
use gabion_rule::{Key, Monotonic};
use gabion_wire::{BusyKey, Question, Surveying};
use tokio::sync::oneshot;

pub use desk::Responder;
use desk::{Asker, Desk};

const MS_NS: u64 = 1_000_000;
/// The least time between the starts of two surveys.
const GAP_NS: u64 = 100 * MS_NS;
/// A peer whose answer is incomplete is asked again this often.
const REPEAT_NS: u64 = 150 * MS_NS;
/// The time after which a survey ends with what it has.
const TIMEOUT_NS: u64 = 600 * MS_NS;
/// The most callers that wait for a survey to start.
const WAITING_MAX: usize = 32;
/// The most keys that all peers together are asked for.
const KEYS_ASKED: usize = 2_048;
/// The fewest that one peer is asked for, however many peers there are.
const KEYS_PER_PEER_MIN: u8 = 16;
/// On average a member answers at most once in this time, with a burst of [`ANSWER_BURST`].
const ANSWER_EVERY_NS: u64 = 25 * MS_NS;
const ANSWER_BURST: u64 = 8;
/// The approximate size of all peers' replies to an inquiry together. Each peer gets an equal
/// share, but at least `REPLY_BYTES_MIN`.
const REPLY_BYTES: usize = 30_000;
const REPLY_BYTES_MIN: usize = 200;
/// How often the loop checks whether this member's reply to an inquiry is ready.
const REPLY_POLL_NS: u64 = 2 * MS_NS;

/// Gives this member's busiest keys, busiest first. It runs on the gossip thread.
pub type Reporter = Box<dyn Fn(&Question) -> Vec<BusyKey> + Send + Sync>;

/// Why a peer's keys are missing from a survey.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gap {
    /// It is down, or did not answer in time.
    NoAnswer,
    /// Its release has no surveys.
    EarlierRelease,
    /// It does not sample keys.
    NoSamples,
    /// It hashes its keys with another secret, so they mean nothing here.
    OtherSecret,
}

/// The busiest keys at the peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// Each with the sum of the peers' hits, busiest first.
    pub keys: Vec<BusyKey>,
    /// The number of peers.
    pub peers: usize,
    /// The peers that have not answered in full.
    pub gaps: Vec<(SocketAddr, Gap)>,
    /// Some of the peers that lack a rule of this member, each with the id of that rule's counters.
    pub lacking: Vec<(SocketAddr, u64)>,
    /// Each peer's reply to the inquiry, if there was one.
    pub replies: Vec<(SocketAddr, Result<Vec<u8>, Gap>)>,
}

/// A caller that waits for a survey.
pub(crate) struct Caller {
    /// Which rule's keys are wanted, and how many at most.
    pub(crate) question: Question,
    /// Empty for none.
    pub(crate) inquiry: Vec<u8>,
    pub(crate) answer: oneshot::Sender<Survey>,
}

/// What one peer has answered so far. A repeated answer fills the gaps of the first.
struct Answer {
    addr: SocketAddr,
    /// By the id of the rule's counters and the key.
    keys: BTreeMap<(u64, Key), BusyKey>,
    /// An answer can take several datagrams. This has a bit for each part that has arrived.
    parts: u64,
    /// Why the keys are incomplete; `None` once they are complete.
    gap: Option<Gap>,
    /// The parts of its reply to the inquiry that have arrived.
    reply: BTreeMap<u8, Vec<u8>>,
    /// Why the reply is incomplete; `None` once it is complete, or if there is no inquiry.
    reply_gap: Option<Gap>,
}

/// The survey in progress. `token` tells its answers from those of earlier surveys.
struct Running {
    token: u64,
    question: Question,
    inquiry: Vec<u8>,
    callers: Vec<Caller>,
    /// The peers that are asked, by their member ids.
    answers: BTreeMap<u64, Answer>,
    /// The peers that cannot be asked.
    unasked: Vec<(SocketAddr, Gap)>,
    /// When the peers are next asked.
    repeat_at: Monotonic,
    /// When the survey times out.
    end_at: Monotonic,
}

/// The surveys of one member, which run one at a time.
#[derive(Default)]
pub(crate) struct Surveyor {
    waiting: VecDeque<Caller>,
    running: Option<Running>,
    /// The earliest start of the next survey.
    next_start_at: Monotonic,
    /// The state of the rate limit on this member's answers; see `may_answer`.
    answered_until: Monotonic,
    /// Replies to the inquiries of peers.
    desk: Desk,
    /// The time of the last turn.
    turned_at: Monotonic,
}

impl Answer {
    fn new(addr: SocketAddr, reply_gap: Option<Gap>) -> Answer {
        Answer {
            addr,
            keys: BTreeMap::new(),
            parts: 0,
            gap: Some(Gap::NoAnswer),
            reply: BTreeMap::new(),
            reply_gap,
        }
    }

    /// Whether the peer should be asked again. Any gap but `NoAnswer` is final.
    fn is_awaited(&self) -> bool {
        [self.gap, self.reply_gap].contains(&Some(Gap::NoAnswer))
    }

    fn take(&mut self, message: Surveying) {
        match message {
            Surveying::Keys { part, parts, keys } => {
                // No peer is asked for more than 255 keys, so no more are kept.
                let room = usize::from(u8::MAX).saturating_sub(self.keys.len());
                let keys = keys.into_iter().take(room);
                self.keys
                    .extend(keys.map(|busy| ((busy.counters, busy.key), busy)));
                // Of three parts, 0 and 2 give `0b101`, which is incomplete until part 1 arrives.
                self.parts |= 1 << part;
                if self.parts.trailing_ones() >= parts.into() {
                    self.gap = None;
                }
            }
            // The peer has answered that it samples no keys.
            Surveying::Untracked => self.gap = Some(Gap::NoSamples),
            Surveying::Reply { part, parts, body } => {
                self.reply.insert(part, body);
                if self.reply.len() >= parts.into() {
                    self.reply_gap = None;
                }
            }
            Surveying::Question(_) | Surveying::Inquiry { .. } => {}
        }
    }
}

impl Running {
    fn start(callers: Vec<Caller>, node: &impl CarriesSurveys, now: Monotonic) -> Option<Running> {
        let mut running = Running {
            // Surveys start at different times, so the time serves as a token.
            token: now.as_nanos(),
            question: callers.first()?.question,
            inquiry: callers.first()?.inquiry.clone(),
            callers,
            answers: BTreeMap::new(),
            unasked: Vec::new(),
            repeat_at: now,
            end_at: now + TIMEOUT_NS,
        };
        for (addr, respondent) in node.respondents() {
            match respondent {
                Respondent::Member(member) => {
                    let reply_gap = (!running.inquiry.is_empty()).then_some(Gap::NoAnswer);
                    running.answers.insert(member, Answer::new(addr, reply_gap));
                }
                Respondent::Down => running.unasked.push((addr, Gap::NoAnswer)),
                Respondent::Outdated => running.unasked.push((addr, Gap::EarlierRelease)),
                Respondent::OtherSecret => running.unasked.push((addr, Gap::OtherSecret)),
            }
        }
        Some(running)
    }

    fn is_complete(&self) -> bool {
        !self.answers.values().any(Answer::is_awaited)
    }

    /// Sends the question and the inquiry to each peer that has yet to answer them in full. The
    /// more peers there are, the less each is asked for: with 64 peers, 2,048 / 64 = 32 keys.
    fn ask(&self, node: &mut impl CarriesSurveys) {
        let share = u8::try_from(KEYS_ASKED / self.answers.len().max(1)).unwrap_or(u8::MAX);
        let question = Question {
            most: self.question.most.min(share.max(KEYS_PER_PEER_MIN)),
            ..self.question
        };
        let room = (REPLY_BYTES / self.answers.len().max(1)).max(REPLY_BYTES_MIN);
        let inquiry = Surveying::Inquiry {
            room: room.try_into().unwrap_or(u16::MAX),
            body: self.inquiry.clone(),
        };
        for (member, answer) in &self.answers {
            if answer.gap == Some(Gap::NoAnswer) {
                node.send_survey(*member, self.token, Surveying::Question(question));
            }
            if answer.reply_gap == Some(Gap::NoAnswer) {
                node.send_survey(*member, self.token, inquiry.clone());
            }
        }
    }

    fn replies(&self) -> Vec<(SocketAddr, Result<Vec<u8>, Gap>)> {
        if self.inquiry.is_empty() {
            return Vec::new();
        }
        let mut all = Vec::from_iter(self.unasked.iter().map(|(addr, gap)| (*addr, Err(*gap))));
        for answer in self.answers.values() {
            let whole = answer.reply.values().flatten().copied().collect();
            all.push((answer.addr, answer.reply_gap.map_or(Ok(whole), Err)));
        }
        all.sort_by_key(|(addr, _)| *addr);
        all
    }

    /// Adds up each key's hits over the peers, and sends the busiest keys to every caller.
    fn finish(self, node: &impl CarriesSurveys) {
        let mut survey = Survey {
            keys: Vec::new(),
            peers: self.answers.len() + self.unasked.len(),
            replies: self.replies(),
            gaps: self.unasked,
            lacking: node.lacking(),
        };
        let mut sums = BTreeMap::<_, BusyKey>::new();
        for answer in self.answers.into_values() {
            survey.gaps.extend(answer.gap.map(|gap| (answer.addr, gap)));
            for (name, busy) in answer.keys {
                let Some(sum) = sums.get_mut(&name) else {
                    sums.insert(name, busy);
                    continue;
                };
                sum.hits = sum.hits.saturating_add(busy.hits);
                // Hits are estimates, and `hits_error` is how many may belong to other keys.
                sum.hits_error = sum.hits_error.saturating_add(busy.hits_error);
                // `sealed` is the key's encrypted text, which some peers may withhold.
                if sum.sealed.is_empty() {
                    sum.sealed = busy.sealed;
                }
            }
        }
        survey.gaps.sort_by_key(|(addr, _)| *addr);
        survey.keys.extend(sums.into_values());
        survey.keys.sort_by_key(|busy| std::cmp::Reverse(busy.hits));
        survey.keys.truncate(self.question.most.into());
        for caller in self.callers {
            let _ = caller.answer.send(survey.clone()); // it may have gone
        }
    }
}

impl Surveyor {
    /// Queues a caller. It is dropped, which closes its channel, if too many wait or its inquiry
    /// does not fit in one message.
    pub(crate) fn add(&mut self, caller: Caller) {
        if self.waiting.len() < WAITING_MAX && caller.inquiry.len() <= Surveying::BODY_BYTES_MAX {
            self.waiting.push_back(caller);
        }
    }

    pub(crate) fn set_responder(&mut self, responder: Option<Arc<Responder>>) {
        self.desk.responder = responder;
    }

    /// When [`Surveyor::turn`] has work, even if nothing arrives.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        if self.desk.is_busy() {
            return Some(self.turned_at + REPLY_POLL_NS);
        }
        match &self.running {
            Some(running) => Some(running.repeat_at.min(running.end_at)),
            None => (!self.waiting.is_empty()).then_some(self.next_start_at),
        }
    }

    /// Takes what has arrived, and starts, repeats or ends a survey. `report` gives this member's
    /// keys, if it samples any.
    pub(crate) fn turn(
        &mut self,
        node: &mut impl CarriesSurveys,
        report: impl Fn(&Question) -> Option<Vec<BusyKey>>,
        now: Monotonic,
    ) {
        while let Some(SurveyArrival {
            from,
            token,
            message,
        }) = node.next_survey_arrival()
        {
            // A message is a peer's question, a peer's inquiry, or part of an answer to this
            // member's survey. An answer with the token of an earlier survey is dropped.
            let running = self.running.as_mut().filter(|survey| survey.token == token);
            if let Surveying::Question(question) = message {
                if self.may_answer(now) {
                    let parts = report(&question).map(Surveying::parts);
                    for part in parts.unwrap_or(vec![Surveying::Untracked]) {
                        node.send_survey(from, token, part);
                    }
                }
            } else if let Surveying::Inquiry { room, body } = message {
                if self.may_answer(now) {
                    self.desk.take(
                        node,
                        Asker {
                            member: from,
                            token,
                        },
                        room,
                        body,
                    );
                }
            } else if let Some(answer) = running.and_then(|survey| survey.answers.get_mut(&from)) {
                answer.take(message);
            }
        }
        self.turned_at = now;
        self.desk.turn(node);
        if self.running.is_none() && now >= self.next_start_at {
            self.start_next(node, now);
        }
        if let Some(running) = self
            .running
            .take_if(|survey| now >= survey.end_at || survey.is_complete())
        {
            running.finish(node);
        } else if let Some(running) = self
            .running
            .as_mut()
            .filter(|survey| now >= survey.repeat_at)
        {
            running.repeat_at = now + REPEAT_NS;
            running.ask(node);
        }
    }

    /// A rate limit on answers. Each answer moves `answered_until` on by 25 ms, and none is
    /// given that would move it more than eight answers ahead of the clock.
    fn may_answer(&mut self, now: Monotonic) -> bool {
        let next = self.answered_until.max(now) + ANSWER_EVERY_NS;
        let has_room = next <= now + ANSWER_BURST * ANSWER_EVERY_NS;
        if has_room {
            self.answered_until = next;
        }
        has_room
    }

    /// Callers with the same question share a survey.
    fn start_next(&mut self, node: &impl CarriesSurveys, now: Monotonic) {
        let Some(first) = self.waiting.front() else {
            return;
        };
        let question = first.question;
        let inquiry = first.inquiry.clone();
        let all = std::mem::take(&mut self.waiting).into_iter();
        let (callers, others): (Vec<_>, _) =
            all.partition(|caller| caller.question == question && caller.inquiry == inquiry);
        self.waiting = others.into();
        self.next_start_at = now + GAP_NS;
        self.running = Running::start(callers, node, now);
    }
}

#[cfg(test)]
mod tests;
