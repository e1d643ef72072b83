//! Replies to the inquiries of peers.
//!
//! A reply can take long to make, and the gossip thread must not wait. So inquiries queue here, and
//! are answered one at a time on a thread that exists only meanwhile. The asker repeats an inquiry
//! until its reply is complete, so the latest replies are kept. An empty reply means that this
//! member cannot answer. spec: srv-5

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use gabion_node::CarriesSurveys;
use gabion_wire::Surveying;

/// The most inquiries that wait, and the most replies that are kept for a repetition.
const HELD_MAX: usize = 16;

/// Gives the reply to an inquiry, in at most about as many bytes as its second argument says. It
/// may take its time.
pub type Responder = Box<dyn Fn(&[u8], usize) -> Vec<u8> + Send + Sync>;

/// The member that asks, and the token of its survey.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Asker {
    pub(super) member: u64,
    pub(super) token: u64,
}

/// An inquiry that waits. `room` is the size in bytes that the asker allows for the reply.
struct Inquiry {
    asker: Asker,
    room: u16,
    body: Vec<u8>,
}

#[derive(Default)]
pub(super) struct Desk {
    /// `None` until the host has set one. Replies are empty until then.
    pub(super) responder: Option<Arc<Responder>>,
    waiting: VecDeque<Inquiry>,
    /// The asker whose reply is being made, and the thread that makes it.
    working: Option<(Asker, JoinHandle<Vec<u8>>)>,
    /// The latest replies, newest first. A repeated inquiry must get the same bytes, since the
    /// asker combines the parts that it receives from several attempts.
    replies: VecDeque<(Asker, Vec<u8>)>,
}

fn send(node: &mut impl CarriesSurveys, asker: Asker, reply: &[u8]) {
    for part in Surveying::reply_parts(reply) {
        node.send_survey(asker.member, asker.token, part);
    }
}

impl Desk {
    /// Queues an inquiry, or answers a repeated one. It is dropped if too many wait.
    pub(super) fn take(
        &mut self,
        node: &mut impl CarriesSurveys,
        asker: Asker,
        room: u16,
        body: Vec<u8>,
    ) {
        if let Some((_, reply)) = self.replies.iter().find(|(served, _)| *served == asker) {
            return send(node, asker, reply);
        }
        let is_known = self.working.iter().any(|(current, _)| *current == asker)
            || self.waiting.iter().any(|inquiry| inquiry.asker == asker);
        if !is_known && self.waiting.len() < HELD_MAX {
            self.waiting.push_back(Inquiry { asker, room, body });
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.working.is_some() || !self.waiting.is_empty()
    }

    /// Sends the reply that is ready, and starts on the next.
    pub(super) fn turn(&mut self, node: &mut impl CarriesSurveys) {
        if let Some((asker, thread)) = self.working.take_if(|(_, thread)| thread.is_finished()) {
            // A responder that has panicked gives an empty reply.
            let reply = thread.join().unwrap_or_default();
            send(node, asker, &reply);
            self.replies.truncate(HELD_MAX - 1);
            self.replies.push_front((asker, reply));
        }
        if self.working.is_some() {
            return;
        }
        let Some(Inquiry { asker, room, body }) = self.waiting.pop_front() else {
            return;
        };
        let Some(responder) = self.responder.clone() else {
            return send(node, asker, &[]);
        };
        let thread = thread::Builder::new().name("gabion-reply".to_owned());
        match thread.spawn(move || responder(&body, room.into())) {
            Ok(thread) => self.working = Some((asker, thread)),
            Err(_) => send(node, asker, &[]),
        }
    }
}
